"""The leader measures the backlog of each quota under kvstore/topics/ and kvstore/tasks/, and proposes the sizes.

The applier refuses new messages and tasks while the last proposed size is above the limit (state/prefix_quotas.py).
Nothing is charged in advance, so writes to a topic whose consumers keep up are never refused. A burst can exceed the
limit by the amount written before the next measurement.

Unread messages and tasks are measured incrementally, and message ids are scanned. Each of the three has its own loop,
so that a long scan does not delay the others.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Final, final

from kvstore.auth.table import MEMBER
from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_KEYS, TOPIC_KEYS
from kvstore.common.topics import topic_prefix
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_key, event_kv, is_delete
from kvstore.mvcc.quotas import stored_bytes
from kvstore.mvcc.slices import Budget
from kvstore.pb.history_pb2 import Change
from kvstore.pb.quota_pb2 import QuotaCommand
from kvstore.pb.tasks_pb2 import FAILED, Subscription
from kvstore.server.replica import Replica
from kvstore.server.topics.backlog import queued
from kvstore.server.topics.tally import Tally
from kvstore.state.command import Op
from kvstore.state.prefix_quotas import is_backlog_full
from kvstore.state.tasks.consumer_groups import is_subscription, message_offset
from kvstore.state.tasks.groups import GROUPS
from kvstore.state.tasks.index import TASK_BYTES
from kvstore.state.tasks.journals import HEADS, read_head
from kvstore.state.tasks.ledger.assignment import DELIVERIES
from kvstore.state.tasks.reads import ENDS, TASKS, UNSUCCESSFUL, queue_of, read_end
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.topics.gaps import resume_revision, row_after
from kvstore.state.topics.offsets import offset_of
from kvstore.state.topics.quotas import backlogs
from kvstore.state.topics.selection import may_read

REST: Final = 9  # the pause after a measurement, as a multiple of its duration; bounded by REST_SECONDS_*
REST_SECONDS_MIN: Final = 0.01
REST_SECONDS_MAX: Final = 10.0
REPORT_SECONDS: Final = 1.0  # minimum time between proposals, unless a backlog has crossed its limit
_ROWS: Final = 128  # rows that are read at once


@final
class BacklogMeter:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._store = replica.store
        self._report_due, self._scan_due, self._tasks_due = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._reported_at = -REPORT_SECONDS
        self._scanned: dict[bytes, int] = {}  # by prefix: the bytes of its message ids
        self._task_bytes: dict[bytes, int] = {}  # by prefix: the bytes of its tasks
        self._tasks: dict[str, tuple[bytes, int]] = {}  # by task id: the queue's key and the size of each counted task
        self._tally = Tally()
        # The subscription ids when `_tally` was built. A seek changes the id, which forces a rebuild.
        self._tallied_for: list[int] = []
        self._queued: dict[bytes, tuple[bytes, int]] = {}  # by event row: the key and size of a dispatched message

    def applied(self) -> None:
        """Schedule new measurements after a batch has been applied."""
        if (self._store.quotas.prefixes or self._task_bytes) and self._store.feature_level >= schema.LEVEL_TRANSACTIONS:
            self._tasks_due.set()
            self._report_due.set()
            self._scan_due.set()

    async def run_reports(self) -> None:
        await self._repeat(self._report_due, self.report)

    async def run_scans(self) -> None:
        await self._repeat(self._scan_due, self.scan)

    async def run_tasks(self) -> None:
        while True:
            await self._tasks_due.wait()
            self._tasks_due.clear()
            await self.count_tasks()
            await asyncio.sleep(REST_SECONDS_MIN)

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
        for prefix, scanned in sorted((self._scanned | self._task_bytes).items()):
            quota, size = self._store.quotas.prefixes.get(prefix), scanned + unread[prefix]
            if quota is not None and quota.backlog_bytes != size:
                found = command.backlogs.add(prefix=prefix, max_bytes=quota.max_bytes, backlog_bytes=size)
                is_due = is_due or is_backlog_full(found) != is_backlog_full(quota)
        if command.backlogs:
            self._report_due.set()  # report again, in case this proposal is postponed or fails
            if is_due:
                self._reported_at = self._replica.now()
                with suppress(KvError):
                    await self._replica.propose_one(Op.QUOTA, command.SerializeToString(), MEMBER.user, MEMBER.revision)

    async def _unread(self) -> Counter[bytes]:
        """Return the bytes under each prefix that some subscription has not acknowledged."""
        store, prefixes, budget = self._store, self._prefixes(TOPIC_KEYS), self._store.budget()
        offsets: list[tuple[bytes, Subscription]] = []
        for source in list(self._replica.tasks.ledger.sources.values()) if prefixes else ():
            if source.kind != Change.DELETE and any(may_read(source, prefix) for prefix in prefixes):
                offsets.append((self._first_unread(source), source))
            await budget.pause_if_spent()
        ids, end = [source.id for _, source in offsets], schema.event_from(store.current_revision + 1)
        if not offsets or (prefixes, ids) != (self._tally.prefixes, self._tallied_for):
            self._tally, self._tallied_for = Tally(prefixes, min([end, *[row for row, _ in offsets]])), ids
        await self._tally.catch_up(store)
        sizes: Counter[bytes] = Counter()
        firsts: dict[tuple[bytes, bytes], bytes] = {}
        for subject, series in self._tally.series.items():
            rows = [row for row, source in offsets if may_read(source, max(subject))]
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
        """Return the event row of the subscription's first unread message. Dispatched messages count as read."""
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
        """Measure the message ids, and the queues of subscriptions."""
        budget, prefixes = self._store.budget(), sorted(self._prefixes(TOPIC_KEYS))
        found = {prefix: await self._id_bytes(prefix, budget) for prefix in prefixes}
        if self._store.feature_level >= schema.LEVEL_TASK_INDEX:
            found |= await backlogs(self._replica.tasks.ledger, self._prefixes(SUBSCRIPTION_KEYS), budget)
        self._scanned = found
        self._report_due.set()

    async def _id_bytes(self, prefix: bytes, budget: Budget) -> int:
        """Return the size of a topic's message ids, whose keys lie outside the topic's prefix.

        Returns 0 if `prefix` is not exactly one topic's prefix, since any ids under it then count as ordinary keys.
        """
        if topic_prefix(prefix) != prefix:
            return 0
        ids, size = prefix[:-1] + b":ids/", 0
        end = schema.after(ids)
        while rows := self._store.scan_latest(ids, end).rows(_ROWS):
            size += sum([stored_bytes(kv) for _, kv in rows])
            ids = rows[-1][0][1:] + b"\0"
            await budget.pause_if_spent()
        return size

    async def count_tasks(self) -> None:
        """Update the sizes of the changed tasks. After a change of leader or quotas, recount all unfinished tasks."""
        prefixes = self._prefixes(QUEUE_KEYS) if self._replica.leads else frozenset()
        applied, rows, budget = self._replica.tasks.lifecycle.rows, TaskRows(self._store), self._store.budget()
        if (ledger := self._replica.tasks.ledger).totals.is_indexed:  # apply counts the bytes, so only report them
            applied.committed_rows, self._tasks = None, {}
            self._task_bytes = {one: max(ledger.usage.under(one.removeprefix(QUEUE_KEYS)), 0) for one in prefixes}
            self._report_due.set()
            return
        changed, applied.committed_rows = applied.committed_rows, set() if prefixes else None
        if changed is None or prefixes != self._task_bytes.keys():
            changed, self._tasks = None, {}
        sizes = {prefix: 0 if changed is None else self._task_bytes[prefix] for prefix in prefixes}
        for row in _unfinished(rows) if prefixes and changed is None else changed or ():
            if row[:1] in (TASKS, ENDS, UNSUCCESSFUL, HEADS):
                self._recount(rows, row[1:].decode(), sizes)
            await budget.pause_if_spent()
        self._task_bytes = sizes
        self._report_due.set()

    def _recount(self, rows: TaskRows, id_: str, sizes: dict[bytes, int]) -> None:
        """Update `sizes` for one task. Only unfinished and dead-lettered tasks count towards a quota."""
        key, size = self._tasks.pop(id_, (b"", 0))
        for prefix in filter(key.startswith, sizes):
            sizes[prefix] -= size
        key = QUEUE_KEYS + (queue := queue_of(rows, id_) or "").encode()
        if queue and not is_subscription(queue) and (prefixes := list(filter(key.startswith, sizes))):
            end = read_end(rows, id_)
            if end is None or (end.state == FAILED and rows.get(UNSUCCESSFUL + id_.encode()) is not None):
                size = len(rows.peek_large(TASKS + id_.encode())) + TASK_BYTES
                if (head := read_head(rows, id_)) is not None:
                    size += head.record_bytes + head.signal_bytes
                self._tasks[id_] = key, size
                for prefix in prefixes:
                    sizes[prefix] += size


def _unfinished(rows: TaskRows) -> Iterator[bytes]:
    """Yield the row key of each task that may count towards a quota.

    The scans follow the order of a task's lifecycle, so a task that changes state meanwhile is not missed.
    """
    for kind in (GROUPS, DELIVERIES, UNSUCCESSFUL):
        low = kind
        while found := rows.scan(low, schema.after(kind), _ROWS):
            yield from [TASKS + row[1:] for row, _ in found]
            low = found[-1][0] + b"\0"
