"""Publishers outrun subscriptions that seldom read, while the history is pruned. No unread message may vanish.

The limit of unread messages is small, so the publishers are refused. A dead letter must keep its message throughout.
"""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

from kvstore.client import Client, Message
from kvstore.client.errors import Compacted, MessagesPruned, NoSpace, PreconditionFailed, SessionExpired
from kvstore.common import levels
from tests.support.workloads.base import OUTAGES, Workload, persistently

TOPIC: Final = "unread.eu.orders"
OTHER_TOPIC: Final = "unread.eu.clicks"  # lies in the range of the pattern, and has no subscription
GROUP: Final = "unread.group"
ORDERED: Final = "unread.ordered"
POISON: Final = b"poison"
SIZE: Final = 20_000
LIMIT: Final = 10 * SIZE  # far more than other workloads leave unread


class Unread(Workload):
    name = "unread"
    requires = frozenset({"pruning", "compaction"})
    excludes = frozenset({"full_store", "slow_link"})
    marks = ("publisher_refused",)

    async def set_up(self) -> None:
        self._client = self.client()
        self._root = self.client("root")
        self._numbers = count()
        self._published: set[bytes] = set()
        self._delivered: dict[str, set[bytes]] = {GROUP: set(), ORDERED: set()}
        await self.until_none(self._is_below_level)
        await persistently(lambda: self._root.set_unread_retention(LIMIT))
        for name in self._delivered:
            topic = self.rng.choice([TOPIC, "unread.*.orders"])
            create = partial(self._client.set_subscription, name, topic=topic, ordered=name == ORDERED, retries=1000)
            await persistently(create)
        await persistently(lambda: self._client.publish(TOPIC, POISON, id="poison"))

    async def _is_below_level(self) -> bool:
        with suppress(PreconditionFailed):
            return await self._root.raise_feature_level() < levels.NO_EVICTION
        return True

    async def run(self) -> None:
        readers = [self.testbed.start(name, partial(self._read_seldom, name)) for name in self._delivered]
        await asyncio.gather(self.testbed.start("publisher", self._produce), *readers)

    async def _produce(self) -> None:
        async with self.client() as client, self.client("root") as root:
            while not self.testbed.is_stopping:
                with suppress(*OUTAGES):
                    await client.publish(OTHER_TOPIC, bytes(SIZE))
                    await client.put("unread/other", bytes(SIZE))
                    await self._publish(client)
                    await self._compact(root)
                await self.think(1)

    async def _publish(self, client: Client) -> bool:
        """Publish a message, and return whether it was accepted."""
        value = b"%d" % next(self._numbers)
        try:
            await client.publish(TOPIC, value.ljust(SIZE), key=self.rng.choice(["", "a", "b"]))
        except NoSpace:
            self.mark("publisher_refused")
            return False
        self._published.add(value)
        return True

    async def _compact(self, root: Client) -> None:
        if "compaction" not in self.testbed.faults:
            return
        with suppress(Compacted):
            await root.compact((await root.put("unread/other", "")).header.revision)

    async def _read_seldom(self, name: str) -> None:
        async with self.client() as client:
            while not self.testbed.is_stopping:
                await self.think(20)
                await self._read(client, name, self.rng.between(1, 4))

    async def _read(self, client: Client, name: str, messages_max: int) -> None:
        subscribe = client.consume if name == GROUP else client.subscribe
        with suppress(*OUTAGES, SessionExpired, TimeoutError):
            async with subscribe(name, ttl=3, on_gap=self._note_gap) as consumer:
                items = aiter(consumer)
                for _ in range(messages_max):
                    async with asyncio.timeout(3):
                        item = await anext(items)
                    await self._handle(name, consumer, item)

    async def _handle(self, name: str, consumer: Any, item: Any) -> None:
        value = (item if isinstance(item, Message) else Message.of(item)).value.strip()
        self._delivered[name].add(value)
        await (consumer.failed(item, "poison", final=True) if value == POISON else consumer.done(item))

    def _note_gap(self, gap: MessagesPruned) -> None:
        self.expect(False, f"unread messages were pruned\n{gap.message}")

    async def check(self) -> None:
        if "pruning" in self.testbed.faults:
            await self._check_refusal()
        for name in self._delivered:
            await self.until_none(partial(self._read_missing, name))
        await self.until_none(self._is_refused)
        for name in self._delivered:
            await self.until_none(partial(self._lacks_dead_letter, name))

    async def _check_refusal(self) -> None:
        """Nobody reads now, so only a refusal keeps the history from growing."""
        for _ in range(2 * LIMIT // SIZE):
            await persistently(lambda: self._publish(self._client))
        await persistently(lambda: self._compact(self._root))

        async def is_admitted() -> bool:
            return not await self._is_refused()

        await self.until_none(is_admitted)

    async def _is_refused(self) -> bool:
        await self._compact(self._root)
        return not await self._publish(self._client)

    async def _read_missing(self, name: str) -> set[bytes]:
        await self._read(self._client, name, 1000)
        return self._published - self._delivered[name]

    async def _lacks_dead_letter(self, name: str) -> bool:
        await self._read(self._client, name, 1000)
        values = [letter.message and letter.message.value async for letter in self._client.dead_letters(name)]
        self.expect(set(values) <= {POISON}, f"a dead letter of {name} has lost its message\n{values}")
        return not values
