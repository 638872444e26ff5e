"""Membership changes and leadership transfers that begin while an earlier one is still in progress (S-99)."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvstore import errors
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import MemberChange
from raft.types import ConfigurationChange
from tests.kvstore.store.live import Live, LiveMember, drop_entries
from tests.support.ports import free_ports
from tests.support.waiting import until


@pytest.fixture
async def live(tmp_path: Path) -> AsyncIterator[Live]:
    async with Live(tmp_path, 3, heartbeat_interval=100, election_timeout=1000) as live:
        yield live


async def overlap(leader: LiveMember, abandoned: MemberChange, second: MemberChange) -> KvError:
    """Abandon one change before it is committed, and request another. Return the error of the second change."""
    heal = drop_entries(leader)
    last_index = leader.server.node.last_index
    first = asyncio.create_task(leader.server.membership.change(abandoned))
    await until(lambda: leader.server.node.last_index > last_index, "the first change is in the log")
    first.cancel()
    leader.skew_ns += 10**9  # a new member's ID depends on the second in which it is added
    later = asyncio.create_task(leader.server.membership.change(second))
    for _ in range(3):  # after these reads, the second change has passed its read barrier
        await leader.server.replica.linearizable()
    heal()
    with pytest.raises(KvError) as raised:
        await later
    return raised.value


@pytest.mark.slow
async def test_a_learner_that_is_being_removed_is_not_promoted(live: Live) -> None:
    learner = pb.Member(ID=(await live.add("m4", learner=True)).id)
    leader = await live.leader()
    for _ in range(20):  # a learner can be promoted once it has 90 % of the log
        await leader.kv.Put(pb.PutRequest(key=b"before"))
    await until(lambda: len({one.server.store.applied_index for one in live.running}) == 1, "it has caught up")
    removal, promotion = (MemberChange(op=op, member=learner) for op in (MemberChange.REMOVE, MemberChange.PROMOTE))
    assert await overlap(leader, removal, promotion) == errors.MEMBER_NOT_FOUND
    await leader.kv.Put(pb.PutRequest(key=b"after"))
    assert len(leader.server.replica.status().configuration.members()) == 3


async def test_a_repeated_addition_adds_one_member(live: Live) -> None:
    leader = await live.leader()
    new = pb.Member(peerURLs=[f"http://127.0.0.1:{free_ports(1)[0]}"], isLearner=True)
    addition = MemberChange(op=MemberChange.ADD, member=new)
    assert await overlap(leader, addition, addition) == errors.PEER_URL_EXISTS
    assert len(leader.server.replica.cluster.members()) == 4


async def test_member_add_is_refused_for_a_peer_url_that_a_pending_update_takes(live: Live) -> None:
    leader = await live.leader()
    moving = await live.follower()
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    moved = pb.Member(ID=moving.id, peerURLs=[*moving.config.listen_peer_urls, url])
    addition = MemberChange(op=MemberChange.ADD, member=pb.Member(peerURLs=[url], isLearner=True))
    assert await overlap(leader, MemberChange(op=MemberChange.UPDATE, member=moved), addition) == errors.PEER_URL_EXISTS


async def test_removed_member_promoted_by_an_earlier_release_can_be_removed_again(live: Live) -> None:
    leader = await live.leader()
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    gone = (await leader.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[url], isLearner=True))).member.ID
    await leader.cluster.MemberRemove(pb.MemberRemoveRequest(ID=gone))
    context = MemberChange(op=MemberChange.PROMOTE, member=pb.Member(ID=gone)).SerializeToString()
    with capture_logs() as logged:
        await leader.server.node.change_configuration(ConfigurationChange(voters=(gone,), context=context))
    assert f"{gone:x}" in [line.get("member") for line in logged if "remove it again" in line["event"]]
    await leader.cluster.MemberRemove(pb.MemberRemoveRequest(ID=gone))
    assert len(leader.server.replica.status().configuration.members()) == 3


async def test_leadership_transfer_fails_if_another_member_takes_over(live: Live) -> None:
    leader = await live.leader()
    lagging, other = [one for one in live.running if one is not leader]
    drop_entries(leader, lagging.id)
    await leader.kv.Put(pb.PutRequest(key=b"k"))
    first = asyncio.create_task(leader.server.leadership.move_to(lagging.id))
    await asyncio.sleep(0)
    await leader.server.leadership.move_to(other.id)
    with pytest.raises(KvError) as raised:
        await first
    assert raised.value == errors.LEADER_CHANGED
    assert other.leads
