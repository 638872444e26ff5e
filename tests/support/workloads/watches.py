"""Watches, `follow` and queries of the history must show exactly what one writer has committed.

The writer learns the revision of each of its transactions, so its record does not depend on the history.
"""

import asyncio
import math
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from kvstore.client import CaughtUp, Client, Event, txn
from kvstore.client.errors import Compacted, RevisionError
from tests.support.workloads.base import OUTAGES, Workload, persistently, unless_at_a_learner

ALL: Final = b"watches/keys/"
BUSY: Final = [ALL + name for name in (b"a1", b"a2", b"a3", b"b1", b"b2")]
QUIET: Final = ALL + b"quiet"
PREFIXES: Final = (ALL, ALL, ALL + b"a", BUSY[-1], QUIET)
COUNTER: Final = "watches/transactions"


class Write(NamedTuple):
    revision: int
    key: bytes
    value: bytes | None  # None for a delete

    @classmethod
    def of(cls, event: Event) -> Write:
        return cls(event.kv.mod_revision, event.kv.key, event.kv.value if event.type == "PUT" else None)


@dataclass
class Stream:
    prefix: bytes
    only: Any
    start: float
    is_open: bool = True
    complete_until: int = 0  # the stream has claimed that it has delivered everything up to this revision
    compacted_at: int = 0  # the stream has claimed that this compaction has removed one of its events
    received: list[Write] = field(default_factory=list, repr=False)


class Watches(Workload):
    name = "watches"
    marks = ("watch_compacted", "watch_progress", "history_refused")

    async def set_up(self) -> None:
        self._writers = [self.client(), self.client()]
        endpoints = self.testbed.client_settings(self.name)["endpoints"]
        self._pinned = [self.client(endpoints=[endpoint], timeout=0.3) for endpoint in endpoints]  # these may lag
        self._revisions: list[int] = []  # of the writer's transactions
        self._writes: list[Write] = []
        self._streams: list[Stream] = []
        self._from_now: list[Stream] = []  # these must receive the next transaction
        self._is_over = asyncio.Event()
        self._may_prune = bool(self.testbed.faults & {"pruning", "full_store"})
        await self._commit(BUSY, delete_share=0)

    async def run(self) -> None:
        self._readers = [self.testbed.start(f"reader{number}", self._read) for number in range(2)]
        pause = self.rng.choice([0.4, 0.8, 3])
        while not self.testbed.is_stopping:
            keys = [QUIET] if self.rng.chance(0.02) else self.rng.sample(BUSY, self.rng.between(1, 4))
            await self._commit(keys, delete_share=0.25)
            await asyncio.gather(self.think(pause), self._query_last_transaction())

    async def _query_last_transaction(self) -> None:
        span = self._revisions[-2:]
        query = self.rng.choice(self._pinned).history(ALL, prefix=True, from_revision=span[0], to_revision=span[-1])
        with suppress(*OUTAGES, RevisionError, TimeoutError), unless_at_a_learner():
            async with asyncio.timeout(0.3):
                received = [Write.of(change.event) async for change in query]
            self._compare(("history", span), received, self._select(ALL, None, span[0]))

    async def _commit(self, keys: list[bytes], delete_share: float) -> None:
        number = len(self._revisions)
        values = {key: None if self.rng.chance(delete_share) else b"%d" % number for key in keys}
        writes = [txn.put(key, value) if value else txn.delete(key) for key, value in values.items()]
        request = [txn.version(COUNTER).equals(number)], [*writes, txn.put(COUNTER)], [txn.get(COUNTER)]
        started, self._from_now = self._from_now, []
        result = await persistently(lambda: self.rng.choice(self._writers).txn(*request, timeout=2))
        revision = result.header.revision if result.succeeded else result.responses[0].kvs[0].mod_revision
        before = self._state(ALL, revision)
        self._writes += [Write(revision, key, value) for key, value in values.items() if value or key in before]
        self._revisions.append(revision)
        for stream in started:
            stream.start = min(stream.start, revision)

    def _select(self, prefix: bytes, only: str | None, first: float, last: float = math.inf) -> list[Write]:
        writes = [write for write in self._writes if first <= write.revision <= last and write.key.startswith(prefix)]
        return [write for write in writes if only in (None, "PUT" if write.value else "DELETE")]

    def _state(self, prefix: bytes, revision: int) -> dict[bytes, bytes]:
        newest = {write.key: write.value for write in self._select(prefix, None, 0, revision)}
        return {key: value for key, value in sorted(newest.items()) if value}

    def _compare(self, reader: object, received: list[Any], expected: list[Any]) -> None:
        for actual, wanted in zip_longest(received, expected):
            assert actual == wanted, f"{reader} has delivered {actual} instead of {wanted}"

    async def _read(self) -> None:
        async with self.client() as client, asyncio.TaskGroup() as group:
            kinds = [self._watch, *self.rng.sample([self._watch, self._follow, self._query] * 2, 4)]
            tasks = [group.create_task(self._repeat(client, read)) for read in kinds]
            await self._is_over.wait()
            for task in tasks:
                task.cancel()

    async def _repeat(self, client: Client, read: Any) -> None:
        lifetime = self.rng.choice([None, None, 1, 4])
        while not self.testbed.is_stopping:
            start = self.rng.choice(self._revisions[-self.rng.choice([1, 5, 100]) :]) + self.rng.below(2)
            stream = Stream(self.rng.choice(PREFIXES), self.rng.choice([None, None, None, "PUT", "DELETE"]), start)
            self._streams.append(stream)
            try:
                with suppress(*OUTAGES, TimeoutError):
                    async with asyncio.timeout(lifetime):
                        await read(client, stream)
            except RevisionError as error:
                self.expect(
                    self._may_prune and "gone back" not in error.message,
                    f"a query of the history has failed without a cause\n{stream}: {error!r}",
                )
                self.mark("history_refused")
            stream.is_open = False
            await self.think(3)

    def _receive(self, stream: Stream, event: Event) -> None:
        self.expect(
            event.kv.mod_revision > stream.complete_until,
            f"a stream has delivered an event late or again\n{stream}: {event}",
        )
        stream.received.append(Write.of(event))

    async def _watch(self, client: Client, stream: Stream) -> None:
        start = self.rng.choice([0, stream.start])
        stream.start = start or math.inf
        options = {"prefix": stream.prefix != QUIET, "only": stream.only, "progress_notify": self.rng.chance(0.5)}
        async with client.watch(stream.prefix, start_revision=start, **options) as watch:
            self._from_now.append(stream)
            try:
                async for response in watch:
                    for event in response.events:
                        self._receive(stream, event)
                        stream.start = start or min(stream.start, event.kv.mod_revision)
                    if response.is_progress:
                        self.mark("watch_progress")
                    revision = response.header.revision if response.is_progress else stream.received[-1].revision
                    stream.complete_until = max(stream.complete_until, revision)
                self.expect(False, f"a stream has closed without a cause\n{stream}")
            except Compacted as error:
                self.mark("watch_compacted")
                stream.start = start or min(stream.start, watch.next_revision)  # "now" is earlier at a lagging member
                may_have_begun_late = 0 < start < error.compact_revision and not stream.complete_until
                if not (self._may_prune or may_have_begun_late):
                    stream.compacted_at = error.compact_revision
            except OUTAGES as error:
                self.expect(False, f"a watch has not resumed after an outage\n{stream}: {error!r}")

    async def _follow(self, client: Client, stream: Stream) -> None:
        acknowledged = self._revisions[-1]
        items = client.follow(stream.prefix, prefix=True, from_revision=stream.start, only=stream.only)
        async with aclosing(items):
            async for item in items:
                if isinstance(item, CaughtUp):
                    self.expect(
                        item.revision >= acknowledged and not stream.complete_until,
                        f"a stream has begun with a stale or a second state\n{stream}: {item}",
                    )
                    stream.complete_until = item.revision
                else:
                    self._receive(stream, item.event)
        self.expect(False, f"a stream has closed without a cause\n{stream}")

    async def _query(self, client: Client, stream: Stream) -> None:
        prefix = stream.prefix
        first, last = sorted([max(stream.start - 1, 2), self.rng.choice(self._revisions[-3:])])  # 1 means "the oldest"
        span = {"prefix": True, "from_revision": first, "to_revision": last}
        options = {"only": stream.only, "backwards": self.rng.chance(0.5), "limit": self.rng.choice([0, 0, 7, 50])}
        changes = page = [change async for change in client.history(prefix, **span, **options)]
        while page and len(page) == options["limit"]:
            page = [change async for change in client.history(prefix, after=page[-1], **span, **options)]
            changes += page
        received = [Write.of(change.event) for change in (reversed(changes) if options["backwards"] else changes)]
        self._compare(("history", prefix, span, options), received, self._select(prefix, stream.only, first, last))

        state = [(kv.key, kv.value) async for kv in await client.state_at(prefix, prefix=True, revision=first)]
        before = self._state(prefix, first)
        self._compare(("state_at", prefix, first), state, list(before.items()))
        after = self._state(prefix, last)
        diff = [(item.key, item.after and item.after.value) async for item in await client.diff(prefix, **span)]
        changed = [(key, after.get(key)) for key in sorted(before | after) if before.get(key) != after.get(key)]
        self._compare(("diff", prefix, span), diff, changed)

    async def check(self) -> None:
        await self._commit([*BUSY, QUIET], delete_share=0)
        await self._commit([*BUSY, QUIET], delete_share=1)
        await self.until_none(self._check_streams)
        self._is_over.set()
        await asyncio.gather(*self._readers)

    async def _check_streams(self) -> list[Stream]:
        """Return the streams that have more to deliver."""
        behind = []
        for stream in self._streams:
            expected = self._select(stream.prefix, stream.only, stream.start)
            self._compare(stream, stream.received, expected[: len(stream.received)])
            due = min([write.revision for write in expected[len(stream.received) :]], default=math.inf)
            self.expect(due > stream.complete_until, f"a stream has skipped revision {due}\n{stream}")
            self.expect(
                not 0 < stream.compacted_at < due, f"a watch has failed as compacted, but has missed nothing\n{stream}"
            )
            if stream.is_open and due < math.inf:
                behind.append(stream)
        return behind
