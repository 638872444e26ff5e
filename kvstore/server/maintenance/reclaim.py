"""Frees space before the quota is reached, so that a cluster with default settings can run indefinitely.

It first compacts, which loses nothing that the history's retention policy keeps. If the store is still nearly full, it
deletes the oldest successful tasks before their time, unless they have a `keep` of their own. Each member does this by
its own quota, and the leader begins earlier than the others, so that usually only the leader proposes.
"""

import asyncio
from bisect import bisect_left
from typing import Final, final

import structlog

from kvstore.auth.table import ROOT
from kvstore.errors import COMPACTED, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.retention import written_at
from kvstore.pb.rpc_pb2 import CompactionRequest
from kvstore.pb.tasks_pb2 import TaskCommand, TasksDue
from kvstore.server.maintenance.quota import Quota
from kvstore.server.replica import Replica
from kvstore.state.command import Op
from kvstore.state.queues.options import KEEP_MS
from kvstore.state.queues.rows import TaskRows
from kvstore.state.queues.timer_rows import MILLISECOND, TIMERS, timers_until
from kvstore.state.queues.timers import may_expire_early

log = structlog.get_logger(__name__)

FOLLOWER_SHARE: Final = 0.9  # of the quota; the leader begins at quota.HIGH_SHARE
TARGET_SHARE: Final = 0.7  # down to which tasks are deleted
RECENT_SHARE: Final = 0.25  # of the free space: the newest revisions, which watchers may still need
TASK_AGE_MS_MIN: Final = 60_000  # so that a client can still fetch the result, and a retried request is recognised
TIMERS_MAX: Final = 500  # in one proposal
PAUSE_SECONDS: Final = 0.05
SCAN_SECONDS: Final = 5.0  # between two searches for finished tasks


@final
class Reclaimer:
    def __init__(self, replica: Replica, quota: Quota) -> None:
        self._replica = replica
        self._quota = quota
        self._scan_at = 0.0

    async def run(self) -> None:
        while True:
            await self._quota.high.wait()
            self._quota.high.clear()
            if self._replica.leads or self._quota.stored_bytes >= FOLLOWER_SHARE * self._quota.flag:
                try:
                    await self._compact()
                    await self._expire_tasks()
                except KvError as error:
                    log.warning("could not free space before the quota is reached", reason=error.message)
                    await asyncio.sleep(SCAN_SECONDS)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _compact(self) -> None:
        store = self._replica.store
        if store.live.total - store.live.keys <= self._quota.slack:
            return
        free = max(self._quota.flag - store.live.keys - store.task_bytes, 0)
        wanted = store.live.written - RECENT_SHARE * free
        revisions = range(store.compact_revision + 1, store.current_revision + 1)
        if revisions:
            at = bisect_left(revisions, wanted, hi=len(revisions) - 1, key=lambda revision: written_at(store, revision))
            request = CompactionRequest(revision=revisions[at]).SerializeToString()
            try:
                await self._replica.propose_one(Op.COMPACTION, request, ROOT)
            except KvError as error:
                if error != COMPACTED:  # by another member
                    raise
            log.info("compacted because the quota is nearly reached", revision=revisions[at])

    async def _expire_tasks(self) -> None:
        replica, store, quota = self._replica, self._replica.store, self._quota
        if store.feature_level < schema.LEVEL_DELIVERY or replica.now() < self._scan_at or not quota.is_high:
            return
        before, budget = store.task_bytes, store.budget()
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
            await self._compact()  # a long search must not keep the keys waiting
        if store.task_bytes < before:
            log.warning(
                "deleted finished tasks early because the quota is nearly reached", bytes=before - store.task_bytes
            )
