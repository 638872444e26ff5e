"""The phases of a run with the real client.

1. The members start without faults, and reach the newest feature level.
2. Programs write, take locks and read streams during the faults.
3. Everything is healed, and every call must end.
4. Once the late copies have arrived, each subject and each stream is checked.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Final, final

from tests.sim.client.balancer import start_balancer
from tests.sim.client.callers import Callers
from tests.sim.client.coverage import Coverage
from tests.sim.client.locks import Contest
from tests.sim.client.machine import simulated_machine
from tests.sim.client.stories import KEYS, SETTINGS, STORIES, Story
from tests.sim.client.streams import Readers
from tests.sim.client.subject import Interrupted, Subject
from tests.sim.member.nemesis import SICK_SECONDS_MAX, Fault, Nemesis
from tests.sim.member.phases import Phases
from tests.sim.member.world import World

WRITERS: Final = 8
LOCKS: Final = 5
CONTENDERS: Final = 2  # for each lock
PATIENCE: Final = 90.0  # the virtual seconds that each wait without faults may take


@final
class ClientPhases(Phases):
    def __init__(self, world: World, faults: list[Fault]) -> None:
        super().__init__(world, [])
        self._faults = faults
        self._coverage = Coverage(world)
        self._subjects: list[Subject] = []

    def run(self) -> None:
        with simulated_machine(self.world), self._coverage.counting():
            super().run()

    async def _main(self) -> None:
        world = self.world
        for member in world.members:
            member.config = replace(member.config, auth=replace(member.config.auth, bcrypt_cost=4))  # saves CPU time
            member.start()
        start_balancer(world)
        await self._until([], "all members have published", PATIENCE, self._published)
        callers = Callers(world)
        await callers.persistently(lambda client: client.raise_feature_level())

        began = world.loop.now
        Nemesis(world, [fault._replace(at=began + fault.at) for fault in self._faults])
        readers = Readers(callers)
        tasks = readers.start()
        programs = self._start_programs(callers, readers)
        tasks += programs
        while world.loop.now < began + world.options.safety:
            self._check(tasks)
            await asyncio.sleep(0.1)

        self._heal()
        world.stopping = True
        programs.append(asyncio.create_task(asyncio.sleep(SICK_SECONDS_MAX)))  # connections may still hold requests
        await self._until(tasks, "all programs end", PATIENCE, lambda: all(task.done() for task in programs))
        await self._until(tasks, "all have applied the same", PATIENCE, self._agree)
        for name in self._unequal():
            world.complain(f"the states of {name} and {world.members[0].name} differ at the same index")
        checking = asyncio.create_task(self._check_what_programs_saw(callers, readers))
        await self._until([*tasks, checking], "subjects and streams are read", PATIENCE, checking.done)
        self._coverage.count_late_copies()

    def _start_programs(self, callers: Callers, readers: Readers) -> list[asyncio.Task[None]]:
        contests = [Contest(callers, b"lock%d" % number) for number in range(LOCKS)]
        programs = [
            *(self._tell_stories(callers) for _ in range(WRITERS)),
            *(self._change_setting(callers, story) for story in SETTINGS),
            *(contest.contend() for contest in contests for _ in range(CONTENDERS)),
            readers.compact(),
        ]
        return [asyncio.create_task(program) for program in programs]

    def _new_subject(self, callers: Callers, story: Story) -> Subject:
        subject = Subject(callers, f"{story.__name__}-{len(self._subjects)}")
        self._subjects.append(subject)
        return subject

    async def _tell_stories(self, callers: Callers) -> None:
        while not self.world.stopping:
            story = STORIES[len(self._subjects) % len(STORIES)]
            with suppress(Interrupted):
                await story(self._new_subject(callers, story))
            await callers.think(2)

    async def _change_setting(self, callers: Callers, story: Story) -> None:
        subject = self._new_subject(callers, story)
        while not self.world.stopping:
            with suppress(Interrupted):
                await story(subject)
            await callers.think(3)
            await subject.check()

    async def _check_what_programs_saw(self, callers: Callers, readers: Readers) -> None:
        await asyncio.gather(*(subject.check() for subject in self._subjects))
        last_put = await callers.persistently(lambda client: client.put(KEYS + "last"))
        while not readers.have_reached(last_put.header.revision):
            await asyncio.sleep(0.1)
        await readers.check(last_put.header.revision)
