"""Measures how much space the store and its queues use, and the backlogs of the prefixes that have a quota.

A *backlog* is the size of the work that is still open: unfinished tasks, or messages that are not acknowledged. A
topic's backlog also includes the ids that it keeps to detect duplicate messages.

The leader measures the backlogs and proposes their sizes, and apply compares the last proposed size with the limit
(state/prefix_quotas.py). Nothing is charged in advance, so a topic whose consumers keep up is never refused, but a
burst can exceed the limit until the next report.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple, final

from kvstore.auth.table import MEMBER
from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_KEYS, TOPIC_KEYS
from kvstore.pb.quota_pb2 import PrefixQuota, QuotaCommand
from kvstore.pb.tasks_pb2 import TaskCommand, TasksIndex
from kvstore.queues.space.retention import Usage
from kvstore.queues.space.task_cuts import QueueUsage
from kvstore.queues.space.tenants import queue_quotas
from kvstore.queues.space.topic_backlogs import TopicBacklogs, id_bytes
from kvstore.queues.space.unindexed_backlogs import UnindexedBacklogs
from kvstore.queues.state.tasks.admission.quotas import backlog_bytes, finished_bytes
from kvstore.queues.state.tasks.commands.indexing import needs_step
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.quotas import backlogs as subscription_backlogs
from kvstore.store.replica import Replica
from kvstore.store.space.quota import Quota
from kvstore.store.state.command import Op
from kvstore.store.state.prefix_quotas import is_backlog_full

REPORT_SECONDS: Final = 1.0  # minimum time between proposals, unless a backlog has crossed its limit


class _Measurement(NamedTuple):
    prefix: bytes
    backlog_bytes: int
    finished_bytes: int = 0  # the size of the finished tasks, under a prefix of queues


@final
class Meter:
    def __init__(self, replica: Replica, tasks: Tasks, store_quota: Quota) -> None:
        self._replica = replica
        self._tasks = tasks
        self._store = replica.store
        self._store_quota = store_quota
        self._topics = TopicBacklogs(replica, tasks)
        self._unindexed = UnindexedBacklogs(replica, tasks)
        self._scanned_bytes: dict[bytes, int] = {}  # by prefix: what `scan` has found
        self._reported_at = -REPORT_SECONDS
        # These wake the background jobs that call `report` and `scan` (jobs.py).
        self.report_due = asyncio.Event()
        self.scan_due = asyncio.Event()

    def applied(self) -> None:
        """Schedule new measurements after a batch has been applied."""
        if self._store.quotas.prefixes:
            self.report_due.set()
            self.scan_due.set()

    # For retention

    def usage(self, queues: Sequence[QueueUsage]) -> Usage:
        """Return the sizes from which retention.py plans its deletions."""
        store = self._store
        ledger = self._tasks.ledger
        prefixes = {prefix for queue in queues for prefix in queue.prefixes}
        current_key_bytes = store.live.keys
        uncompacted_bytes = store.live.total  # the current keys and their old revisions
        return Usage(
            live_bytes=current_key_bytes + store.task_bytes,
            old_bytes=uncompacted_bytes - current_key_bytes,
            receipt_bytes=self._store_quota.receipt_bytes,
            has_alarm=self._store_quota.has_full_store_alarm,
            queues=queues,
            finished_bytes={prefix: ledger.finished.under(prefix.removeprefix(QUEUE_KEYS)) for prefix in prefixes},
        )

    async def queues(self) -> list[QueueUsage]:
        """Return the queues that have tasks to prune."""
        store = self._store
        queues = []
        budget = store.budget()
        for name, size in list(self._tasks.ledger.usage.prunable.items()):
            if size:
                prefixes = [quota.prefix for quota in queue_quotas(store.quotas, name)]
                queues.append(QueueUsage(name, size, prefixes))
            await budget.pause_if_spent()
        return queues

    # For the quotas of prefixes

    async def count_existing(self) -> bool:
        """Propose one step of counting the keys under a new quota, or the tasks of an upgraded cluster.

        Returns False if nothing was left to count. Raises KvError.
        """
        if not self._replica.leads:
            return False
        for prefix, quota in self._store.quotas.prefixes.items():
            if quota.HasField("uncounted"):
                await self._replica.propose_one(Op.QUOTA, QuotaCommand(count=prefix).SerializeToString())
                return True
        has_tasks_to_index = needs_step(self._tasks.ledger.totals, self._store.feature_level)
        if has_tasks_to_index:
            await self._replica.propose_one(Op.TASK, TaskCommand(index=TasksIndex()).SerializeToString())
            return True
        return False

    def _measured_prefixes(self, under: bytes) -> frozenset[bytes]:
        """Return the prefixes of the quotas that begin with `under`. Only the leader measures, so others get none."""
        if not self._replica.leads:
            return frozenset()
        return frozenset([prefix for prefix in self._store.quotas.prefixes if prefix.startswith(under)])

    async def scan(self) -> None:
        """Measure what has to be read whole each time: the ids of messages, and the queues of subscriptions."""
        budget = self._store.budget()
        sizes = {}
        for prefix in sorted(self._measured_prefixes(TOPIC_KEYS)):
            sizes[prefix] = await id_bytes(self._store, prefix, budget)
        prefixes = self._measured_prefixes(SUBSCRIPTION_KEYS)
        sizes |= await subscription_backlogs(self._tasks.ledger, prefixes, budget)
        self._scanned_bytes = sizes
        self.report_due.set()

    async def report(self) -> None:
        """Measure the backlogs, and propose those that have changed. Raises KvError."""
        is_report_time = self._replica.now() >= self._reported_at + REPORT_SECONDS
        measurements = await self._topic_and_subscription_backlogs()
        measurements += await self._queue_backlogs()
        changed = self._changed_backlogs(measurements)
        if not changed or not self._replica.leads:
            return

        self.report_due.set()  # schedule another report, in case this one is postponed
        if is_report_time or any(map(self._has_crossed_limit, changed)):
            self._reported_at = self._replica.now()
            command = QuotaCommand(backlogs=changed)
            await self._replica.propose_one(Op.QUOTA, command.SerializeToString(), MEMBER.user, MEMBER.revision)

    def _changed_backlogs(self, measurements: list[_Measurement]) -> list[PrefixQuota]:
        """Return a report for each measurement that differs from what its quota has stored."""
        reports = []
        for prefix, backlog, finished in measurements:
            quota = self._store.quotas.prefixes.get(prefix)
            if quota is None:  # it has been removed meanwhile
                continue
            if backlog != quota.backlog_bytes or finished != quota.finished_bytes:
                reports.append(
                    PrefixQuota(
                        prefix=prefix, max_bytes=quota.max_bytes, backlog_bytes=backlog, finished_bytes=finished
                    )
                )
        return reports

    def _has_crossed_limit(self, report: PrefixQuota) -> bool:
        return is_backlog_full(report) != is_backlog_full(self._store.quotas.prefixes[report.prefix])

    async def _topic_and_subscription_backlogs(self) -> list[_Measurement]:
        """Return the backlogs that `scan` has found. For a topic, add its unacknowledged messages."""
        topic_prefixes = self._measured_prefixes(TOPIC_KEYS)
        message_bytes = await self._topics.measure(topic_prefixes)
        measurements = []
        for prefix, scanned_bytes in sorted(self._scanned_bytes.items()):
            if prefix.startswith(SUBSCRIPTION_KEYS):
                measurements.append(_Measurement(prefix, scanned_bytes))
            elif prefix in topic_prefixes:  # otherwise the quota has been removed since the scan
                measurements.append(_Measurement(prefix, scanned_bytes + message_bytes[prefix]))
        return measurements

    async def _queue_backlogs(self) -> list[_Measurement]:
        """Return the backlogs of queues. Apply counts them, but until all tasks are indexed they need a scan."""
        ledger = self._tasks.ledger
        queue_prefixes = self._measured_prefixes(QUEUE_KEYS)
        to_scan = frozenset() if ledger.totals.is_indexed else queue_prefixes
        unindexed_bytes = await self._unindexed.measure(to_scan)  # the index may be completed meanwhile
        measurements = []
        for prefix in sorted(queue_prefixes):
            quota = PrefixQuota(prefix=prefix)  # the next two calls need only a quota's prefix
            backlog = unindexed_bytes.get(prefix, 0)
            if ledger.totals.is_indexed:
                backlog = backlog_bytes(ledger, quota, queue_prefixes, self._store.feature_level)
            finished = finished_bytes(ledger, quota)
            measurements.append(_Measurement(prefix, max(backlog, 0), max(finished, 0)))  # reported sizes are unsigned
        return measurements
