"""Tests that etcdctl prints the same output, line for line, for three kvstore members as for etcd.

`scripts/` are the commands, `recorded/` what a real etcd 3.5.1 of three members answered to etcdctl 3.5 and to
Debian's 3.4 (`python -m tests.compat.conformance.record`). Here the same runs against us.

What differs on purpose, so the normaliser names it instead of comparing it:

| what | why |
|---|---|
| version in status | we answer as etcd 3.7.4, for clients that choose their calls by it; recorded was 3.5.1 |
| hash of hashkv | hashes our own rows; that it is equal or different among members is compared |
| sizes, raft index, term, ids, ports, times | they differ between two runs of one etcd too |
"""

import difflib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compat.conformance.etcd import Members
from tests.compat.conformance.record import ETCDCTLS, HERE, SCRIPTS
from tests.compat.conformance.session import Session


@pytest.fixture(scope="module", params=list(ETCDCTLS))
def played(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Session]]:
    name: str = request.param
    if not ETCDCTLS[name].exists():
        pytest.skip(f"{name} is not installed (Debian package etcd-client)")
    with Members(tmp_path_factory.mktemp(name)) as ours:
        ours.wait_leader()
        yield name, Session(str(ETCDCTLS[name]), ours)


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_transcript(played: tuple[str, Session], script: Path) -> None:
    """Scripts run in order on one cluster: when several differ, fix the first."""
    name, session = played
    recorded = (HERE / "recorded" / name / script.name).read_text()
    ours = session.play(script.read_text())
    difference = difflib.unified_diff(recorded.splitlines(), ours.splitlines(), "etcd", "ours", lineterm="", n=4)
    assert ours == recorded, "\n" + "\n".join(difference)
