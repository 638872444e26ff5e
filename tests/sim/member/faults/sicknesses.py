"""The ways in which a running member can be sick. Each coroutine returns when the sickness is over."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raft.testing.loop import MILLISECOND, SECOND
from tests.sim.member.member import Member
from tests.sim.member.world import World

Sickness = Callable[[World, Member, float], Awaitable[None]]


async def slow_fsync(world: World, member: Member, seconds: float) -> None:
    member.fsync_ns = world.rng.between(200, 600) * MILLISECOND
    await asyncio.sleep(seconds)
    member.fsync_ns = 0


async def hung_fsync(world: World, member: Member, seconds: float) -> None:
    """The disk is slow for a moment first. Only a real thread can stand by for one that hangs without warning."""
    member.fsync_ns = 30 * MILLISECOND
    await asyncio.sleep(min(1, seconds / 2))
    member.fsync_ns = int(seconds * SECOND)
    await asyncio.sleep(seconds - min(1, seconds / 2))
    member.fsync_ns = 0


async def slow_apply(world: World, member: Member, seconds: float) -> None:
    member.before_apply = lambda _: asyncio.sleep(0.6)
    await asyncio.sleep(seconds)
    member.before_apply = None


async def hung_apply(world: World, member: Member, seconds: float) -> None:
    member.delay_apply(seconds)
    await asyncio.sleep(seconds)


async def starved(world: World, member: Member, seconds: float, *, is_computing: bool = False) -> None:
    """The event loop stands still for 400 ms of every 500, since the process gets no CPU time, or needs all of it."""
    process = member.process
    meter = member.server.node._monitor._load
    meter._cpu_clock = process.clock if is_computing else lambda: 0
    for _ in range(round(2 * seconds)):
        process.be_busy(400 * MILLISECOND)
        await asyncio.sleep(0.5)
    meter._cpu_clock = process.clock


OF_THE_MACHINE: Final = (slow_fsync, hung_fsync, slow_apply, hung_apply, hung_apply, starved)
