"""Runs a test's script in a simulated cluster, which has no faults but those of the script."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from kvstore.client import Client
from kvstore.client.errors import ClientError
from raft.testing.loop import SECOND
from tests.sim.member.member import Member
from tests.sim.member.options import Options
from tests.sim.member.world import World, new_world


def simulate(script: Callable[[World], Awaitable[None]], **options: Any) -> str:
    """Run the script with these fields of Options. Return the trace, which pytest shows if the test fails."""
    trace = [str(options)]
    try:
        with new_world(Options(**options), trace) as world:
            world.run(script(world))
    finally:
        print(*trace, sep="\n")
    return "\n".join(trace)


async def start(members: list[Member]) -> list[Member]:
    """Start the members, and return them with the leader first."""
    for member in members:
        member.start()
    await until(lambda: all(member.is_published for member in members))
    return sorted(members, key=lambda member: not member.leads)


async def until(condition: Callable[[], object], seconds: int = 15) -> None:
    for _ in range(10 * seconds):
        if condition():
            return
        await asyncio.sleep(0.1)
    raise AssertionError(f"the condition did not hold within {seconds} simulated seconds")


async def join(world: World, login: dict[str, str] | None = None, **settings: object) -> Member:
    """Start a member with the defaults of --join, and wait as `kvctl endpoint health` does."""
    member = world.make_member(len(world.by_name) + 1, joins=world.members)
    defaults = {"join": tuple(other.url for other in world.members), "vote_after": 10.0, "learner_forwards": True}
    member.config = replace(member.config, **defaults | settings)
    world.join(member)
    async with asyncio.timeout(30), Client(member.address, **login or {}) as client:
        while True:
            try:
                await client.get("load/health")
                return member
            except ClientError:
                await asyncio.sleep(0.1)


async def stop(world: World, *members: Member) -> float:
    """Stop the members at once, without the world restarting them. Return how many seconds that took."""
    began = world.loop.now
    for member in members:
        world.members.remove(member)
        member.stop()
    await until(lambda: all(member.process is None for member in members))
    return (world.loop.now - began) / SECOND


async def restart(world: World, *members: Member) -> None:
    world.members += members
    await start(list(members))


def voters(world: World) -> set[Member]:
    newest = max(world.members, key=lambda member: member.server.store.applied_index)
    return {world.by_name[voter.name] for voter in newest.server.peers.voters()}
