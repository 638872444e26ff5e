"""Contended transactions are atomic, and every kind of read sees one recent revision.

Each transaction adds one to two counters, and puts a receipt whose key lies between theirs. So at any revision, both
counters equal the number of receipts. A rate limit and an event stream are further counters.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final, final

from kvstore.client import Client, KeyValue, txn
from kvstore.client.errors import Compacted, OutOfBounds
from kvstore.client.topics import VersionConflict
from kvstore.tasks import App, NotCommitted
from tests.support.workloads.base import OUTAGES, Workload, persistently, unless_at_a_learner

_TABLE: Final = b"counters/table/"
_FIRST: Final = _TABLE + b"a"
_LAST: Final = _TABLE + b"z"
_END: Final = _LAST + b"\0"
_TOLERANCE: Final = 0.01  # in seconds; the cluster's time is rounded


@final
class Counters(Workload):
    name = "counters"
    marks = ("counter_conflict", "counter_read_stale", "counter_expired")

    async def set_up(self) -> None:
        self._apps = [self.app() for _ in range(3)]
        # These clients stay with their member when it lags.
        endpoints = self.testbed.client_settings(self.name)["endpoints"]
        self._clients = [self.client(endpoints=[endpoint], timeout=1) for endpoint in endpoints]
        self._clients += [app.client for app in self._apps]
        self._root = self.client("root")
        self._numbers = count()
        self._padding = b"x" * self.rng.choice([0, 1000])
        self._known_since: dict[bytes, float] = {}  # when a response has first shown each receipt to be committed
        self._refused: set[bytes] = set()

    async def run(self) -> None:
        self._writes = self.rng.sample([self._increment, self._swap, self._collect], 2)
        self._reads = self.rng.sample([self._get, self._get_in_txn, self._stream, self._stream, self._page], 2)
        steps = [self._race, self._race, self._read, self._read_stale, self._compare]
        steps.append(self.rng.choice([self._limit_rate, self._append]) if self.testbed.has_true_time else self._append)
        await asyncio.gather(*map(self._repeat, steps))

    async def check(self) -> None:
        began = self.testbed.now()
        self._check_table(await persistently(lambda: self._get(self._root)), began, "the last read")

    async def _repeat(self, step: Callable[[Client], Awaitable[None]]) -> None:
        while not self.testbed.is_stopping:
            with suppress(*OUTAGES), unless_at_a_learner():
                await step(self.rng.choice(self._clients))
            await self.think(2)

    # Writes. Each way to write returns whether it has committed.

    async def _race(self, reader: Client) -> None:
        await asyncio.gather(*map(self._write, self.rng.sample(self._apps, self.rng.between(1, 2))))
        await self.rng.choice([self._read, self._read, self._read_stale, self._compare])(reader)

    async def _write(self, app: App) -> None:
        receipt = b"%breceipt-%d" % (_TABLE, next(self._numbers))
        try:
            if await self.rng.choice(self._writes)(app, receipt):
                self._known_since.setdefault(receipt, self.testbed.now())
                return
            self.mark("counter_conflict")
        except (*OUTAGES, OutOfBounds) as error:
            if error.outcome_unknown:
                return
        self._refused.add(receipt)

    async def _increment(self, app: App, receipt: bytes) -> bool:
        bounds: dict[str, Any] = self.rng.choice([{"maximum": 0}, {"minimum": 10**9}]) if self.rng.chance(0.2) else {}
        writes = [txn.increment(_FIRST), txn.put(receipt, self._padding), txn.increment(_LAST, **bounds)]
        result = await app.client.txn(then=writes)
        self.expect(not bounds, f"an increment has passed {bounds}")
        return result.succeeded

    async def _swap(self, app: App, receipt: bytes) -> bool:
        old = await app.client.get(_FIRST)
        is_unchanged = txn.mod_revision(_FIRST).less(old.header.revision + 1)
        new = str(int(old.value or 0) + 1)
        writes = [txn.put(_FIRST, new), txn.put(receipt, self._padding), txn.put(_LAST, new)]
        return (await app.client.txn([is_unchanged], writes)).succeeded

    async def _collect(self, app: App, receipt: bytes) -> bool:
        try:
            async with app.transaction() as change:
                change.put(_FIRST, str(int(await change.aget(_FIRST) or 0) + 1))
                change.put(receipt, self._padding)
                change.increment(_LAST, 3)
                change.increment(_LAST, -2)
        except NotCommitted:
            return False
        self.expect(change.succeeded, "a transaction has failed silently")
        return True

    # Reads

    async def _read(self, client: Client) -> None:
        began = self.testbed.now()
        read = self.rng.choice(self._reads)
        with suppress(Compacted):
            self._check_table(await read(client), began, read.__name__)

    async def _read_stale(self, client: Client) -> None:
        seconds = self.rng.choice([0.05, 0.3, 1])
        oldest = self.testbed.now() - seconds * (1.5 if "drift" in self.testbed.faults else 1)
        known = len(self._known_since)
        kvs = (await client.get(_TABLE, prefix=True, max_staleness=seconds)).kvs
        self._check_table(kvs, oldest, f"a read with max_staleness={seconds}")
        if len(kvs[1:-1]) < known:
            self.mark("counter_read_stale")

    async def _compare(self, client: Client) -> None:
        known = len(self._known_since)
        result = await client.txn([txn.version(_LAST).less(known)])
        self.expect(not result.succeeded, f"a comparison has seen fewer than {known} writes")

    async def _get(self, client: Client) -> Sequence[KeyValue]:
        return (await client.get(_TABLE, prefix=True)).kvs

    async def _get_in_txn(self, client: Client) -> Sequence[KeyValue]:
        reads = [txn.get(_FIRST, _LAST, serializable=self.rng.chance(0.5)), txn.get(_LAST)]
        result: Any = await client.txn(then=[*reads, txn.ttl(_LAST)] if self.rng.chance(0.5) else reads)
        return [*result.responses[0].kvs, *result.responses[1].kvs]

    async def _stream(self, client: Client) -> Sequence[KeyValue]:
        stream = client.get_stream(_TABLE, prefix=True) if self.rng.chance(0.5) else client.get_stream(_FIRST, _END)
        return [kv async for kv in stream]

    async def _page(self, client: Client) -> Sequence[KeyValue]:
        page = await client.get(_FIRST, _END, limit=self.rng.between(1, 20))
        if not page.more:
            return page.kvs
        await self.think(1)
        other = self.rng.choice(self._clients)
        start = page.kvs[-1].key + b"\0"
        if self.rng.chance(0.5):
            return [*page.kvs, *(await other.get(start, _END, revision=page.header.revision)).kvs]
        rest = other.get_stream(start, _END, revision=page.header.revision, limit=page.count - len(page.kvs))
        return [*page.kvs, *[kv async for kv in rest]]

    def _check_table(self, kvs: Sequence[KeyValue], oldest: float, read: str) -> None:
        """Check that the keys are those of one revision, which has all writes that were known by the time `oldest`."""
        receipts = {kv.key: None for kv in kvs[1:-1]}
        counters = [kv.value[:20] for kv in kvs if kv.key in (_FIRST, _LAST)]
        is_whole = counters == [b"%d" % len(receipts)] * 2 and len(kvs) == len(receipts) + 2
        self.expect(
            is_whole or not kvs,
            f"{read} has seen a part of a transaction\n{len(kvs)} keys, {len(receipts)} receipts, counters {counters}",
        )
        missing = [key for key, since in self._known_since.items() if since <= oldest and key not in receipts]
        self.expect(not missing, f"{read} lacks acknowledged writes\n{missing}")
        refused = sorted(self._refused.intersection(receipts))
        self.expect(not refused, f"{read} has seen refused writes\n{refused}")
        for key in receipts:
            self._known_since.setdefault(key, self.testbed.now())

    # Other counters

    async def _limit_rate(self, reader: Client) -> None:
        """Use up a rate limit, which must last for its TTL and no longer."""
        now = self.testbed.now
        key = f"counters/limits/{next(self._numbers)}/"
        ttl = self.rng.choice([0.3, 1.5])
        earliest = now() + ttl - _TOLERANCE
        await self._root.increment(key, maximum=1, ttl=ttl)
        latest = now() + ttl + _TOLERANCE
        await asyncio.sleep(self.rng.choice([ttl * 0.8, ttl + 0.05, ttl + 1.05]))

        began = now()
        is_listed = bool([kv async for kv in reader.get_stream(key)])
        self.expect(
            began < latest + 1 if is_listed else now() > earliest,
            f"a list has not obeyed the TTL of {key}\nTTL {ttl}, listed: {is_listed}",
        )
        try:
            await reader.increment(key, maximum=1, ttl=ttl)
        except OutOfBounds:
            self.expect(began < latest, f"{key} has outlived its TTL of {ttl} s")
        else:
            self.expect(now() > earliest, f"{key} has expired before its TTL of {ttl} s")
            self.mark("counter_expired")

    async def _append(self, reader: Client) -> None:
        """Append events at the same time. Each must be stored once, under the number that its call returns."""
        stream = f"counters/streams/{next(self._numbers)}"
        expected = self.rng.choice([None, 0])

        async def append(event: bytes) -> None:
            with suppress(*OUTAGES):
                numbers = []
                with suppress(VersionConflict):
                    numbers.append(await self._root.append(stream, event, expected=expected))
                kvs = (await reader.get(f"{stream}/", prefix=True)).kvs
                stored = [number for number, kv in enumerate(kvs, 1) if kv.value == event]
                self.expect(
                    stored == numbers,
                    f"an append to {stream} was not stored as acknowledged\n{event!r} at {stored}, not {numbers}",
                )
                self.expect(
                    expected is None or len(kvs) == 1,
                    f"{len(kvs)} appends to {stream} have succeeded with the same version",
                )

        await asyncio.gather(append(b"a"), append(b"b"))
