"""The leader measures the backlogs of the quotas under kvstore/topics/ and kvstore/tasks/, and proposes them.

Apply refuses new messages and tasks while the proposed backlog is above the limit (state/prefix_quotas.py). Nothing is
charged in advance, so a topic whose consumers keep up is never refused, and a burst can exceed the limit by what is
written until the next measurement.

Unread messages are measured incrementally. Tasks and message ids have to be scanned, which a second loop does so that a
long scan does not delay the first.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, final

from kvstore.auth.table import MEMBER
from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import QUEUE_KEYS, TOPIC_KEYS
from kvstore.common.topics import topic_prefix
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.quotas import stored_bytes
from kvstore.mvcc.slices import Budget
from kvstore.pb.history_pb2 import Change
from kvstore.pb.quota_pb2 import QuotaCommand
from kvstore.pb.tasks_pb2 import FAILED, Subscription
from kvstore.server.queues.backlog import queued
from kvstore.server.queues.tally import Tally
from kvstore.server.replica import Replica
from kvstore.state.command import Op
from kvstore.state.prefix_quotas import is_backlog_full
from kvstore.state.queues.assignment import DELIVERIES
from kvstore.state.queues.gaps import resume_revision, row_after
from kvstore.state.queues.groups import GROUPS
from kvstore.state.queues.lifecycle import TASK_BYTES
from kvstore.state.queues.offsets import offset_of
from kvstore.state.queues.reads import DEAD, TASKS, queue_of, read_end
from kvstore.state.queues.rows import TaskRows
from kvstore.state.queues.selection import is_wanted, pattern_of
from kvstore.state.queues.subscriptions import is_subscription, message_offset

REST: Final = 9  # a measurement is followed by a pause of so many times its length, within these bounds
REST_SECONDS_MIN: Final = 0.01
REST_SECONDS_MAX: Final = 10.0
REPORT_SECONDS: Final = 1.0  # between two proposals, unless a backlog has crossed its limit
_ROWS: Final = 128  # read at once


@final
class BacklogMeter:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._store = replica.store
        self._report_due, self._scan_due = asyncio.Event(), asyncio.Event()
        self._reported_at = -REPORT_SECONDS
        self._scanned: dict[bytes, int] = {}  # by prefix: the bytes of its tasks or message ids
        self._tally = Tally()
        self._tallied_for: list[int] = []  # the ids of the subscriptions, which change with each seek
        self._queued: dict[bytes, tuple[bytes, int]] = {}  # by event row: the key and size of a dispatched message

    def applied(self) -> None:
        """A batch has become visible."""
        if self._store.quotas.prefixes and self._store.feature_level >= schema.LEVEL_TRANSACTIONS:
            self._report_due.set()
            self._scan_due.set()

    async def run_reports(self) -> None:
        await self._repeat(self._report_due, self.report)

    async def run_scans(self) -> None:
        await self._repeat(self._scan_due, self.scan)

    async def _repeat(self, due: asyncio.Event, measure: Callable[[], Awaitable[None]]) -> None:
        while True:
            await due.wait()
            due.clear()
            start = self._replica.now()
            if self._replica.leads:
                await measure()
            else:
                self._scanned = {}
            await asyncio.sleep(min(max(REST * (self._replica.now() - start), REST_SECONDS_MIN), REST_SECONDS_MAX))

    def _prefixes(self, under: bytes) -> frozenset[bytes]:
        return frozenset([prefix for prefix in self._store.quotas.prefixes if prefix.startswith(under)])

    async def report(self) -> None:
        """Measure the unread messages, and propose the backlogs that have changed."""
        unread, command = await self._unread(), QuotaCommand()
        is_due = self._replica.now() >= self._reported_at + REPORT_SECONDS
        for prefix, scanned in sorted(self._scanned.items()):
            quota, size = self._store.quotas.prefixes.get(prefix), scanned + unread[prefix]
            if quota is not None and quota.backlog_bytes != size:
                found = command.backlogs.add(prefix=prefix, max_bytes=quota.max_bytes, backlog_bytes=size)
                is_due = is_due or is_backlog_full(found) != is_backlog_full(quota)
        if command.backlogs:
            self._report_due.set()  # in case the proposal is put off, or fails
            if is_due:
                self._reported_at = self._replica.now()
                with suppress(KvError):
                    await self._replica.propose_one(Op.QUOTA, command.SerializeToString(), MEMBER.user, MEMBER.revision)

    async def _unread(self) -> Counter[bytes]:
        """Return the bytes under each prefix that some subscription has not acknowledged."""
        store, prefixes, budget = self._store, self._prefixes(TOPIC_KEYS), self._store.budget()
        offsets: list[tuple[bytes, Subscription]] = []
        for source in list(self._replica.tasks.ledger.sources.values()) if prefixes else ():
            if any(_reads(source, prefix) for prefix in prefixes):
                offsets.append((self._first_unread(source), source))
            await budget.pause_if_spent()
        ids, end = [source.id for _, source in offsets], schema.event_from(store.current_revision + 1)
        if not offsets or (prefixes, ids) != (self._tally.prefixes, self._tallied_for):
            self._tally, self._tallied_for = Tally(prefixes, min([end, *[row for row, _ in offsets]])), ids
        await self._tally.catch_up(store)
        sizes: Counter[bytes] = Counter()
        firsts: dict[tuple[bytes, bytes], bytes] = {}
        for subject, series in self._tally.series.items():
            rows = [row for row, source in offsets if _reads(source, max(subject))]
            firsts[subject] = min(rows, default=schema.after(schema.EVENT))
            series.drop_before(firsts[subject])
            sizes[subject[0]] += series.size
            await budget.pause_if_spent()
        await self._read_queues([source.name for _, source in offsets], budget)
        for row, (key, size) in self._queued.items():
            for prefix in self._tally.covering(key):
                sizes[prefix] += size if row < firsts.get((prefix, topic_prefix(key)), end) else 0
            await budget.pause_if_spent()
        return sizes

    def _first_unread(self, source: Subscription) -> bytes:
        """Return the event row from which on messages are neither acknowledged nor in the subscription's queue."""
        offset = offset_of(self._store, source)
        head = max(row_after(offset), schema.event_from(resume_revision(source, offset)))
        kept = schema.event_from(self._store.horizon.highest(*range_bounds(source.key, source.range_end)))
        return max(min([head, *[row_after(key.place) for key in source.deferred]]), kept)

    async def _read_queues(self, names: list[str], budget: Budget) -> None:
        known, self._queued = self._queued, {}
        for name in names:
            async for delivery in queued(self._store, name, budget):
                row = schema.event_row(*message_offset(delivery.item) or (0, 0))
                if row in known:
                    self._queued[row] = known[row]
                elif (event := self._store.get(row)) and not is_delete(event):
                    self._queued[row] = event_key(event), stored_bytes(event_kv(event))
                    await budget.pause_if_spent()

    async def scan(self) -> None:
        """Measure the tasks and the message ids."""
        budget, queues = self._store.budget(), tuple(self._prefixes(QUEUE_KEYS))
        found = {prefix: await self._id_bytes(prefix, budget) for prefix in sorted(self._prefixes(TOPIC_KEYS))}
        tasks = await self._task_bytes(queues, budget) if queues else {}
        for prefix in queues:
            found[prefix] = sum([size for key, size in tasks.items() if key.startswith(prefix)])
            await budget.pause_if_spent()
        self._scanned = found
        self._report_due.set()

    async def _id_bytes(self, prefix: bytes, budget: Budget) -> int:
        """The ids of a topic lie beside its prefix. A shorter prefix covers them as it does other keys."""
        if topic_prefix(prefix) != prefix:
            return 0
        ids, size = prefix[:-1] + b":ids/", 0
        end = schema.after(ids)
        while rows := self._store.scan_latest(ids, end).rows(_ROWS):
            size += sum([stored_bytes(kv) for _, kv in rows])
            ids = rows[-1][0][1:] + b"\0"
            await budget.pause_if_spent()
        return size

    async def _task_bytes(self, prefixes: tuple[bytes, ...], budget: Budget) -> dict[bytes, int]:
        """Return the size of the unfinished and dead-lettered tasks, by the key of their queue."""
        rows, sizes = TaskRows(self._store), Counter[bytes]()
        for kind in (DEAD, DELIVERIES, GROUPS):  # against the order in which tasks move, so that none counts twice
            low = kind
            while found := rows.scan(low, schema.after(kind), _ROWS):
                for id_ in [row[1:].decode() for row, _ in found]:
                    key = QUEUE_KEYS + (queue := queue_of(rows, id_) or "").encode()
                    if queue and key.startswith(prefixes) and not is_subscription(queue):
                        end = read_end(rows, id_)
                        if end is None or (kind == DEAD and end.state == FAILED):
                            sizes[key] += len(rows.peek_large(TASKS + id_.encode())) + TASK_BYTES
                    await budget.pause_if_spent()
                low = found[-1][0] + b"\0"
        return sizes


def _reads(source: Subscription, prefix: bytes) -> bool:
    """Whether a subscription may want messages under a prefix."""
    low, high = range_bounds(source.key, source.range_end)
    if source.kind == Change.DELETE or schema.after(prefix) <= low or (high is not None and high <= prefix):
        return False
    return not topic_prefix(prefix) or is_wanted(pattern_of(source), prefix)
