"""Frees space before the quota is reached, so that a cluster with default settings can run indefinitely.

The member first compacts, which loses nothing that the history's retention policy keeps. If the store is still nearly
full, it prunes completed tasks, except those with their own `keep` setting (task_pruning.py). Then it deletes the
topic keys with the oldest messages (topics/message_keys.py). Each member goes by its own quota. The leader begins at a
lower fill level than the followers, so usually only the leader proposes.

A burst can still fill the store. The member then keeps reclaiming, and disarms its alarm when it has room again.
"""

import asyncio
from bisect import bisect_left
from typing import Final, final

import structlog

from kvstore.auth.table import ROOT
from kvstore.errors import COMPACTED, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.live import NO_MARK, mark_at
from kvstore.pb.rpc_pb2 import AlarmRequest, AlarmType, CompactionRequest
from kvstore.pb.tasks_pb2 import TaskCommand, TasksDue
from kvstore.server.maintenance.space_quota import HIGH_SHARE, Quota
from kvstore.server.maintenance.task_pruning import TARGET_SHARE, TASK_AGE_MS_MIN, prune_store
from kvstore.server.replica import Replica
from kvstore.server.topics.message_keys import TopicKeys
from kvstore.state.command import Op
from kvstore.state.tasks.options import KEEP_MS
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.timer_rows import MILLISECOND, TIMERS, timers_until
from kvstore.state.tasks.timers import may_expire_early

log = structlog.get_logger(__name__)

FOLLOWER_SHARE: Final = 0.9  # followers reclaim above this fraction of the quota; the leader above HIGH_SHARE
# Topic keys are deleted until the store is down to this fraction of the quota. Each round reads all topic keys, so the
# target is lower than TARGET_SHARE to make rounds less frequent.
TOPIC_TARGET_SHARE: Final = 0.6
RECENT_SHARE: Final = 0.25  # fraction of the free space in which compaction keeps recent revisions for watchers
TIMERS_MAX: Final = 500  # maximum number of timers per proposal
PAUSE_SECONDS: Final = 0.05
SCAN_SECONDS: Final = 5.0  # the pause between two searches for finished tasks
# After a search that finds few topic keys to delete, pause for this many times as long as the search took.
TOPIC_REST: Final = 10


@final
class Reclaimer:
    def __init__(self, replica: Replica, quota: Quota) -> None:
        self._replica = replica
        self._quota = quota
        self._scan_at = 0.0
        self._topic_scan_at = 0.0

    async def run(self) -> None:
        quota = self._quota
        while True:
            # Only writes set `quota.high`, and an alarm blocks writes. So do not wait for the event during an alarm.
            if not quota.was_full:
                await quota.high.wait()
            quota.high.clear()
            if self._replica.leads or quota.was_full or quota.stored_bytes >= FOLLOWER_SHARE * quota.flag:
                try:
                    await self._compact()
                    await self._expire_tasks()
                    await self._delete_topic_keys()
                    await self._disarm()
                except KvError as error:
                    log.warning("could not free space before the quota is reached", reason=error.message)
                    await asyncio.sleep(SCAN_SECONDS)
            await asyncio.sleep(PAUSE_SECONDS)

    @property
    def _live_bytes(self) -> int:
        """The size of the current keys and tasks, which compaction cannot reduce."""
        return self._replica.store.live.keys + self._replica.store.task_bytes

    @property
    def _recent_bytes(self) -> float:
        """The size of the old revisions that a compaction keeps."""
        return RECENT_SHARE * max(self._quota.flag - self._live_bytes, 0)

    async def _compact(self) -> None:
        store, quota = self._replica.store, self._quota
        if not quota.is_high:
            return
        if quota.was_full and self._live_bytes < HIGH_SHARE * quota.flag <= self._live_bytes + self._recent_bytes:
            kept = 0.0  # compact the recent revisions too, since otherwise the alarm could not be disarmed
        elif quota.was_full or store.live.total - store.live.keys > quota.slack:
            kept = self._recent_bytes
        else:
            return
        revisions = range(store.compact_revision + 1, store.current_revision + 1)
        if revisions and store.live.total - store.live.keys > kept:
            at = bisect_left(revisions, True, hi=len(revisions) - 1, key=lambda one: self._leaves_at_most(one, kept))
            request = CompactionRequest(revision=revisions[at]).SerializeToString()
            try:
                await self._replica.propose_one(Op.COMPACTION, request, ROOT)
            except KvError as error:
                if error != COMPACTED:  # another member may have compacted first
                    raise
            log.info("compacted because the quota is nearly reached", revision=revisions[at])

    def _leaves_at_most(self, revision: int, size: float) -> bool:
        """Whether a compaction at `revision` leaves at most `size` bytes of old revisions.

        Keys that were deleted after `revision` count as old revisions.
        """
        store = self._replica.store
        keys, written = mark = mark_at(store.scan(schema.live_mark_row(revision), schema.LIVE_MARKS_END))
        return mark != NO_MARK and keys + store.live.written - written - store.live.keys <= size

    async def _expire_tasks(self) -> None:
        replica, store, quota = self._replica, self._replica.store, self._quota
        if store.feature_level < schema.LEVEL_DELIVERY or replica.now() < self._scan_at or not quota.is_high:
            return
        before = store.task_bytes
        if store.feature_level < schema.LEVEL_TASK_INDEX:
            await self._delete_oldest_tasks()
        elif not await prune_store(
            replica, quota.stored_bytes - int(TARGET_SHARE * quota.flag), quota.slack, self._compact
        ):
            self._scan_at = replica.now() + SCAN_SECONDS
        if store.task_bytes < before:
            log.warning(
                "deleted finished tasks early because the quota is nearly reached", bytes=before - store.task_bytes
            )

    async def _delete_oldest_tasks(self) -> None:
        """Below LEVEL_TASK_INDEX, tasks can only be deleted whole, and their holders are unknown."""
        replica, store, quota = self._replica, self._replica.store, self._quota
        budget = store.budget()
        first, end = TIMERS, timers_until(replica.log_time() + (KEEP_MS - TASK_AGE_MS_MIN) * MILLISECOND)
        while store.task_bytes > quota.slack and quota.stored_bytes > TARGET_SHARE * quota.flag:
            rows = store.scan(schema.TASK + first, schema.TASK + end).rows(TIMERS_MAX)
            if not rows:
                self._scan_at = replica.now() + SCAN_SECONDS
                break
            first = rows[-1][0][1:] + b"\0"
            if timers := [row[1:] for row, value in rows if may_expire_early(TaskRows(store), value)]:
                await replica.propose_one(Op.TASK, TaskCommand(due=TasksDue(early=timers)).SerializeToString())
            await budget.pause_if_spent()
            await self._compact()  # a long search must not delay the compaction of keys

    async def _delete_topic_keys(self) -> None:
        replica, quota, start = self._replica, self._quota, self._replica.now()
        if replica.store.feature_level < schema.LEVEL_DELIVERY or start < self._topic_scan_at:
            return
        if not quota.is_high or self._live_bytes + self._recent_bytes < HIGH_SHARE * quota.flag:
            return  # compacting is enough
        keys = TopicKeys(replica, self._compact)
        size = min(await keys.measure() - quota.slack, self._live_bytes - int(TOPIC_TARGET_SHARE * quota.flag))
        if size < quota.slack:
            self._topic_scan_at = replica.now() + TOPIC_REST * (replica.now() - start)
        if size > 0 and (count := await keys.delete_oldest(size)):
            log.warning(
                "deleted the topic keys with the oldest messages because the quota is nearly reached", keys=count
            )
            await self._compact()

    async def _disarm(self) -> None:
        if self._quota.was_full and not self._quota.is_high:
            member = self._replica.member_id
            request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member, alarm=AlarmType.NOSPACE)
            await self._replica.propose_one(Op.ALARM, request.SerializeToString())
