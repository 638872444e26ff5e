"""Membership changes and leadership transfers that begin while an earlier one is still in progress (S-99)."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from kvstore import errors
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import MemberChange
from raft.messages import AppendEntries, Message
from tests.kvstore.server.live import Live, LiveMember
from tests.support.ports import free_ports
from tests.support.waiting import until


@pytest.fixture
async def live(tmp_path: Path) -> AsyncIterator[Live]:
    async with Live(tmp_path, 3, heartbeat_interval=100, election_timeout=1000) as live:
        yield live


def drop_entries(leader: LiveMember, to: int = 0) -> Callable[[], None]:
    """Lose the entries for one member, or for all. Heartbeats and reads go on. Return what ends the loss."""
    transport = leader.server.transport
    send = transport.send

    def is_lost(message: Message) -> bool:
        return isinstance(message, AppendEntries) and bool(message.entries) and to in (0, message.to)

    transport.send = lambda messages: send([one for one in messages if not is_lost(one)])
    return lambda: setattr(transport, "send", send)


async def overlap(leader: LiveMember, abandoned: MemberChange, second: MemberChange) -> KvError:
    """Give up on one change before it is committed, and ask for another. Return the error of the second."""
    heal = drop_entries(leader)
    first = asyncio.create_task(leader.server.membership.change(abandoned))
    await until(lambda: leader.server.status().pending_change, "the first change is in the log")
    first.cancel()
    leader.skew_ns += 10**9  # a new member's ID depends on the second in which it is added
    later = asyncio.create_task(leader.server.membership.change(second))
    for _ in range(3):  # the second change has passed its read barrier after these
        await leader.server.linearizable()
    heal()
    with pytest.raises(KvError) as raised:
        await later
    return raised.value


async def test_a_learner_that_is_being_removed_is_not_promoted(live: Live) -> None:
    learner = pb.Member(ID=(await live.add("m4", learner=True)).id)
    leader = await live.leader()
    for _ in range(20):  # a learner is ready when it has nine tenths of the log
        await leader.kv.Put(pb.PutRequest(key=b"before"))
    await until(lambda: len({one.server.store.applied_index for one in live.running}) == 1, "it has caught up")
    removal, promotion = (MemberChange(op=op, member=learner) for op in (MemberChange.REMOVE, MemberChange.PROMOTE))
    assert await overlap(leader, removal, promotion) == errors.MEMBER_NOT_FOUND
    await leader.kv.Put(pb.PutRequest(key=b"after"))
    assert len(leader.server.status().configuration.members()) == 3


async def test_a_repeated_addition_adds_one_member(live: Live) -> None:
    leader = await live.leader()
    new = pb.Member(peerURLs=[f"http://127.0.0.1:{free_ports(1)[0]}"], isLearner=True)
    addition = MemberChange(op=MemberChange.ADD, member=new)
    assert await overlap(leader, addition, addition) == errors.PEER_URL_EXISTS
    assert len(leader.server.cluster.members()) == 4


async def test_a_transfer_fails_if_another_member_takes_over(live: Live) -> None:
    leader = await live.leader()
    lagging, other = [one for one in live.running if one is not leader]
    drop_entries(leader, lagging.id)
    await leader.kv.Put(pb.PutRequest(key=b"k"))
    first = asyncio.create_task(leader.server.move_leader(lagging.id))
    await asyncio.sleep(0)
    await leader.server.move_leader(other.id)
    with pytest.raises(KvError) as raised:
        await first
    assert raised.value == errors.LEADER_CHANGED
    assert other.leads
