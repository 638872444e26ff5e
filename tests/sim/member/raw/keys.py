"""Reads, writes, transactions and compactions."""

import asyncio

from tests.sim.member.raw.base import RawWorkload
from tests.sim.member.raw.client import Client, compact_now_and_then, read_a_little_old


class Keys(RawWorkload):
    name = "keys"

    async def run(self) -> None:
        world = self.world
        others = [Client(world, 400).update_as_kubernetes, lambda: read_a_little_old(world)]
        programs = [Client(world, number).run() for number in range(1, self.rng.between(5, 9))]
        programs += [other() for other in others if self.rng.chance(0.5)]
        await asyncio.gather(*programs, compact_now_and_then(world, 0))
