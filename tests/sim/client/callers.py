"""The clients that the programs of a run share."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar, final

from kvstore.client import Client
from kvstore.client.errors import Overloaded, Unavailable, UpgradeRequired
from tests.sim.client.balancer import BALANCER
from tests.sim.member.world import World

T = TypeVar("T")

OUTAGES: Final = (Unavailable, Overloaded)  # the errors that a fault may cause
_CLIENTS: Final = 6


@final
class Callers:
    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.options.stream("callers")
        self._clients = [self._new_client() for _ in range(_CLIENTS)]

    def _new_client(self) -> Client:
        addresses = [member.address for member in self.world.members]
        shuffled = self.rng.sample(addresses, len(addresses))
        endpoints = self.rng.choice([shuffled, shuffled, shuffled, shuffled, [BALANCER], [BALANCER], shuffled[:1]])
        return Client(endpoints, timeout=self.rng.choice([1.0, 5.0, 5.0, 30.0]))

    def pick(self) -> Client:
        """Return any client. Now and then it is a new one, because the others have learned to avoid a sick member."""
        position = self.rng.below(_CLIENTS)
        if not self.world.calm and self.rng.chance(0.05):
            self._clients[position] = self._new_client()
        return self._clients[position]

    async def persistently(self, call: Callable[[Client], Awaitable[T]]) -> T:
        while True:
            try:
                return await call(self.pick())
            except (*OUTAGES, UpgradeRequired):  # the feature level rises only while all members respond
                await asyncio.sleep(0.2)

    async def think(self, seconds_max: float) -> None:
        await asyncio.sleep(self.rng.log_uniform(seconds_max / 100, seconds_max))
