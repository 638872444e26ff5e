"""A real member and a real browser for each module. The module's own fixture `client` writes its data."""

from collections.abc import Iterator

import pytest

from kvstore.client import SyncClient
from tests.support.browser import Browser
from tests.support.cluster import Cluster, Member


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    with Cluster(1, tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster.members[0]


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


@pytest.fixture
def browser(chromium: Browser, member: Member, client: SyncClient) -> Iterator[Browser]:
    """Open the web UI at 1280x720. No test may cause a console error or a request to another host."""
    chromium.requests.clear()
    chromium.complaints.clear()
    chromium.look(width=1280, height=720)
    chromium.open("about:blank")
    chromium.open(f"{member.client_url}/ui/")
    chromium.wait_text("m1 is the leader")
    yield chromium
    chromium.run("1")  # receive the browser's pending events
    assert not chromium.complaints
    assert {url.partition("/ui/")[0].partition("/v3/")[0].removesuffix("/metrics") for url in chromium.requests} <= {
        member.client_url,
        "about:blank",
    }
