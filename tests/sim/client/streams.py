"""Checks that a stream has no gap: each reader must get exactly the changes that the history has at the end."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any, final

from kvstore.client import CaughtUp, Client
from kvstore.client.errors import SessionExpired
from tests.sim.client.callers import OUTAGES, Callers
from tests.sim.client.stories import KEYS

Changes = list[tuple[int, bytes, bytes]]  # revision, key and value; each revision has one change


def _summary(event: Any) -> tuple[int, bytes, bytes]:
    return event.kv.mod_revision, event.kv.key, event.kv.value


def _next_revision(changes: Changes) -> int:
    return changes[-1][0] + 1 if changes else 1


@final
class Readers:
    def __init__(self, callers: Callers) -> None:
        self._callers = callers
        self._received: dict[str, Changes] = {}

    def start(self) -> list[asyncio.Task[None]]:
        readers = {"watch 1": _watch, "watch 2": _watch, "follow": _follow, "subscription": _subscribe}
        return [asyncio.create_task(self._read(name, reader)) for name, reader in readers.items()]

    async def _read(self, name: str, reader: Callable[[Client, Changes], Awaitable[None]]) -> None:
        changes = self._received[name] = []
        while True:
            with suppress(*OUTAGES, SessionExpired):
                await reader(self._callers.pick(), changes)
            await self._callers.think(1)

    async def compact(self) -> None:
        """Compact what all readers have received. No revision is requested twice, so no request may be rejected."""
        requested = 0
        while not self._callers.world.stopping:
            await self._callers.think(5)
            revision = min(map(_next_revision, self._received.values())) - 1
            if revision > requested:
                requested = revision
                with suppress(*OUTAGES):
                    await self._callers.pick().compact(revision)

    def have_reached(self, revision: int) -> bool:
        return all(_next_revision(changes) > revision for changes in self._received.values())

    async def check(self, revision: int) -> None:
        async def read_history(client: Client) -> Changes:
            return [_summary(change.event) async for change in client.history(KEYS, prefix=True, to_revision=revision)]

        history = await self._callers.persistently(read_history)
        for name, changes in self._received.items():
            for received, expected in zip(changes, history, strict=False):
                if received != expected:
                    self._callers.world.complain(f"the {name} has received {received} instead of {expected}")
                    break


async def _watch(client: Client, changes: Changes) -> None:
    async with client.watch(KEYS, prefix=True, start_revision=_next_revision(changes)) as watch:
        async for response in watch:
            changes += map(_summary, response.events)


async def _follow(client: Client, changes: Changes) -> None:
    async with aclosing(client.follow(KEYS, prefix=True, from_revision=_next_revision(changes))) as stream:
        async for change in stream:
            if not isinstance(change, CaughtUp):
                changes.append(_summary(change.event))


async def _subscribe(client: Client, changes: Changes) -> None:
    async with client.subscribe("reader", KEYS, prefix=True, from_revision=1, retries=1000) as subscription:
        async for change in subscription:
            if _summary(change.event) not in changes:  # a subscription delivers at least once
                changes.append(_summary(change.event))
            if len(changes) % 10:
                await subscription.ack(change)
            else:
                await subscription.failed(change, "rejected", final=True)
