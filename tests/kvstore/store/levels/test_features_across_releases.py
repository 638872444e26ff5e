"""Tests the feature level of a new cluster in which some members run real earlier releases."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.builds import build_of, commit_of
from tests.support.cluster import Cluster, Member

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(params=["59e664d", "e29df08"])
def older(request: pytest.FixtureRequest) -> list[str]:
    """The wrapper that makes a member run an earlier release."""
    try:
        return ["env", f"--chdir={build_of(commit_of(request.param))}"]
    except OSError as error:
        pytest.skip(f"machine limit: {error}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three members that have not been started."""
    created = Cluster(3, tmp_path)
    with ExitStack() as stack:
        for member in created.members:
            stack.callback(member.close)
        yield created


def start(*members: Member) -> None:
    for member in members:
        member.start()
    for member in members:
        member.wait_ready()


def test_older_member_that_starts_late_exits_and_requests_an_upgrade(cluster: Cluster, older: list[str]) -> None:
    *early, late = cluster.members
    start(*early)
    late.wrapper = older
    late.start()
    assert late.wait_exit() == 1
    assert "upgrade this member" in late.log()
    late.wrapper = []
    start(late)
