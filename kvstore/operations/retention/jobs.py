"""The jobs that measure the usage (meter.py), plan the deletions (retention.py), and carry them out.

They are separate jobs, so that a long scan delays neither a compaction nor a report. Only the leader proposes, with one
exception: a compaction only moves revisions to the history, so each member compacts for its own quota. What deletes
data goes by the cluster's quota (agreement.py).
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final, final

from kvstore.common.reserved import QUEUE_KEYS
from kvstore.operations.retention.history_pruning import HistoryPruner
from kvstore.operations.retention.kept_sizes import report_kept_sizes
from kvstore.operations.retention.meter import Meter
from kvstore.queues.space.retention import Deletions, Policies, plan
from kvstore.queues.space.task_cuts import QueueUsage
from kvstore.queues.space.task_pruning import TaskPruner
from kvstore.queues.space.topic_keys import TopicKeyReclaimer
from kvstore.queues.space.topic_limits import TopicLimiter
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.replica import Replica
from kvstore.store.space import compaction
from kvstore.store.space.agreement import LimitAgreement
from kvstore.store.space.quota import Quota
from kvstore.store.space.runner import SpaceJob

FOLLOWER_SHARE: Final = 0.85  # a follower compacts above this share of its quota, before it would refuse producers
# A job that scans rests this many times as long as its step took, so it runs for about a tenth of the time.
SCAN_REST_FACTOR: Final = 9


@final
class SpaceJobs:
    """Defines the jobs, which runner.py repeats."""

    def __init__(
        self, replica: Replica, tasks: Tasks, limits: LimitAgreement, quota: Quota, history: HistoryPruner
    ) -> None:
        self._replica = replica
        self._limits = limits
        self._store = replica.store
        self._quota = quota
        self._history = history
        self.meter = Meter(replica, tasks, quota)
        self._task_pruner = TaskPruner(replica)
        self._topic_keys = TopicKeyReclaimer(replica)
        self._topic_limiter = TopicLimiter(replica, tasks)
        self._compact_revision = replica.store.compact_revision
        self._compaction_due = asyncio.Event()
        self._reclaim_due = asyncio.Event()
        self._history_due = asyncio.Event()

    def all(self) -> list[SpaceJob]:
        meter = self.meter
        jobs = [
            SpaceJob("count the existing keys and tasks", meter.count_existing, pause_seconds=0.005, idle_seconds=0.25),
            SpaceJob(
                "measure the ids of messages",
                meter.scan,
                pause_seconds=0.01,
                rest_factor=SCAN_REST_FACTOR,
                idle_seconds=10,
                wakeup=meter.scan_due,
            ),
            SpaceJob(
                "report the backlogs",
                meter.report,
                pause_seconds=0.01,
                rest_factor=SCAN_REST_FACTOR,
                idle_seconds=10,
                wakeup=meter.report_due,
            ),
            SpaceJob(
                "compact at the quota", self.compact, pause_seconds=0.05, idle_seconds=0.25, wakeup=self._compaction_due
            ),
            SpaceJob(
                "prune tasks or topic keys",
                self.reclaim,
                pause_seconds=0.05,
                rest_factor=SCAN_REST_FACTOR,
                idle_seconds=0.25,
                wakeup=self._reclaim_due,
            ),
            SpaceJob("enforce the limits of topics", self.drop_messages, pause_seconds=1, rest_factor=2),
            SpaceJob("prune history", self.prune_history, idle_seconds=10, wakeup=self._history_due),
        ]
        schedule = compaction.policy(self._replica.config, self._replica.now())
        if schedule is not None:
            jobs.append(
                SpaceJob(
                    "compact",
                    partial(compaction.compact_if_due, self._replica, schedule),
                    pause_seconds=schedule.seconds,
                )
            )
        return jobs

    def applied(self) -> None:
        """Wake the jobs that may have new work, now that a batch has been applied."""
        self.meter.applied()
        if self._quota.needs_reclaiming:
            self._compaction_due.set()
            self._reclaim_due.set()
        if self._store.compact_revision != self._compact_revision:
            self._compact_revision = self._store.compact_revision
            self._history_due.set()

    def _reclaiming_quota(self) -> int:
        """Return the quota near which tasks and topic keys are deleted, or 0 if none may be."""
        limits = self._limits.agreed()
        return limits.quota_bytes if limits is not None and limits.reclaims else 0

    def _finished_limits(self) -> dict[bytes, int]:
        """Return how many bytes of finished tasks each quota of queues may keep, by the quota's prefix."""
        quotas = [quota for prefix, quota in self._store.quotas.prefixes.items() if prefix.startswith(QUEUE_KEYS)]
        return {quota.prefix: quota.max_finished_bytes for quota in quotas if quota.max_finished_bytes}

    def _plan(self, quota_bytes: int = 0, queues: Sequence[QueueUsage] = ()) -> Deletions:
        """Return what is to be deleted now. Without `queues`, which take long to measure, no results are included."""
        policies = Policies(
            store_quota_bytes=quota_bytes,
            history=self._history.budget,
            topics=[limits for limits in self._store.history.topics if not limits.keep_keys],
            max_finished_bytes=self._finished_limits(),
        )
        return plan(self.meter.usage(queues), policies)

    async def compact(self) -> None:
        """Compact if this member's store is nearly full, and disarm the NOSPACE alarm once there is room again."""
        quota = self._quota
        is_almost_full = quota.has_full_store_alarm or quota.stored_bytes >= FOLLOWER_SHARE * quota.limit_bytes
        if quota.reclaims and (self._replica.leads or is_almost_full):
            old_bytes_kept = self._plan(quota.limit_bytes).old_bytes_kept
            if old_bytes_kept is not None:
                await compaction.compact_down_to(self._replica, old_bytes_kept)
        await quota.disarm_if_freed()

    async def reclaim(self) -> bool:
        """Prune finished tasks, and then topic keys. Returns whether that has freed space."""
        if not self._replica.leads:
            return False
        # The cluster's quota is never below this member's own.
        if not self._quota.needs_reclaiming and not self._finished_limits():
            return False

        queues = await self.meter.queues()
        deletions = self._plan(self._reclaiming_quota(), queues)
        has_pruned = await self._task_pruner.enforce_limits(deletions.result_bytes)
        has_pruned |= await self._task_pruner.make_room(queues, deletions.task_bytes)
        if not deletions.topic_key_bytes:
            return has_pruned

        quota_bytes = self._reclaiming_quota()
        deletions = self._plan(quota_bytes)  # plan again, since pruning the tasks may have freed enough
        has_deleted = await self._topic_keys.reclaim(
            deletions.topic_key_bytes, deletions.topic_key_bytes_kept, quota_bytes
        )
        return has_pruned or has_deleted

    async def drop_messages(self) -> None:
        if self._replica.leads:
            await self._topic_limiter.enforce(self._plan().topics)

    async def prune_history(self) -> None:
        self._history.warn_if_filling()
        if self._replica.leads:
            await self._history.prune(self._plan().history)
            await report_kept_sizes(self._replica)
        else:
            await self._history.measure_as_follower()
