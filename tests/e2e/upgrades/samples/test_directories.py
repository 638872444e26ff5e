"""The data directories of killed members of every release open with all acknowledged writes."""

from contextlib import ExitStack

import pytest

from tests.e2e.upgrades.clusters import check_all_alike
from tests.e2e.upgrades.samples.archives import RELEASES, recorded_peer_ports, unpack
from tests.e2e.upgrades.samples.checks import check_serves, finish_work, flushed_revision
from tests.support.cluster import Cluster


@pytest.mark.parametrize("release", RELEASES)
def test_killed_member_replays_its_log(release, tmp_path):
    loads = unpack(f"killed-{release}", tmp_path)
    cluster = Cluster(1, tmp_path)
    (member,) = cluster.members
    assert flushed_revision(member) == 1  # every write is only in the log

    with cluster:
        check_serves(member, loads)
        finish_work(member, loads)


@pytest.mark.parametrize("first_started", ["m1 m2 m3", "m1 m2", "m1 m3", "m2 m3"])
def test_members_with_different_flushed_prefixes_agree(first_started, tmp_path):
    loads = unpack("three-members", tmp_path)
    with recorded_peer_ports() as ports, ExitStack() as stack:
        cluster = Cluster(3, tmp_path, peer_ports=ports)
        stack.callback(cluster.stop)
        m1, m2, m3 = map(flushed_revision, cluster.members)
        assert m3 < m1 < m2 < loads[-1]["revision"]

        majority = [member for member in cluster.members if member.name in first_started]
        for member in majority:
            member.start()
        for member in majority:
            member.wait_ready()
            check_serves(member, loads)

        cluster.start()
        for member in cluster.members:
            check_serves(member, loads)
        finish_work(cluster.members[0], loads)
        check_all_alike(cluster)
