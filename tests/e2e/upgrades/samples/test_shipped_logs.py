"""A log that an earlier release has shipped can be restored to a point in time."""

import subprocess
import sys

import pytest

from tests.e2e.upgrades.samples.archives import BACKUPS, unpack
from tests.e2e.upgrades.samples.checks import check_serves, finish_work
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_SECONDS


def restored_cluster(backups, at, path):
    cluster = Cluster(1, path)
    (member,) = cluster.members
    options = [f"--from={backups}", f"--at={at}", f"--data-dir={member.data_dir}", f"--name={member.name}"]
    options.append(f"--initial-advertise-peer-urls={member.peer_url}")
    subprocess.run([sys.executable, "-m", "kvstore", "restore", *options], check=True, timeout=WAIT_SECONDS)
    return cluster


@pytest.mark.parametrize("sample", ["shipped-0.2.0-first-build", "shipped-0.2.0-last-build", "shipped-raise"])
@pytest.mark.parametrize("moment", ["between the loads", "latest"])
def test_restored_member_serves_the_writes_up_to_that_moment(sample, moment, tmp_path):
    """In `shipped-raise`, the feature level rises from 3 to 11 between the loads."""
    first, second = unpack(sample, tmp_path)
    at, loads = ("latest", [first, second]) if moment == "latest" else (first["revision"], [first])
    assert len(list((tmp_path / BACKUPS).glob("log/*/base/*"))) == 1  # a later base backup would spare the replay

    with restored_cluster(tmp_path / BACKUPS, at, tmp_path / "restored") as cluster:
        check_serves(*cluster.members, loads)
        finish_work(*cluster.members, loads)
