"""Tests that etcdctl prints the same output, line for line, for three kvstore members as for etcd.

`scripts/` holds the commands. `recorded/` holds the output of etcdctl 3.5 and of Debian's 3.4 on three members of etcd
3.5.1 (`python -m tests.compat.conformance.record`). These tests run the same scripts on kvstore.

These values are expected to differ, so placeholders replace them:

| value | reason |
|---|---|
| version in status | kvstore reports 3.7.4, since clients select features by it; the recording has 3.5.1 |
| hash of hashkv | kvstore hashes its own rows; only whether the members agree is compared |
| sizes, raft index, term, ids, ports, times | they also differ between two runs of etcd |
"""

import difflib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compat.conformance.etcd import Members
from tests.compat.conformance.record import ETCDCTLS, HERE, SCRIPTS
from tests.compat.conformance.session import Session

pytestmark = pytest.mark.slow

# CI runs only these first scripts with etcdctl 3.4. Each script needs the data of the scripts before it.
ALWAYS_WITH_3_4 = ("01_kv", "02_delete", "03_txn", "04_watch")


@pytest.fixture(scope="module")
def played(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Session]]:
    name: str = request.param
    if not ETCDCTLS[name].exists():
        pytest.skip(f"{name} is not installed (Debian package etcd-client)")
    with Members(tmp_path_factory.mktemp(name)) as ours:
        ours.wait_leader()
        yield name, Session(str(ETCDCTLS[name]), ours)


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
@pytest.mark.parametrize("played", ["etcdctl-3.5"], indirect=True)
def test_etcdctl_output_matches_the_recorded_transcript(played: tuple[str, Session], script: Path) -> None:
    compare_with_recording(played, script)


@pytest.mark.parametrize(
    "script",
    [pytest.param(one, id=one.stem, marks=() if one.stem in ALWAYS_WITH_3_4 else pytest.mark.long) for one in SCRIPTS],
)
@pytest.mark.parametrize("played", ["etcdctl-3.4"], indirect=True)
def test_older_etcdctl_output_matches_the_recorded_transcript(played: tuple[str, Session], script: Path) -> None:
    compare_with_recording(played, script)


def compare_with_recording(played: tuple[str, Session], script: Path) -> None:
    """Run a script and compare its output. The scripts share one cluster, so if several fail, fix the first."""
    name, session = played
    recorded = (HERE / "recorded" / name / script.name).read_text()
    ours = session.play(script.read_text())
    difference = difflib.unified_diff(recorded.splitlines(), ours.splitlines(), "etcd", "ours", lineterm="", n=4)
    assert ours == recorded, "\n" + "\n".join(difference)
