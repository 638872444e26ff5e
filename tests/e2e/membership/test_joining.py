"""Tests joining through a single address: a cluster grows, loses a machine and gets a new one."""

import sys
from collections.abc import Callable
from typing import Any

import pytest

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.e2e.command_line import kvctl_output
from tests.support import nursery
from tests.support.certificates import Certificates, tls_flags
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.waiting import wait_for
from tests.support.writer import Writer, gap

# Runs a member that retries a failed join for 2 seconds instead of 30.
IMPATIENT = """
from kvstore.cli.main import main
from kvstore.store.joining import auto_join
assert auto_join.WAIT_SECONDS > 2
auto_join.WAIT_SECONDS = 2
main()
"""


def listed(cluster: Cluster) -> dict[str, bool]:
    """Return whether each member is a voter, by member name."""
    leader = cluster.wait_leader()
    stub: Any = type(cluster.members_stub())(leader.channel)
    return {one.name: not one.isLearner for one in stub.MemberList(rpc_pb2.MemberListRequest(), timeout=5).members}


def votes(cluster: Cluster, member: Member) -> bool:
    return listed(cluster).get(member.name, False)


def wait_for_word(member: Member) -> None:
    """Wait until the member learns of its own promotion. It refuses clients until then."""
    wait_for(lambda: not member.status().isLearner, f"{member.name} knows that it has a vote")


def put(cluster: Cluster, member: Member, key: bytes) -> None:
    cluster.kv(member).Put(rpc_pb2.PutRequest(key=key), timeout=10)


def test_cluster_grows_from_one_to_three_members_and_replaces_a_lost_one(make_cluster: Callable[..., Cluster]) -> None:
    """The operator only starts processes and issues no membership command."""
    with make_cluster(1, flags=["--replace-after=3s"]) as cluster:
        first = cluster.members[0]
        put(cluster, first, b"1")
        second = cluster.join_member(first, "--vote-after=1s")
        second.wait_ready()
        third = cluster.join_member(second, "--vote-after=1s")
        wait_for(lambda: list(listed(cluster).values()) == [True] * 3, "three voters")
        first.kill()
        cluster.members.remove(first)
        cluster.wait_leader()
        wait_for_word(third)
        put(cluster, third, b"2")
        fourth = cluster.join_member(third, "--vote-after=1s")
        fourth.wait_ready()
        votes = {first.name: False, second.name: True, third.name: True, fourth.name: True}
        wait_for(lambda: listed(cluster) == votes, f"{fourth.name} has the vote of {first.name}")
        wait_for_word(fourth)
        found = cluster.kv(fourth).Range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0"), timeout=10)
        assert [kv.key for kv in found.kvs] == [b"1", b"2"]
        first.close()


def test_three_members_with_the_same_join_flags_bootstrap_a_cluster(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3)
    addresses = ",".join(member.peer_url.partition("://")[2] for member in cluster.members)
    for member in cluster.members:
        own = [
            one for one in member.arguments if not one.startswith(("--initial-cluster=", "--initial-advertise-peer"))
        ]
        member.arguments = [*own, "--bootstrap-expect=3", f"--join={addresses}"]
    first = cluster.members[0]
    first.start()
    wait_for(lambda: "no member is reachable" in first.log(), "it waits for the others")
    assert first.stop() == 0
    with cluster:
        assert list(listed(cluster).values()) == [True] * 3
        put(cluster, first, b"1")
        for member in cluster.members:
            member.kill()
        cluster.start()
        assert len({member.status().header.cluster_id for member in cluster.members}) == 1


def test_members_and_clients_discover_the_cluster_through_srv_records(make_cluster: Callable[..., Cluster]) -> None:
    pytest.importorskip("dns", reason="needs the package dnspython")
    from tests.support.name_server import NameServer

    cluster = make_cluster(2)
    records = {
        f"_etcd-{who}._tcp.a.test": [("localhost", port) for port in ports]
        for who, ports in {
            "server": [member.peer_port for member in cluster.members],
            "client": [member.client_port for member in cluster.members],
        }.items()
    }
    with NameServer(records) as dns:
        where = ["--discovery-srv=a.test", f"--discovery-dns={dns.address}"]
        for member in cluster.members:
            own = [one for one in member.arguments if not one.startswith(("--initial-cluster=", "--initial-advertise"))]
            member.arguments = [*own, *where]
        with cluster:
            assert list(listed(cluster).values()) == [True] * 2
            done = nursery.run("kvctl", [*where, "put", "k", "v"], clean_environment(), timeout=60)
            assert done.stdout == b"OK\n", done.stderr.decode()
    # A member that already has data starts without a DNS response.
    first = cluster.members[0]
    first.start()
    wait_for(lambda: "continuing without SRV records" in first.log(), "it starts")


def test_peer_certificate_authorizes_a_join_while_authentication_is_enabled(
    make_cluster: Callable[..., Cluster], certificates: Certificates
) -> None:
    with make_cluster(1, tls=certificates) as cluster:
        first = cluster.members[0]
        stub: Any = rpc_pb2_grpc.AuthStub(first.channel)
        stub.UserAdd(rpc_pb2.AuthUserAddRequest(name="root", password="r"), timeout=10)
        stub.RoleAdd(rpc_pb2.AuthRoleAddRequest(name="root"), timeout=10)
        stub.UserGrantRole(rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root"), timeout=10)
        stub.AuthEnable(rpc_pb2.AuthEnableRequest(), timeout=10)
        cluster.join_member(first).wait_ready()
        program = [sys.executable, "-c", IMPATIENT, "serve"]
        stranger = cluster.join_member(first, *tls_flags(certificates, certificates.other), program=program)
        assert stranger.wait_exit(60) == 1
        assert "or one side rejects the other's certificate" in stranger.log()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_cluster_grows_to_seven_replaces_lost_members_and_shrinks_to_three(
    make_cluster: Callable[..., Cluster],
) -> None:
    """Each lost member, the leader first, is replaced by just starting a new one. Then one command sets the number of
    voters. No acknowledged write is lost.
    """
    with make_cluster(3, flags=["--replace-after=2s"]) as cluster:
        leader = cluster.wait_leader()
        stays = next(member for member in cluster.members if member is not leader)
        writer = Writer([cluster.kv(stays)], 0)
        writer.start()
        try:
            for _ in range(4):
                cluster.join_member(cluster.members[-1], "--vote-after=1s")
                cluster.members[-1].wait_ready()
            wait_for(lambda: list(listed(cluster).values()) == [True] * 7, "seven voters", 60)
            others = [member for member in cluster.members if member not in (stays, leader)]
            for lost in [leader, *others[:4]]:
                lost.kill()
                cluster.members.remove(lost)
                new = cluster.join_member(cluster.members[-1], "--vote-after=1s")
                wait_for(
                    lambda new=new, lost=lost: votes(cluster, new) > votes(cluster, lost), f"{new.name} has a vote", 60
                )
            assert sum(listed(cluster).values()) == 7
            kvctl_output(stays, "member", "voters", "3")
            wait_for(lambda: sum(listed(cluster).values()) == 3, "three voters", 60)
            lost = next(member for member in cluster.members if member is not stays and votes(cluster, member))
            lost.kill()
            cluster.members.remove(lost)
            wait_for(lambda: not votes(cluster, lost), f"a standby learner has the vote of {lost.name}", 60)
            assert sum(listed(cluster).values()) == 3
        finally:
            writer.stop()
        print(f"{len(writer.acknowledged):,} writes, the longest gap {gap(writer.answered) * 1000:.0f} ms")
        print(f"failed, perhaps written: {writer.failed}")
        assert all(text.startswith("UNAVAILABLE") for _, text in writer.failed)
        for member in cluster.members:  # including the standby learners
            request = rpc_pb2.RangeRequest(key=b"load/", range_end=b"load0")
            found = {kv.key: kv.value for kv in cluster.kv(member).Range(request, timeout=60).kvs}
            lost = writer.acknowledged.keys() - found.keys()
            assert not lost, f"{member.name} lost {len(lost)} of {len(writer.acknowledged)}: {sorted(lost)[:3]}"
