"""Tests gossip between real members, including unreachable members, removed members and older versions."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from kvstore.errors import TIMEOUT_CONNECTION_LOST
from kvstore.gossip.messages import Kind, Message, State, Update
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.membership.failure_detector import _encode
from kvstore.store.membership.leader_calls import GOSSIP
from tests.kvstore.store.live import Live, LiveMember
from tests.support.waiting import until


def known(member: LiveMember) -> dict[int, State]:
    """Return the gossip state of each peer that the member has heard from."""
    records = member.server.failure_detector._gossip.records
    return {one: record.state for one, record in records.items() if record.incarnation}


def cut(one: LiveMember, other: LiveMember) -> None:
    """Drop the calls from `one` to `other`, and make `one` see no connection to `other`."""
    calls = one.server.leader_calls
    ask = one.server.leader_calls.ask

    async def asking(member: int, *rest: Any) -> bytes:
        if member == other.id:
            raise TIMEOUT_CONNECTION_LOST.fresh()
        return await ask(member, *rest)

    calls.ask = asking  # type: ignore[method-assign]
    since = one.server.peers.connected_since
    one.server.peers.connected_since = lambda member: None if member == other.id else since(member)  # type: ignore[method-assign]


@pytest.mark.slow
async def test_member_counts_as_reachable_while_any_peer_reaches_it(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        one, lost, other = live.running
        await until(lambda: all(len(known(member)) == 2 for member in live.running), "all have heard of all")
        cut(one, lost)
        numbers = {member: member.server.failure_detector._gossip._last_ping_number for member in (one, other)}
        await until(
            lambda: one.server.failure_detector._gossip._last_ping_number > numbers[one] + 4, "it has probed both again"
        )
        assert one.server.failure_detector.is_reached(lost.id)
        await lost.stop()
        await until(lambda: not one.server.failure_detector.is_reached(lost.id), "nobody reaches it")


async def test_gossip_cannot_bring_back_a_removed_member(tmp_path: Path) -> None:
    async with Live(tmp_path, 3, strict_reconfig_check=False) as live:
        removed, asked, teller = live.running
        await until(lambda: removed.id in known(asked), "they have heard of each other")
        while removed.id in [one.id for one in asked.server.peers.table()]:  # a busy machine may need several attempts
            with suppress(grpc.aio.AioRpcError):
                await asked.cluster.MemberRemove(pb.MemberRemoveRequest(ID=removed.id))
        await until(lambda: removed.id not in known(asked), "it is forgotten")
        alive = Update(removed.id, State.ALIVE, 1 << 60, removed.id)
        reported = Message(asked.id, teller.id, 1 << 60, Kind.NEWS, updates=(alive,))
        await teller.server.leader_calls.ask(asked.id, GOSSIP, _encode([reported]), 10.0)
        assert known(asked) == {teller.id: State.ALIVE}
        assert removed.id not in [one.id for one in asked.server.peers.table()]
