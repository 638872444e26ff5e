"""Tests the failpoints that only a snapshot, a membership change or a lease expiry reaches."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import grpc
import pytest

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from raft.failpoints import PANIC_EXIT
from tests.e2e.failpoints import HELPER, LEASES, MEMBERSHIP, RECEIVER, SENDER
from tests.e2e.faults.recovery import write
from tests.support.cluster import Cluster, Member
from tests.support.consistency.agreement import check_members
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

# With these flags, a member that misses a few dozen writes needs a snapshot to catch up.
SHORT_LOG = [
    "--snapshot-count=20",
    "--snapshot-catchup-entries=10",
    "--snapshot-catchup-bytes=20000",
    "--log-segment-bytes=30000",
]
VALUE = b"v" * 1000


def leave_behind(cluster: Cluster, away: Member) -> None:
    """Kill the member `away`, and write until the other members have compacted the log entries that it lacks."""
    last = wait_for(cluster.wait_leader().status, "the leader's status").raftIndex
    away.kill()

    def forgotten() -> bool:
        for _ in range(20):
            cluster.kv().Put(rpc_pb2.PutRequest(key=b"key", value=VALUE), timeout=10)
        return all(first_index(member) > last + 1 for member in cluster.running)

    wait_for(forgotten, "a log that begins later")


def first_index(member: Member) -> int:
    return int(member.admin(do="status")["raft"]["first_index"])


@pytest.mark.parametrize("name", [*RECEIVER, *HELPER, *SENDER])
def test_members_agree_after_a_crash_during_a_snapshot_transfer(
    make_cluster: Callable[..., Cluster], name: str
) -> None:
    """Scenarios S-25, S-51: whichever member crashes at whichever step, it restarts, and all members end with the same
    state.
    """
    with make_cluster(3, flags=SHORT_LOG, admin=True) as cluster:
        leader = cluster.wait_leader()
        away = next(member for member in cluster.members if member is not leader)
        leave_behind(cluster, away)
        leader = cluster.wait_leader()
        [helper] = [member for member in cluster.members if member not in (leader, away)]
        victim = {**dict.fromkeys(SENDER, leader), **dict.fromkeys(HELPER, helper)}.get(name, away)
        if victim is leader:
            away.environment["KVSTORE_FAILPOINTS"] = "catchUpBeforeOpen=error"  # the leader must push its snapshot
        if victim is not away:
            victim.arm(name, "1*panic")
        else:
            away.environment["KVSTORE_FAILPOINTS"] = f"{name}=panic"
        away.start()
        assert victim.wait_exit() == PANIC_EXIT, f"{name}:\n{victim.log()[-3000:]}"
        away.environment.pop("KVSTORE_FAILPOINTS", None)
        victim.start()
        for member in cluster.members:
            member.wait_ready()
        write(cluster)
        check_members(cluster)


@pytest.mark.parametrize("name", MEMBERSHIP)
def test_membership_change_is_atomic_if_the_leader_crashes(make_cluster: Callable[..., Cluster], name: str) -> None:
    """Scenario S-30: the leader crashes while a voter is added.

    The change is applied on all members or on none, even if only the joint configuration was logged. The request can be
    retried.
    """
    with make_cluster(3, admin=True) as cluster:
        leader = cluster.wait_leader()
        other = next(member for member in cluster.members if member is not leader)
        leader.arm(name, "1*panic")
        stub = rpc_pb2_grpc.ClusterStub(other.channel)
        added = rpc_pb2.MemberAddRequest(peerURLs=["http://127.0.0.1:1"])

        def ended() -> bool:  # MemberAdd is refused until all members have been connected for a few seconds
            with suppress(grpc.RpcError):
                stub.MemberAdd(added, timeout=5)
            return not leader.running

        wait_for(ended, f"the leader ends at {name}")
        assert leader.wait_exit() == PANIC_EXIT, leader.log()[-3000:]
        leader.start()  # restart before writing, because a quorum needs three of the four voters
        leader.wait_ready()
        write(cluster)

        def lists() -> list[list[int]]:
            request = rpc_pb2.MemberListRequest()
            stubs = [rpc_pb2_grpc.ClusterStub(member.channel) for member in cluster.members]
            return [sorted(one.ID for one in stub.MemberList(request, timeout=10).members) for stub in stubs]

        def added_everywhere() -> bool:
            with suppress(grpc.RpcError):
                stub.MemberAdd(added, timeout=5)  # refused if the first request was applied
            found = lists()
            pending = [member.admin(do="status")["raft"]["pending_change"] for member in cluster.members]
            return len(found[0]) == 4 and found == [found[0]] * 3 and not any(pending)

        wait_for(added_everywhere, "all have the new member")
        check_members(cluster)


class Lease:
    """A lease with one key, which can be renewed through any member."""

    def __init__(self, cluster: Cluster, id_: int, ttl: int) -> None:
        self.cluster = cluster
        self.id = id_
        stub = rpc_pb2_grpc.LeaseStub(cluster.running[0].channel)
        stub.LeaseGrant(rpc_pb2.LeaseGrantRequest(ID=id_, TTL=ttl), timeout=10)
        self.key = b"lease/%d" % id_
        cluster.kv().Put(rpc_pb2.PutRequest(key=self.key, value=b"v", lease=id_), timeout=10)

    def keep_alive(self, member: Member) -> int:
        """Renew the lease and return its TTL: 0 if the lease does not exist, and -1 if the request failed."""
        stub: Any = rpc_pb2_grpc.LeaseStub(member.channel)
        requests = iter([rpc_pb2.LeaseKeepAliveRequest(ID=self.id)])
        try:
            return int(next(stub.LeaseKeepAlive(requests, timeout=3)).TTL)
        except grpc.RpcError:
            return -1

    def has_key(self, member: Member) -> bool:
        return bool(self.cluster.kv(member).Range(rpc_pb2.RangeRequest(key=self.key), timeout=10).count)


@pytest.mark.parametrize("name", LEASES)
def test_next_leader_renews_or_revokes_a_lease_after_a_leader_crash(
    make_cluster: Callable[..., Cluster], name: str
) -> None:
    """A crash just before a renewal does not lose the lease. A crash just before a revocation only delays it."""
    with make_cluster(3, admin=True) as cluster:
        leader = cluster.wait_leader()
        others = [member for member in cluster.members if member is not leader]
        lease = Lease(cluster, 7, 30 if name == "leaseBeforeRenew" else 2)
        leader.arm(name, "1*panic")
        if name == "leaseBeforeRenew":
            lease.keep_alive(others[0])
        assert leader.wait_exit() == PANIC_EXIT, leader.log()[-3000:]
        cluster.wait_leader(other_than=leader)
        if name == "leaseBeforeRenew":
            wait_for(lambda: lease.keep_alive(others[1]) > 0, "the lease is kept alive by the next leader")
            assert lease.has_key(others[0])
        else:
            wait_for(lambda: not lease.has_key(others[0]), "the next leader revokes the lease")
        leader.start()
        leader.wait_ready()
        check_members(cluster)


def test_s58_stalled_leader_cannot_revoke_a_lease_that_its_successor_renews(
    make_cluster: Callable[..., Cluster],
) -> None:
    """Scenario S-58: the leader stalls just before it revokes a lease, and the next leader keeps that lease alive."""
    with make_cluster(3, admin=True) as cluster:
        leader = cluster.wait_leader()
        others = [member for member in cluster.members if member is not leader]
        stalled_id = leader.member_id
        lease = Lease(cluster, 7, 2)
        leader.arm("leaseBeforeRevoke", "1*sleep(5000)")
        stalled = time.monotonic()
        # `wait_leader` would also ask the stalled member, for longer than the next leader waits for a renewal.
        wait_for(lambda: (status := others[0].status()) and status.leader not in (0, stalled_id), "the next leader")
        wait_for(lambda: lease.keep_alive(others[0]) > 0, "the next leader keeps it alive")
        hits = 0
        while not hits or time.monotonic() < stalled + 12:
            assert lease.keep_alive(others[0]) != 0, "the lease was revoked"
            assert lease.has_key(others[1])
            if leader.status(timeout=0.2) is not None:
                hits = sum(one["hits"] for one in leader.admin(do="failpoints")["failpoints"])
            time.sleep(0.2)
        assert lease.keep_alive(others[1]) > 0
        check_members(cluster)
