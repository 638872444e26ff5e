"""The load under which members are upgraded."""

import asyncio
import time

from kvstore.client import Client, errors
from tests.support.waiting import until
from tests.support.writer import gap


class Load:
    """Writes keys one at a time, and watches them."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.written: dict[bytes, bytes] = {}
        self.answered: list[float] = []
        self.unknown: list[str] = []  # errors of writes that may have been applied
        self.seen: list[tuple[bytes, int]] = []

    async def write(self) -> None:
        while True:
            number = len(self.written) + len(self.unknown)
            key = b"load/%06d" % number
            value = b"%d" % number
            try:
                await self._client.put(key, value)
            except errors.Unavailable as error:
                self.unknown.append(str(error))
            else:
                self.written[key] = value
                self.answered.append(time.monotonic())
            await asyncio.sleep(0.005)

    async def follow(self) -> None:
        async with self._client.watch("load/", prefix=True, start_revision=1) as watch:
            async for event in watch.events():
                self.seen.append((event.kv.key, event.kv.mod_revision))

    async def more(self, count: int) -> None:
        """Wait until `count` more keys have been written."""
        wanted = len(self.written) + count
        async with asyncio.timeout(60):
            while len(self.written) < wanted:
                await asyncio.sleep(0.01)

    async def check(self) -> None:
        """Print what has become of the writes. Call this when `write` has stopped, while `follow` still runs."""
        stored = (await self._client.get("load/", prefix=True)).kvs
        lost = self.written.items() - {(kv.key, kv.value) for kv in stored}
        print(f"writes: {len(self.written):,} acknowledged, {len(self.unknown)} failed, {len(lost)} lost")
        print(f"the longest gap between two was {gap(self.answered) * 1000:.0f} ms", *self.unknown, sep="\n")
        assert not lost
        await until(lambda: len(self.seen) >= len(stored), timeout=60)
        assert self.seen[: len(stored)] == [(kv.key, kv.mod_revision) for kv in stored]
