"""Nemesis: injects a schedule of faults, and ends them. Each fault is a coroutine with its own random numbers."""

import asyncio
from typing import Final, NamedTuple, final

from raft.testing.loop import SECOND
from tests.sim.member.faults import directed, members, programs
from tests.sim.member.testbed import SimTestbed
from tests.sim.member.world import World

# The names of functions in members.py, directed.py and programs.py, each with the most times that it strikes in a run
MEMBER_FAULTS: Final = {
    **dict.fromkeys(("crash", "power_cut", "pause", "partition", "one_way", "clog", "transfer"), 5),
    **dict.fromkeys(("stop", "disk_failure", "slow_disk", "sickness", "late_messages", "clock_change"), 3),
    **dict.fromkeys(("late_connections", "reset_connections"), 5),
    **dict.fromkeys(("power_cut_all", "old_revoke", "late_forward"), 2),
}
PROGRAM_FAULTS: Final = {
    **dict.fromkeys(("kill_program", "pause_program", "cut_program", "burst"), 4),
    "compaction": 9,
    "time_jump": 2,
    "full_store": 1,
    "tear_connections": 4,
}


class Fault(NamedTuple):
    at: float  # seconds after the set-up, not counting a jump of time
    number: int  # identifies the fault for --skip
    kind: str


@final
class Nemesis:
    def __init__(self, world: World, testbed: SimTestbed) -> None:
        self._world = world
        self._testbed = testbed
        self._striking: list[asyncio.Task[None]] = []

    async def run(self, faults: list[Fault], seconds: float) -> None:
        passed = 0.0
        for fault in faults:
            await asyncio.sleep(fault.at - passed)
            passed = fault.at
            self._striking.append(self._world.loop.root.spawn(self._strike(fault)))
            if fault.kind == "time_jump":  # it would end all other faults, and use up the time for the recovery
                await self._striking[-1]
        await asyncio.sleep(seconds - passed)
        self._world.heal()

    async def finished(self) -> None:
        """Wait until the last faults have been undone, and all that they held up has arrived."""
        await asyncio.gather(*self._striking)
        await asyncio.sleep((self._world.tcp.last_arrival - self._world.loop.now) / SECOND)

    async def _strike(self, fault: Fault) -> None:
        world = self._world
        world.injected[fault.kind] += 1
        world.note(fault.kind, f"fault {fault.number}")
        rng = world.options.stream(f"fault {fault.number}")
        if fault.kind in PROGRAM_FAULTS:
            await getattr(programs, fault.kind)(self._testbed, rng)
        elif fault.kind in directed.SCRIPTS:
            async with world.directing:  # two scripts would hold each other's messages
                if not world.calm:
                    await directed.SCRIPTS[fault.kind](world, rng)
        else:
            await getattr(members, fault.kind)(world, rng)
