"""Decides whether this member ships its log or stands by, and runs the tasks of that role.

A --backup-dir may be on the member's own disk, so every member that has one ships a complete copy there. A --backup-url
is shared by all members, so the leader ships to it and the followers stand by. A follower takes over if nothing arrives
there, because the leader may lack the setting or the network path.

A *timeline* is the cluster's folder at the destination. Its name is in the replicated state, and is "" at first.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, final

import structlog

from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.recovery.backups import Backups
from kvstore.operations.recovery.coverage import Coverage
from kvstore.operations.recovery.progress import ShippingProgress
from kvstore.operations.recovery.retries import Retrier
from kvstore.operations.recovery.standby import Standby
from kvstore.operations.recovery.writer import TimelineWriter
from kvstore.operations.recovery.writer_loops import WriterLoops
from kvstore.store.background import Background
from kvstore.store.replica import Replica
from kvstore.store.space.agreement import LimitAgreement
from raft.storage.base import LogStorage

log = structlog.get_logger(__name__)

STANDBY_POLL_SECONDS: Final = 2.0
STANDBY_CHECKS: Final = 3  # a follower starts shipping after this many checks in a row find no new entries
TAKEOVER_SECONDS: Final = 3600.0  # how long a follower ships after taking over, unless a new term begins


class _Role(NamedTuple):
    """What this member does for the shipped log. Its tasks restart whenever that changes."""

    timeline: str
    # The Raft term. It is always 0 when shipping to a --backup-dir, because elections do not change the role then.
    term: int
    # False while this member stands by.
    ships: bool


@final
class ShippingRoles:
    def __init__(
        self,
        replica: Replica,
        limits: LimitAgreement,
        storage: LogStorage,
        backups: Backups,
        progress: ShippingProgress,
        retrier: Retrier,
        begin_timeline: Callable[[], Awaitable[None]],
    ) -> None:
        self._replica = replica
        self._limits = limits
        self._storage = storage
        self._backups = backups
        self._progress = progress
        self._retrier = retrier
        self._begin_timeline = begin_timeline
        self._is_shared = bool(replica.config.backup_url)
        self.loops = WriterLoops(replica, retrier)

        self._role: _Role | None = None
        self._tasks = Background()  # the tasks of that role
        self._takeover_term = 0  # the term in which this follower has taken over from the leader
        self._takeover_until = 0.0

    @property
    def is_standby(self) -> bool:
        return self._progress.writer is None and not self._is_in_charge

    @property
    def _is_in_charge(self) -> bool:
        """Whether this member should ship, even without a takeover."""
        return self._replica.leads or not self._is_shared

    async def update(self, root: Bucket) -> None:
        """Restart the tasks if this member's role has changed. Call this regularly, with the destination."""
        role = self._current_role()
        if role == self._role:
            return

        await self._tasks.stop()
        if self._role is None or role.timeline != self._role.timeline:
            self._progress.track(Coverage(root, role.timeline, self._replica.now) if role.timeline else None)
        self._progress.writer = None
        self.loops.heartbeat_problem = ""
        self._role = role

        if role.ships:
            self._tasks.start(self._ship(root, self._progress.coverage))
        else:
            self._tasks.start(self._stand_by(self._progress.coverage, role.term))

    async def stop(self) -> None:
        await self._tasks.stop()

    def _current_role(self) -> _Role:
        replica = self._replica
        term = replica.node.term if self._is_shared else 0
        has_taken_over = term == self._takeover_term and replica.now() < self._takeover_until
        return _Role(replica.cluster.timeline(), term, ships=self._is_in_charge or has_taken_over)

    async def _ship(self, root: Bucket, coverage: Coverage | None) -> None:
        if coverage is None:
            # The cluster has no timeline yet. Getting one changes the role, so `update` will call this again.
            await self._retrier.retry(self._begin_timeline)
            return

        writer = TimelineWriter(self._replica, self._limits, self._storage, self._backups, coverage, self._tasks)
        await self._retrier.retry(lambda: writer.resume(root))
        self._progress.writer = writer
        await self.loops.run(writer, coverage, self._tasks)

    async def _stand_by(self, coverage: Coverage | None, term: int) -> None:
        """Track how far another member has shipped, and take over when no member seems to ship."""
        standby = Standby(self._replica, coverage)
        while standby.idle_polls <= STANDBY_CHECKS:
            await self._retrier.attempt(standby.poll)
            await asyncio.sleep(STANDBY_POLL_SECONDS)

        log.warning("the leader does not ship the log, so this member does; check its --backup-url")
        self._takeover_term = term
        self._takeover_until = self._replica.now() + TAKEOVER_SECONDS
