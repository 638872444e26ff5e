"""Tests leader priorities with whole members on simulated time. The last member is the preferred one."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from kvstore.pb import rpc_pb2
from kvstore.pb.command_pb2 import MemberChange
from kvstore.pb.rpc_pb2 import NOSPACE, AlarmRequest, PutRequest
from kvstore.store.state.command import Op
from raft.messages import AppendEntries
from tests.sim.member.member import Member
from tests.sim.member.world import World
from tests.sim.scripted_cluster import simulate, start, until

pytestmark = pytest.mark.slow

Script = Callable[[World, Member, Member], Awaitable[None]]


def count_handovers(script: Script, *, autopilot: bool = True, size: int = 3) -> int:
    """Run the script in a cluster whose leader has priority 0, after the preferred member has joined."""

    async def main(world: World) -> None:
        *others, preferred = world.members
        leader, *_ = await start(others)
        preferred.config = replace(preferred.config, leader_priority=5)
        await start([preferred])
        await script(world, leader, preferred)

    trace = simulate(main, members=size, settings={"autopilot": autopilot})
    return trace.count("autopilot is transferring leadership")


def plan_for(member: Member, leader: Member) -> str:
    return "".join([plan.text for plan in leader.server.autopilot.plans if plan.member == member.id])


def test_preferred_member_becomes_the_leader_and_an_operator_can_overrule_it() -> None:
    async def script(world: World, leader: Member, preferred: Member) -> None:
        await until(lambda: preferred.leads)
        await until(lambda: plan_for(preferred, preferred) == "leads with priority 5")
        chosen = next(member for member in world.members if member not in (leader, preferred))
        preferred.spawn(preferred.server.leadership.move_to(chosen.id))
        await until(lambda: "an operator chose the leader" in plan_for(preferred, chosen))
        preferred.kill(power=False)
        preferred.start()
        await asyncio.sleep(15)
        assert "an operator chose the leader" in plan_for(preferred, chosen)

    assert count_handovers(script) == 1


def test_member_that_has_an_alarm_or_is_stopping_is_not_made_leader() -> None:
    async def script(world: World, leader: Member, preferred: Member) -> None:
        alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=preferred.id, alarm=NOSPACE)
        leader.spawn(leader.server.alarms.answer(alarm))
        await until(lambda: plan_for(preferred, leader).endswith("it has an alarm"))
        preferred.spawn(preferred.server.hand_over())
        await asyncio.sleep(15)
        assert plan_for(preferred, leader).endswith("it is stopping")

    assert count_handovers(script) == 0


def test_member_that_reaches_no_majority_is_not_made_leader() -> None:
    async def script(world: World, leader: Member, preferred: Member) -> None:
        others = [member.id for member in world.members if member not in (leader, preferred)]
        world.network.cut([link for other in others for link in ((other, preferred.id), (preferred.id, other))])
        await asyncio.sleep(15)
        assert plan_for(preferred, leader).endswith("it reaches no majority")

    assert count_handovers(script, size=5) == 0


def test_stopping_leader_hands_over_to_the_preferred_member_immediately() -> None:
    async def script(world: World, leader: Member, preferred: Member) -> None:
        await until(lambda: "if it keeps up" in plan_for(preferred, leader))
        # The preferred member is briefly behind, so the longest log alone would not choose it.
        behind = world.network.hold(preferred.id, (AppendEntries,))
        await leader.spawn(leader.server.replica.propose_one(Op.PUT, PutRequest(key=b"k").SerializeToString()))
        leader.spawn(leader.server.hand_over())
        await asyncio.sleep(0.01)
        world.network.release(behind)
        await until(lambda: preferred.leads, seconds=2)

    assert count_handovers(script) == 0


def test_handover_is_planned_but_not_performed_while_the_autopilot_is_off() -> None:
    async def script(world: World, leader: Member, preferred: Member) -> None:
        await asyncio.sleep(15)
        assert plan_for(preferred, leader) == "has priority 5 and becomes the leader"

    assert count_handovers(script, autopilot=False) == 0


def test_leader_learns_a_members_new_priority_even_if_it_missed_the_restart() -> None:
    async def script(world: World, leader: Member, preferred: Member) -> None:
        await until(lambda: preferred.leads)
        transport = preferred.server.replica.transport
        connected = transport.connected()
        transport.connected = lambda: connected
        leader.kill(power=False)
        leader.config = replace(leader.config, leader_priority=9)
        leader.start()
        await until(lambda: leader.leads)

    assert count_handovers(script) == 2


def test_stopping_leader_skips_a_preferred_member_that_was_just_removed() -> None:
    async def script(world: World, leader: Member, preferred: Member) -> None:
        await asyncio.sleep(6)
        await until(lambda: "if it keeps up" in plan_for(preferred, leader))
        removal = MemberChange(op=MemberChange.REMOVE, member=rpc_pb2.Member(ID=preferred.id))
        world.removing.add(preferred.id)
        await leader.spawn(leader.server.membership.execute_on_leader(removal))
        await leader.spawn(leader.server.hand_over())
        assert not leader.leads

    count_handovers(script)
