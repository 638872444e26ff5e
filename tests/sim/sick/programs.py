"""Programs that use the real client, and record when they are served.

Each has a `Client` of its own with the default settings, so that none learns of a sick member from another.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import pairwise
from typing import Final, final

from kvstore.client import Client
from kvstore.client.errors import ClientError
from raft.testing.loop import SECOND, Process
from tests.sim.member.member import Member
from tests.sim.member.world import World

THINK_SECONDS: Final = 0.2
KINDS: Final = ("put", "get", "lock", "watch", "hold")
_WATCHED: Final = "watched"


async def raise_feature_level(world: World) -> None:
    """Some seeds start as a cluster of an older release, which has no idempotency keys."""
    async with Client(world.members[0].address) as client:
        await client.raise_feature_level()


def addresses_from(world: World, first: Member) -> list[str]:
    return [first.address, *[member.address for member in world.members if member is not first]]


@final
class Programs:
    """One program of each of KINDS. `lock` takes and releases a lock in a loop, and `hold` keeps one."""

    def __init__(self, world: World, name: str, endpoints: list[str]) -> None:
        self.name = name
        self.failures: list[str] = []
        self.lost_locks = 0
        self._world = world
        self._endpoints = endpoints
        self._served = {kind: [world.loop.now] for kind in KINDS if kind != "hold"}
        process = Process(world.loop, name)
        for kind in KINDS:
            process.spawn(self._repeat(kind, getattr(self, f"_{kind}")))

    def longest_pauses(self) -> dict[str, float]:
        """Return the longest time for which each program was not served, in seconds."""
        now = self._world.loop.now
        return {
            kind: max(end - start for start, end in pairwise([*times, now])) / SECOND
            for kind, times in self._served.items()
        }

    def _record(self, kind: str) -> None:
        self._served[kind].append(self._world.loop.now)

    async def _repeat(self, kind: str, step: Callable[[Client], Awaitable[None]]) -> None:
        client = Client(self._endpoints)
        while True:
            try:
                await step(client)
            except ClientError as error:
                self.failures.append(f"{self.name} {kind}: {error!r}")
                self._world.note("fails", self.failures[-1])
            await asyncio.sleep(THINK_SECONDS * (0.5 + self._world.rng.random()))

    async def _put(self, client: Client) -> None:
        await client.put(_WATCHED)
        self._record("put")

    async def _get(self, client: Client) -> None:
        await client.get(_WATCHED)
        self._record("get")

    async def _lock(self, client: Client) -> None:
        async with client.lock(f"taken by {self.name}"):
            self._record("lock")
        self._record("lock")

    async def _watch(self, client: Client) -> None:
        async with client.watch(_WATCHED) as watch:
            async for _ in watch:
                self._record("watch")

    async def _hold(self, client: Client) -> None:
        async with client.lock(f"held by {self.name}") as lock:
            await lock.lost()
            self.lost_locks += 1
