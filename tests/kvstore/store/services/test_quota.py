"""Tests the storage quota of one member: which writes it refuses, and when it raises the NOSPACE alarm."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import NO_SPACE
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.space.quota import DEFAULT_BYTES, Quota
from kvstore.store.state.command import Op
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.store.services.stubs import Peer, refused
from tests.support.channels import make_channel
from tests.support.waiting import until

QUOTA = 100_000
ALARM = pb.AlarmMember(memberID=0xA1, alarm=pb.AlarmType.NOSPACE)
DISARM = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=0xA1, alarm=pb.AlarmType.NOSPACE)


@pytest.fixture
async def peer(tmp_path: Path) -> AsyncIterator[Peer]:
    async with (
        RunningMember(tmp_path / "state", quota_backend_bytes=QUOTA) as member,
        make_channel(member.url) as channel,
    ):
        yield Peer(member.server, channel)


def ops(peer: Peer) -> list[Op]:
    """Return the operations that were proposed since the last call."""
    found = [one.op for one in peer.server.proposed]
    peer.server.proposed.clear()
    return found


async def test_write_that_exceeds_the_quota_is_refused_before_it_is_proposed(peer: Peer) -> None:
    await peer.put(b"a", b"v" * 60_000)
    assert ops(peer) == [Op.PUT]
    value = b"v" * 60_000
    assert await refused(peer.put(b"b", value)) == NO_SPACE
    # The alarm is active before the client gets the error.
    assert peer.server.alarms.active == [ALARM]
    assert ops(peer) == [Op.ALARM]
    await peer.maintenance.Alarm(DISARM)
    txn = pb.TxnRequest(failure=[pb.RequestOp(request_put=pb.PutRequest(key=b"b", value=value))])
    assert await refused(peer.kv.Txn(txn)) == NO_SPACE
    assert ops(peer) == [Op.ALARM, Op.ALARM]
    await peer.maintenance.Alarm(DISARM)
    ops(peer)
    await peer.put(b"c", b"v" * 30_000)  # a request that still fits
    await peer.kv.DeleteRange(pb.DeleteRangeRequest(key=b"a"))
    assert ops(peer) == [Op.PUT, Op.DELETE_RANGE]


async def test_disarmed_alarm_is_raised_again_only_by_the_next_write(peer: Peer) -> None:
    server = peer.server
    # Simulate writes accepted by a member with a larger quota, which this member sees only when it applies them.
    for key in (b"a", b"b"):
        await server.propose_one(Op.PUT, pb.PutRequest(key=key, value=b"v" * 60_000).SerializeToString())
    await until(lambda: server.alarms.active == [ALARM], "the alarm")
    ops(peer)
    await peer.maintenance.Alarm(DISARM)
    assert server.alarms.active == []
    assert ops(peer) == [Op.ALARM]
    grant = pb.LeaseGrantRequest(TTL=60, ID=5).SerializeToString()
    await server.propose_one(Op.LEASE_GRANT, grant)
    await until(lambda: server.alarms.active == [ALARM], "the alarm again")


async def test_alarm_is_deferred_until_the_store_is_at_the_floor(peer: Peer) -> None:
    server = peer.server
    level, server.store.feature_level = server.store.feature_level, 0
    assert await refused(peer.put(b"a", b"v" * QUOTA)) == NO_SPACE
    assert server.alarms.active == []
    server.store.feature_level = level
    server.members()
    await until(lambda: server.alarms.active == [ALARM], "the alarm")
    assert ops(peer) == [Op.ALARM]


async def test_quota_flag_of_zero_means_the_default_and_negative_means_no_quota(tmp_path: Path) -> None:
    def quota(flag: int) -> Quota:
        server: Any = RunningMember(tmp_path / f"{flag}", quota_backend_bytes=flag).server
        server.store.close()
        return Quota(server.replica, server.alarms)

    assert (quota(0).flag, quota(0).tight) == (DEFAULT_BYTES, False)
    assert (quota(-1).flag, quota(-1).tight) == (-1, False)
    assert quota(1).tight
