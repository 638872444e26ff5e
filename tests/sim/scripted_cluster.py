"""Runs a test's script in a simulated cluster with a preferred leader."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

from structlog.testing import capture_logs

from tests.sim.member.member import Member
from tests.sim.member.options import draw
from tests.sim.member.world import World

Script = Callable[[World, Member, Member], Awaitable[None]]


async def until(condition: Callable[[], object], seconds: int = 15) -> None:
    for _ in range(10 * seconds):
        if condition():
            return
        await asyncio.sleep(0.1)
    raise AssertionError(f"the condition did not hold within {seconds} simulated seconds")


def simulate(path: Path, script: Script, *, autopilot: bool = True, size: int = 3) -> int:
    """Run the script in a cluster whose leader has priority 0, after the preferred member has joined.

    Return the number of handovers.
    """
    calm = {"message_faults": {}, "fault_rates": {}, "clock_error": 0.0, "wrong_clock": 0, "voters": 0}
    timing = {"heartbeat_ms": 100, "election_ms": 1000, "sync_delay": 1000, "network_delay": 1000}
    world = World(replace(draw(1, 0), members=size, pre_vote=True, **calm, **timing), path)
    *others, preferred = world.members
    preferred.config = replace(preferred.config, leader_priority=5)

    async def main() -> None:
        for member in others:
            member.config = replace(member.config, autopilot=autopilot)
            member.start()
        await until(lambda: any(member.leads for member in others))
        preferred.start()
        await until(lambda: preferred.serves)
        await script(world, next(member for member in others if member.leads), preferred)

    asyncio.set_event_loop(world.loop)
    with capture_logs() as logs:
        try:
            world.loop.run_until_complete(main())
            assert not world.complaints
        finally:
            asyncio.set_event_loop(None)
            world.loop.bury()
    return sum([line["event"] == "autopilot is transferring leadership" for line in logs])
