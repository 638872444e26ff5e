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
from pathlib import Path

import pytest

from tests.compat.conformance.etcd import Members
from tests.compat.conformance.record import ETCDCTLS, HERE, SCRIPTS
from tests.compat.conformance.session import Session

pytestmark = pytest.mark.slow


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ETCDCTLS)
def test_etcdctl_output_matches_the_recorded_transcripts(name: str, tmp_path: Path) -> None:
    """The scripts are not separate tests, because each needs the data of those before it."""
    if not ETCDCTLS[name].exists():
        pytest.skip(f"{name} is not installed (Debian package etcd-client)")
    with Members(tmp_path) as members:
        members.wait_leader()
        session = Session(str(ETCDCTLS[name]), members)
        for script in SCRIPTS:
            recorded = (HERE / "recorded" / name / script.name).read_text()
            ours = session.play(script.read_text())
            lines = difflib.unified_diff(recorded.splitlines(), ours.splitlines(), "etcd", "ours", lineterm="", n=4)
            assert ours == recorded, "\n".join([script.name, *lines])
