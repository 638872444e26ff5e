"""The ways in which a running member can be sick. Each is a context in which the fault lasts."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final
from unittest import mock

from raft.testing.loop import MILLISECOND, SECOND
from raft.types import Entry
from tests.sim.member.member import Member
from tests.sim.member.world import World

HELD_SECONDS: Final = 30

Fault = Callable[[World, Member], AbstractContextManager[object]]


def before_apply(member: Member, delay: Callable[[], Awaitable[object]]) -> AbstractContextManager[object]:
    machine = member.server.node._state_machine
    apply = machine.apply

    async def delayed(entries: list[Entry]) -> None:
        await delay()
        await apply(entries)

    return mock.patch.object(machine, "apply", delayed)


def slow_fsync(world: World, member: Member) -> AbstractContextManager[object]:
    return mock.patch.object(member, "fsync_ns", world.rng.between(200, 600) * MILLISECOND)


@contextmanager
def hung_fsync(world: World, member: Member) -> Iterator[None]:
    """The disk is slow for a moment first. Only a real thread can stand by for one that hangs without warning."""
    member.fsync_ns = 30 * MILLISECOND
    world.loop.call_later(1, setattr, member, "fsync_ns", HELD_SECONDS * SECOND)
    yield
    member.fsync_ns = 0


@contextmanager
def starved(world: World, member: Member, *, is_computing: bool = False) -> Iterator[None]:
    """The event loop stands still for 400 ms of every 500, since the process gets no CPU time, or needs all of it."""

    async def block() -> None:
        while True:
            member.process.be_busy(400 * MILLISECOND)
            await asyncio.sleep(0.5)

    meter = member.server.node._monitor._load
    blocking = asyncio.create_task(block())
    with mock.patch.object(meter, "_cpu_clock", member.process.clock if is_computing else lambda: 0):
        yield
    blocking.cancel()


def slow_apply(world: World, member: Member) -> AbstractContextManager[object]:
    return before_apply(member, lambda: asyncio.sleep(0.6))


def hung_apply(world: World, member: Member) -> AbstractContextManager[object]:
    return before_apply(member, lambda: asyncio.sleep(HELD_SECONDS + 1))


@contextmanager
def _cut(world: World, links: list[tuple[int, int]]) -> Iterator[None]:
    world.network.cut(links)
    yield
    world.network.mend(links)


def cannot_send(world: World, member: Member) -> AbstractContextManager[object]:
    return _cut(world, [(member.id, other.id) for other in world.members if other is not member])


def cannot_receive(world: World, member: Member) -> AbstractContextManager[object]:
    return _cut(world, [(other.id, member.id) for other in world.members if other is not member])


@contextmanager
def cut_off(world: World, member: Member) -> Iterator[None]:
    with cannot_send(world, member), cannot_receive(world, member):
        yield
