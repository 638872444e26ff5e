"""A log that an earlier release has shipped can be restored to a point in time."""

import subprocess
import sys

import pytest

from kvstore.client import SyncClient
from tests.e2e.upgrades.samples.archives import BACKUPS, unpack
from tests.e2e.upgrades.samples.checks import check_serves, finish_work
from tests.e2e.upgrades.samples.load import LIFETIME
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_SECONDS, wait_for


def restored_cluster(backups, at, path):
    cluster = Cluster(1, path)
    (member,) = cluster.members
    options = [f"--from={backups}", f"--at={at}", f"--data-dir={member.data_dir}", f"--name={member.name}"]
    options.append(f"--initial-advertise-peer-urls={member.peer_url}")
    subprocess.run([sys.executable, "-m", "kvstore", "restore", *options], check=True, timeout=WAIT_SECONDS)
    return cluster


def shipped_index(backups):
    """Return the last entry in the shipped log. The name of each part begins with its last index."""
    return max(int(part.name.partition("-")[0]) for part in backups.glob("log/*/parts/[0-9]*.log"))


@pytest.mark.parametrize("sample", ["shipped-0.2.0-first-build", "shipped-0.2.0-last-build", "shipped-raise"])
@pytest.mark.parametrize("moment", ["between the loads", "latest"])
def test_restored_member_serves_the_writes_up_to_that_moment(sample, moment, tmp_path):
    """In `shipped-raise`, the feature level rises from 3 to 11 between the loads."""
    first, second = unpack(sample, tmp_path)
    at, loads = ("latest", [first, second]) if moment == "latest" else (first["revision"], [first])
    assert len(list((tmp_path / BACKUPS).glob("log/*/base/*"))) == 1  # a later base backup would spare the replay

    with restored_cluster(tmp_path / BACKUPS, at, tmp_path / "restored") as cluster:
        check_serves(*cluster.members, loads, has_jumped=True)
        finish_work(*cluster.members, loads)


def test_upgraded_member_continues_the_shipped_log_across_its_own_raise(tmp_path):
    loads = unpack("shipped-0.2.0-first-build", tmp_path)
    backups = tmp_path / BACKUPS
    (old_base,) = backups.glob("log/*/base/*")
    flags = [f"--backup-dir={backups}", f"--backup-log-retention={LIFETIME}s"]
    with Cluster(1, tmp_path, flags=flags) as cluster, SyncClient(cluster.endpoints, timeout=WAIT_SECONDS) as client:
        revision = client.put("upgraded", "value").header.revision
        index = wait_for(cluster.members[0].status).raftIndex
        wait_for(lambda: shipped_index(backups) >= index, "the put to be shipped")
    for base in set(backups.glob("log/*/base/*")) - {old_base}:
        base.unlink()  # the member renews a base backup of that age, which would spare the restore the replay

    written = {"upgraded": {"value": "value", "revision": revision, "lease": 0}}
    upgraded = {"name": "upgraded", "revision": revision, "keys": written, "tasks": {}, "ttls": []}
    with restored_cluster(backups, "latest", tmp_path / "restored") as cluster:
        check_serves(*cluster.members, [*loads, upgraded], has_jumped=True)
