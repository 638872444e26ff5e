"""A member of this build joins real members that keep the cluster below the floor. It waits, and harms nothing."""

import grpc
import pytest

from kvstore.common import levels
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import rpc_pb2_grpc as stubs
from kvstore.pb.peer_pb2 import FeaturesRequest
from kvstore.pb.peer_pb2_grpc import PeersStub
from tests.e2e.upgrades.clusters import FORMATS, check_all_alike, old_cluster
from tests.support.builds import build_of, commit_of
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(300)


def restart(member, wrapper):
    assert member.stop() == 0
    member.wrapper = wrapper
    member.start()


def level_at(member):
    return PeersStub(member.channel).Features(FeaturesRequest(), timeout=30, wait_for_ready=True).level


def make_leader(cluster, member):
    """Return once `member` has become the leader another time."""
    elections = member.log().count("became leader")

    def has_led():
        try:
            request = pb.MoveLeaderRequest(targetID=member.member_id)
            stubs.MaintenanceStub(cluster.wait_leader().channel).MoveLeader(request, timeout=30)
        except grpc.RpcError:
            pass
        return member.log().count("became leader") > elections

    wait_for(has_led, "the new member to lead")


def check_that_it_waits(cluster, reason):
    """Upgrade the first member, make it the leader, and check that a lease still expires."""
    new, old, _ = cluster.members
    restart(new, [])
    wait_for(lambda: f"member {old.name} {reason}" in new.log(), "the new member to say what it waits for")
    with pytest.raises(grpc.RpcError, match=f"waiting for feature level {levels.FLOOR}"):
        stubs.KVStub(new.channel).Put(pb.PutRequest(key=b"refused"), timeout=30, wait_for_ready=True)

    lease = stubs.LeaseStub(old.channel).LeaseGrant(pb.LeaseGrantRequest(TTL=5), timeout=30, wait_for_ready=True)
    cluster.kv(old).Put(pb.PutRequest(key=b"leased", lease=lease.ID), timeout=30)
    make_leader(cluster, new)
    stale = pb.RangeRequest(key=b"leased", serializable=True)
    wait_for(lambda: cluster.kv(new).Range(stale, timeout=30).count == 0, "the lease to expire", 60)

    assert "transferring leadership to a member of an older release" in new.log()
    assert level_at(old) == 10
    assert all(member.running for member in cluster.members)


def check_that_it_serves(cluster):
    for member in cluster.members:
        member.wait_ready()
    assert {level_at(member) for member in cluster.members} == {levels.FLOOR}
    assert check_all_alike(cluster, raises_level=False) == 17


def test_beside_two_members_of_0_6(make_cluster):
    with old_cluster(make_cluster, FORMATS[16]) as cluster:
        check_that_it_waits(cluster, "runs an older release")
        for member in cluster.members[1:]:
            restart(member, [])
        check_that_it_serves(cluster)


def test_beside_two_members_of_0_7_that_hold_level_10(make_cluster):
    with old_cluster(make_cluster, FORMATS[16]) as cluster:
        of_0_7 = ["env", f"--chdir={build_of(commit_of(FORMATS[17]))}"]
        for member in cluster.members[1:]:
            restart(member, [*of_0_7, "KVSTORE_HOLD_FEATURE_LEVEL=true"])
            member.wait_ready()
        check_that_it_waits(cluster, "holds the feature level")
        for member in cluster.members[1:]:
            restart(member, of_0_7)
            member.wait_ready()
        check_that_it_serves(cluster)
