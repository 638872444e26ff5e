"""The meter: how much space the store, its queues and the backlogs of its quotas use.

Apply counts keys and tasks exactly. The backlogs of topics and subscriptions are measured by the leader, which proposes
their sizes, and apply compares the last proposed size with the limit (state/prefix_quotas.py). Nothing is charged in
advance, so a topic whose consumers keep up is never refused, but a burst can exceed the limit until the next report.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, final

from kvstore.auth.table import MEMBER
from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_KEYS, TOPIC_KEYS
from kvstore.mvcc import schema
from kvstore.pb.quota_pb2 import PrefixQuota, QuotaCommand
from kvstore.pb.tasks_pb2 import TaskCommand, TasksIndex
from kvstore.server.replica import Replica
from kvstore.server.space.old_levels import UnindexedBacklogs
from kvstore.server.space.quota import Quota
from kvstore.server.space.retention import QueueUsage, Usage
from kvstore.server.space.tenants import is_large, queue_quotas, tenant_of
from kvstore.server.space.topic_backlogs import TopicBacklogs, id_bytes
from kvstore.state.command import Op
from kvstore.state.prefix_quotas import is_backlog_full
from kvstore.state.tasks.admission.quotas import backlog_bytes, finished_bytes
from kvstore.state.tasks.commands.indexing import needs_step
from kvstore.state.topics.quotas import backlogs

REPORT_SECONDS: Final = 1.0  # minimum time between proposals, unless a backlog has crossed its limit


@final
class Meter:
    def __init__(self, replica: Replica, quota: Quota) -> None:
        self._replica = replica
        self._store = replica.store
        self._quota = quota
        self._topics = TopicBacklogs(replica)
        self._unindexed = UnindexedBacklogs(replica)
        self._scanned_bytes: dict[bytes, int] = {}  # by prefix: what `scan` has found
        self._reported_at = -REPORT_SECONDS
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
        ledger = self._replica.tasks.ledger
        # At level 7, finished tasks share the limit of the backlog (old_levels.py).
        finished_sizes = ledger.usage if store.feature_level == schema.LEVEL_TASK_INDEX else ledger.finished
        prefixes = {prefix for queue in queues for prefix in queue.prefixes}
        return Usage(
            live_bytes=store.live.keys + store.task_bytes,
            old_bytes=store.live.total - store.live.keys,
            receipt_bytes=self._quota.receipt_bytes,
            has_alarm=self._quota.has_full_store_alarm,
            queues=queues,
            finished_bytes={prefix: finished_sizes.under(prefix.removeprefix(QUEUE_KEYS)) for prefix in prefixes},
        )

    async def queues(self) -> list[QueueUsage]:
        """Return the queues that have tasks to prune."""
        store = self._store
        if store.feature_level < schema.LEVEL_TASK_INDEX:
            # Without the index of tasks, all of them count as one nameless queue.
            return [QueueUsage(name="", prunable_bytes=store.task_bytes, tenant=b"")]
        queues = []
        budget = store.budget()
        for name, size in list(self._replica.tasks.ledger.usage.prunable.items()):
            if size:
                prefixes = [quota.prefix for quota in queue_quotas(store.quotas, name)]
                large = is_large(self._replica, self._quota.limit_bytes, name)
                queues.append(QueueUsage(name, size, tenant_of(store.quotas, name), prefixes, large))
            await budget.pause_if_spent()
        return queues

    # For the quotas of prefixes

    async def count_existing(self) -> bool:
        """Propose one step of counting the data that is older than its counter. Raises KvError.

        Such data is the keys under a new quota, and the tasks of an upgraded cluster. Returns False if nothing was left
        to count.
        """
        if not self._replica.leads:
            return False
        for prefix, quota in self._store.quotas.prefixes.items():
            if quota.HasField("uncounted"):
                await self._replica.propose_one(Op.QUOTA, QuotaCommand(count=prefix).SerializeToString())
                return True
        if needs_step(self._replica.tasks.ledger.totals, self._store.feature_level):
            await self._replica.propose_one(Op.TASK, TaskCommand(index=TasksIndex()).SerializeToString())
            return True
        return False

    def _measured_prefixes(self, under: bytes) -> frozenset[bytes]:
        """Return the prefixes of the quotas that begin with `under`. Only the leader measures, so others get none."""
        if not self._replica.leads or self._store.feature_level < schema.LEVEL_TRANSACTIONS:
            return frozenset()
        return frozenset([prefix for prefix in self._store.quotas.prefixes if prefix.startswith(under)])

    async def scan(self) -> None:
        """Measure what has to be read whole each time: the ids of messages, and the queues of subscriptions."""
        budget = self._store.budget()
        sizes = {}
        for prefix in sorted(self._measured_prefixes(TOPIC_KEYS)):
            sizes[prefix] = await id_bytes(self._store, prefix, budget)
        if self._store.feature_level >= schema.LEVEL_TASK_INDEX:
            sizes |= await backlogs(self._replica.tasks.ledger, self._measured_prefixes(SUBSCRIPTION_KEYS), budget)
        self._scanned_bytes = sizes
        self.report_due.set()

    async def report(self) -> None:
        """Measure the backlogs, and propose those that have changed. Raises KvError."""
        command = QuotaCommand()
        may_propose = self._replica.now() >= self._reported_at + REPORT_SECONDS
        for measured in await self._backlogs():
            quota = self._store.quotas.prefixes.get(measured.prefix)
            if quota is None:
                continue
            measured.max_bytes = quota.max_bytes
            if (measured.backlog_bytes, measured.finished_bytes) != (quota.backlog_bytes, quota.finished_bytes):
                command.backlogs.append(measured)
                has_crossed_limit = is_backlog_full(measured) != is_backlog_full(quota)
                if has_crossed_limit:
                    may_propose = True

        if not command.backlogs or not self._replica.leads:
            return
        # Schedule another report, because this one may be postponed below.
        self.report_due.set()
        if may_propose:
            self._reported_at = self._replica.now()
            await self._replica.propose_one(Op.QUOTA, command.SerializeToString(), MEMBER.user, MEMBER.revision)

    async def _backlogs(self) -> list[PrefixQuota]:
        return await self._topic_backlogs() + await self._queue_backlogs()

    async def _topic_backlogs(self) -> list[PrefixQuota]:
        """Return the backlogs of topics and subscriptions: the result of `scan`, plus unacknowledged messages."""
        topics = self._measured_prefixes(TOPIC_KEYS)
        message_bytes = await self._topics.measure(topics)
        measurements = []
        for prefix, scanned in sorted(self._scanned_bytes.items()):
            if prefix in topics or prefix.startswith(SUBSCRIPTION_KEYS):
                measurements.append(PrefixQuota(prefix=prefix, backlog_bytes=scanned + message_bytes[prefix]))
        return measurements

    async def _queue_backlogs(self) -> list[PrefixQuota]:
        """Return the backlogs of queues. Apply counts them, but until all tasks are indexed they need a scan."""
        ledger = self._replica.tasks.ledger
        queues = self._measured_prefixes(QUEUE_KEYS)
        to_scan = frozenset() if ledger.totals.is_indexed else queues
        unindexed = await self._unindexed.measure(to_scan)
        measurements = []
        for prefix in sorted(queues):
            # Until the index is complete, the function `backlog_bytes` takes the size from the quota that it is given.
            # So the result of the scan is stored there first.
            measured = PrefixQuota(prefix=prefix, backlog_bytes=unindexed.get(prefix, 0))
            measured.backlog_bytes = max(backlog_bytes(ledger, measured), 0)
            measured.finished_bytes = max(finished_bytes(ledger, measured), 0)
            measurements.append(measured)
        return measurements
