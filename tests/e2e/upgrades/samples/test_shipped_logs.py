"""A log that an earlier release has shipped can be restored to a point in time."""

import subprocess
import sys

import pytest

from kvstore.client import SyncClient
from tests.e2e.upgrades.samples.archives import BACKUPS, unpack
from tests.e2e.upgrades.samples.checks import check_serves, finish_work
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_SECONDS, wait_for


def restore(backups, at, cluster) -> bool:
    """Restore the only member of a cluster that has not been started, and return whether that has succeeded."""
    (member,) = cluster.members
    options = [f"--from={backups}", f"--at={at}", f"--data-dir={member.data_dir}", f"--name={member.name}"]
    options.append(f"--initial-advertise-peer-urls={member.peer_url}")
    command = [sys.executable, "-m", "kvstore", "restore", *options]
    return subprocess.run(command, check=False, timeout=WAIT_SECONDS).returncode == 0


@pytest.mark.parametrize("sample", ["shipped-0.2.0-first-build", "shipped-0.2.0-last-build", "shipped-raise"])
@pytest.mark.parametrize("moment", ["between the loads", "latest"])
def test_restored_member_serves_the_writes_up_to_that_moment(sample, moment, tmp_path):
    """In `shipped-raise`, the feature level rises from 3 to 11 between the loads."""
    first, second = unpack(sample, tmp_path)
    at, loads = ("latest", [first, second]) if moment == "latest" else (first["revision"], [first])
    assert len(list((tmp_path / BACKUPS).glob("log/*/base/*"))) == 1  # a later base backup would spare the replay

    cluster = Cluster(1, tmp_path / "restored")
    assert restore(tmp_path / BACKUPS, at, cluster)
    with cluster:
        check_serves(*cluster.members, loads)
        finish_work(*cluster.members, loads)


def test_upgraded_member_continues_the_shipped_log_across_its_own_raise(tmp_path):
    loads = unpack("shipped-0.2.0-first-build", tmp_path)
    backups = tmp_path / BACKUPS
    restored = Cluster(1, tmp_path / "restored")
    with Cluster(1, tmp_path, flags=[f"--backup-dir={backups}"]) as cluster, SyncClient(cluster.endpoints) as client:
        revision = client.put("upgraded", "value", timeout=WAIT_SECONDS).header.revision
        wait_for(lambda: restore(backups, revision, restored), "the put to be shipped")
    assert len(list(backups.glob("log/*/base/*"))) == 1

    written = {"upgraded": {"value": "value", "revision": revision, "lease": 0}}
    upgraded = {"name": "upgraded", "revision": revision, "keys": written, "tasks": {}, "ttls": []}
    with restored:
        check_serves(*restored.members, [*loads, upgraded])
