"""Tests that the NOSPACE alarms of a full store end by themselves, whichever members are down meanwhile."""

import asyncio

import pytest

from kvstore.pb.rpc_pb2 import NOSPACE, AlarmRequest, DeleteRangeRequest, PutRequest
from kvstore.store.space.quota import Quota
from kvstore.store.state.command import Op
from tests.sim.member.member import Member
from tests.sim.member.world import World
from tests.sim.scripted_cluster import simulate, start, until

SETTINGS = {"quota_backend_bytes": 100_000}


async def propose(member: Member, op: Op, request: object) -> None:
    await member.spawn(member.server.replica.propose_one(op, request.SerializeToString()))


async def fill(leader: Member, members: list[Member]) -> None:
    await propose(leader, Op.PUT, PutRequest(key=b"filler", value=bytes(110_000)))
    await until(lambda: all(len(member.server.alarms.active) == len(members) for member in members))


async def free(leader: Member) -> None:
    await propose(leader, Op.DELETE_RANGE, DeleteRangeRequest(key=b"filler"))
    await until(lambda: not leader.server.quota.needs_reclaiming)


async def restart(member: Member) -> None:
    """Restart the member with a flushed store, so that it replays no entry."""
    await member.spawn(member.server.store.flush())
    member.kill(power=False)
    await start([member])


def test_alarm_of_a_member_that_is_down_ends_when_the_space_is_freed() -> None:
    async def script(world: World) -> None:
        leader, _, absent = await start(world.members)
        await fill(leader, world.members)
        absent.kill(power=True)
        await free(leader)
        await until(lambda: not leader.server.alarms.active)

    simulate(script, settings=SETTINGS)


def test_alarm_ends_after_a_restart_but_one_of_an_operator_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(world: World) -> None:
        [member] = await start(world.members)
        await fill(member, [member])
        with monkeypatch.context() as patch:
            patch.setattr(Quota, "disarm_if_freed", lambda quota: asyncio.sleep(0))
            await free(member)
            await restart(member)
            assert member.server.alarms.active
        await until(lambda: not member.server.alarms.active)

        await propose(member, Op.ALARM, AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member.id, alarm=NOSPACE))
        await restart(member)
        await asyncio.sleep(5)
        assert member.server.alarms.active

    simulate(script, members=1, settings=SETTINGS)
