"""All clients increment one key with `Client.increment`, which retries with an idempotency key."""

from __future__ import annotations

import random
from typing import Any

from tests.jepsen.workloads.base import Client, Workload

KEY = "increments"


class Increments(Workload):
    async def one(self, client: Client, rng: random.Random) -> None:
        await client.record("increment", KEY, 1, self._increment(client))

    async def _increment(self, client: Client) -> tuple[Any, int, dict[str, Any]]:
        return await client.retrying.increment(KEY), 0, {}

    async def _read(self, client: Client) -> tuple[Any, int, dict[str, Any]]:
        answer = await client.range(KEY)
        return int(answer.kvs[0].value) if answer.kvs else 0, answer.header.revision, {}

    async def final(self, client: Client) -> bool:
        return await client.record("read", KEY, None, self._read(client)) is not None
