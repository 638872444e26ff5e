"""Partitions a zone under load. Reachable members must replace its voters, and no write may be lost."""

from pathlib import Path
from typing import Any

import pytest

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from kvstore.pb.peer_pb2 import SetVotersRequest
from kvstore.pb.peer_pb2_grpc import PeersStub
from tests.jepsen.network import Network
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for
from tests.support.writer import Writer, gap

ZONES = {"m1": "a", "m2": "b", "m3": "c", "m4": "a", "m5": "b", "m6": "c"}
FLAGS = ["--replace-after=3s", "--vote-after=1s", "--learner-forwards=true"]
TIMEOUT_SECONDS = 90.0


def founded(network: Network, path: Path) -> Cluster:
    """Return a cluster of three members, one in each zone."""

    def make(name: str, path: Path, client: int, peer: int, tls: Certificates | None, _: str = "") -> Member:
        return network.member(name, path, client, peer, tls, network.address[name])

    cluster = Cluster(3, path, flags=FLAGS, hosts=[network.address[f"m{number}"] for number in (1, 2, 3)], make=make)
    for member in cluster.members:
        member.arguments.append(f"--zone={ZONES[member.name]}")
    return cluster


def voters(asked: Member) -> set[str]:
    stub: Any = rpc_pb2_grpc.ClusterStub(asked.channel)
    return {one.name for one in stub.MemberList(rpc_pb2.MemberListRequest(), timeout=30).members if not one.isLearner}


def has_moved(asked: Member, lost: str) -> bool:
    """Return whether the member `lost` has been replaced as a voter. Assert that there are still three voters."""
    found = voters(asked)
    assert len(found) == 3, found
    return lost not in found


def keys(member: Member) -> set[bytes]:
    stub: Any = rpc_pb2_grpc.KVStub(member.channel)
    request = rpc_pb2.RangeRequest(key=b"load/", range_end=b"load0", keys_only=True)
    return {kv.key for kv in stub.Range(request, timeout=60).kvs}


@pytest.mark.long
@pytest.mark.timeout(900)
def test_voters_are_replaced_without_losing_writes_when_a_zone_is_partitioned(
    netns: dict[str, str], tmp_path: Path
) -> None:
    with Network(list(ZONES)) as network, founded(network, tmp_path) as cluster:
        first, stays, leads = cluster.members
        stub: Any = PeersStub(stays.channel)
        stub.SetVoters(SetVotersRequest(voters=3), timeout=30)
        for name in ("m4", "m5", "m6"):
            cluster.join_member(first, f"--zone={ZONES[name]}").wait_ready(TIMEOUT_SECONDS)
        cluster.move_leader(leads)
        writer = Writer([cluster.kv(stays)], 0)
        writer.start()
        try:
            away = {name for name, zone in ZONES.items() if zone == "c"}
            network.cut({(one, other) for one in ZONES for other in ZONES if (one in away) != (other in away)})
            wait_for(lambda: has_moved(stays, leads.name), "the vote of the zone that is cut off", TIMEOUT_SECONDS)
            first.kill()
            wait_for(lambda: has_moved(stays, first.name), "the vote of a member that is killed", TIMEOUT_SECONDS)
            assert voters(stays).isdisjoint(away)
            before = len(writer.acknowledged)
            wait_for(lambda: len(writer.acknowledged) > before + 50, "writes go on", TIMEOUT_SECONDS)
            network.heal()
            first.start()
            first.wait_ready(TIMEOUT_SECONDS)
        finally:
            writer.stop()
        wait_for(
            lambda: sorted([ZONES[name] for name in voters(stays)]) == ["a", "b", "c"], "one in each", TIMEOUT_SECONDS
        )
        print(f"{len(writer.acknowledged):,} writes, the longest gap {gap(writer.answered) * 1000:.0f} ms")
        print(f"failed, perhaps written: {writer.failed}")
        for member in cluster.members:
            lost = writer.acknowledged.keys() - keys(member)
            assert not lost, f"{member.name} lost {len(lost)} of {len(writer.acknowledged)}: {sorted(lost)[:3]}"
