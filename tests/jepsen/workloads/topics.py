"""Clients publish messages to a consumer group and an ordered subscription, whose consumers repeatedly leave or vanish.

Acknowledging a message writes a key for that message. The key's version counts how often that write committed, and its
revision says when. The store is compacted every second and keeps no compacted history, so only the subscriptions keep
unread messages from being pruned.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from kvstore.client import Client as OurClient
from kvstore.client import Message, txn
from kvstore.client.errors import ClientError, MessagesPruned
from kvstore.common.reserved import TOPIC_KEYS
from tests.jepsen.record import Writer
from tests.jepsen.workloads.base import KEYS, Client, Workload
from tests.jepsen.workloads.tasks import AHEAD_MAX, LIFE_SECONDS, LOOK_SECONDS, TTL_SECONDS
from tests.support.consistency.history import CALL_SECONDS, Endpoint

TOPIC = "numbers"
PREFIX = "~read/"  # outside the key range that check_revisions compares with the calls
KINDS = ("shared", "ordered")
COMPACT_SECONDS = 1.0


class Topics(Workload):
    def __init__(self) -> None:
        super().__init__()
        self._is_over = False
        self._published = 0
        self._seen: dict[str, set[bytes]] = {kind: set() for kind in KINDS}

    async def one(self, client: Client, rng: random.Random) -> None:
        if rng.random() < 0.1:
            await client.record("holders", "", None, self._holders(client.ours))
        elif self._published - min(map(len, self._seen.values())) < AHEAD_MAX:
            number = str(next(self.values))
            key = str(rng.randrange(KEYS))
            done = await client.record("publish", number, key, self._publish(client.ours, number, key))
            self._published += done is not None
        else:
            await client.fill()

    async def _publish(self, client: OurClient, number: str, key: str) -> tuple[Any, int, dict[str, Any]]:
        await client.publish(TOPIC, number, key=key, id=number)
        return key, 0, {}

    async def _holders(self, client: OurClient) -> tuple[Any, int, dict[str, Any]]:
        """Read the keys of the messages that are currently assigned to consumers."""
        running, _ = await client.tasks.find("kvstore/subscription/shared", "running")
        return [one.payload.decode() for one in running], 0, {}

    # Consumers

    def others(self, endpoints: Sequence[Endpoint], writer: Writer, seed: int) -> list[Coroutine[Any, Any, None]]:
        targets = [one.target for one in endpoints]
        readers = [self._share] * 3 + [self._follow] * 2
        works = [self._employ(read, targets, random.Random(f"{seed}/topics/{at}")) for at, read in enumerate(readers)]
        return [*works, self._compact(targets)]

    async def _compact(self, targets: list[str]) -> None:
        async with OurClient(targets, timeout=CALL_SECONDS, retry_writes=False) as client:
            while not self._is_over:
                with suppress(ClientError):
                    await client.compact((await client.get(PREFIX)).header.revision)
                await asyncio.sleep(COMPACT_SECONDS)

    async def _employ(
        self, read: Callable[[OurClient], Coroutine[Any, Any, None]], targets: list[str], rng: random.Random
    ) -> None:
        """Run one consumer after another. Some close cleanly, and the others lose their connections."""
        while not self._is_over:
            async with OurClient(rng.sample(targets, len(targets)), timeout=CALL_SECONDS, retry_writes=False) as client:
                reading = asyncio.create_task(read(client))
                if (await asyncio.wait([reading], timeout=rng.uniform(*LIFE_SECONDS)))[0]:
                    assert isinstance(reading.exception(), ClientError), reading
                    assert not isinstance(reading.exception(), MessagesPruned), reading
                    await asyncio.sleep(LOOK_SECONDS)
                elif rng.random() < 0.5:
                    await client.close()
                reading.cancel()
                await asyncio.gather(reading, return_exceptions=True)

    async def _share(self, client: OurClient) -> None:
        async with client.consume("shared", ttl=TTL_SECONDS) as messages:
            async for message in messages:
                await messages.done(message, [self._effect("shared", message)])

    async def _follow(self, client: OurClient) -> None:
        async with client.subscribe("ordered", topic=TOPIC, ttl=TTL_SECONDS) as changes:
            async for change in changes:
                await changes.done(change, [self._effect("ordered", Message.of(change))])

    def _effect(self, kind: str, message: Message) -> txn.AnyRequest:
        self._seen[kind].add(message.value)
        key = f"{PREFIX}{kind}/{message.value.decode()}"
        revision = message.change.revision
        return txn.increment(key, revision, ttl=10**6) if revision % 2 else txn.put(key, str(revision))

    async def final(self, client: Client) -> bool:
        """Wait until both subscriptions have acknowledged every message, then record the committed writes."""
        ours = client.ours
        count = sum(kv.version for kv in (await ours.get(TOPIC_KEYS + f"{TOPIC}/".encode(), prefix=True)).kvs)
        while (await ours.get(PREFIX, prefix=True, count_only=True)).count < len(KINDS) * count:
            await asyncio.sleep(LOOK_SECONDS)
        self._is_over = True
        return await client.record("effects", "", None, self._effects(ours)) is not None

    async def _effects(self, client: OurClient) -> tuple[Any, int, dict[str, Any]]:
        """Read each subscription's writes in commit order, as [message number, message revision, times written]."""
        answer = await client.get(PREFIX, prefix=True, sort_by="create")
        found: dict[str, list[Any]] = {kind: [] for kind in KINDS}
        for kv in answer.kvs:
            _, kind, number = kv.key.decode().split("/")
            found[kind].append([number, int(kv.value), kv.version])
        return found, answer.header.revision, {}
