"""The phases of a simulation of workflows.

1. Runs are started while members, the network and workers have faults.
2. Everything is healed, and every run must finish.
3. The members must have the same state, in which every run has the outcome that its script demands.
"""

import asyncio
from typing import Any, Final, final

from tests.sim.member.nemesis import Fault
from tests.sim.member.phases import Phases
from tests.sim.member.world import World
from tests.sim.workflows.checks import Records
from tests.sim.workflows.programs import Programs, seeded
from tests.sim.workflows.scripts import draw_scripts
from tests.sim.workflows.users import use
from tests.sim.workflows.workers import Worker

WORKERS: Final = 3
PATIENCE: Final = 60.0  # the virtual seconds that each wait after the healing may take


@final
class WorkflowPhases(Phases):
    def __init__(self, world: World, faults: list[Fault], runs: int) -> None:
        super().__init__(world, faults)
        self._scripts = draw_scripts(world.options.stream("scripts"), runs)
        self._records = Records(world)

    def run(self) -> None:
        with seeded(self.world.options.stream("engine")):
            super().run()

    async def _main(self) -> None:
        world = self.world
        records = self._records
        for member in world.members:
            member.start()
        programs = Programs(records)
        users = [asyncio.ensure_future(use(records, programs, script)) for script in self._scripts]
        workers = [asyncio.ensure_future(Worker(records, programs.app, number).run()) for number in range(WORKERS)]
        while world.loop.now < world.options.safety:
            self._check(users + workers)
            await asyncio.sleep(0.1)
        self._heal()
        for _ in range(int(PATIENCE * 2)):
            self._check(users + workers)
            if all(user.done() for user in users) and not records.unfinished():
                break
            await asyncio.sleep(0.5)
        else:
            world.complain(f"runs are stranded: {'; '.join(records.unfinished()[:5]) or 'a user still waits'}")
        await self._until(users + workers, "all have applied the same", PATIENCE, self._agree)
        for name in self._unequal():
            world.complain(f"the states of {name} and {world.members[0].name} differ at the same index")
        records.check_outcomes(self._scripts)
        self._check(users + workers)

    def _check(self, tasks: "list[asyncio.Future[Any]]") -> None:
        # The engine looks through `asyncio.all_tasks`, which is slow while the loop keeps all finished tasks alive.
        self.world.loop.every_task = [task for task in self.world.loop.every_task if not task.done()]
        super()._check(tasks)
