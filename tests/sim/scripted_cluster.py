"""Runs a test's script in a simulated cluster, which has no faults but those of the script."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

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
