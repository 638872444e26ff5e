"""Clients write keys with a TTL, each key once, and read them through etcd's API before and after they expire."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from typing import Any

from tests.jepsen.workloads.base import HIGHER, Client, Workload

PREFIX = "ttl/"
TTL_SECONDS = (0.5, 4.0)
WRITES = 0.2  # the share of operations that are writes
RECENT = 400  # reads pick from this many of the latest keys; at the default rate, about half of them have expired


class Ttl(Workload):
    def __init__(self) -> None:
        super().__init__()
        self._recent: deque[str] = deque(maxlen=RECENT)

    async def one(self, client: Client, rng: random.Random) -> None:
        if not self._recent or rng.random() < WRITES:
            key = f"{PREFIX}{next(self.values):07}"
            ttl = round(rng.uniform(*TTL_SECONDS), 3)
            await client.record("put-ttl", key, ttl, self._put(client, key, ttl))
            self._recent.append(key)
        else:
            key = rng.choice(self._recent)
            await client.record("read", key, None, self._read(client, key))

    async def _put(self, client: Client, key: str, ttl: float) -> tuple[Any, int, dict[str, Any]]:
        return ttl, (await client.retrying.put(key, key, ttl=ttl)).header.revision, {"wrote": {key: key}}

    async def _read(self, client: Client, key: str) -> tuple[Any, int, dict[str, Any]]:
        answer = await client.range(key)
        return answer.kvs[0].value.decode() if answer.kvs else None, answer.header.revision, {}

    async def final(self, client: Client) -> bool:
        """Return whether all keys have expired."""
        await asyncio.sleep(TTL_SECONDS[1] / 2)
        return not (await client.range(PREFIX, PREFIX[:-1] + HIGHER)).kvs
