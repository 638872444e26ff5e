"""Ships a member's committed log entries to --backup-url or --backup-dir, for point-in-time recovery.

A folder may be on the member's own disk, so every member that has one ships a complete copy there. All members reach
the same URL, so the leader ships to it and the followers stand by. They step in if nothing arrives, because the leader
may lack the setting or the network path.

The Raft log is the only buffer. Nothing is done on the path of a write: every few seconds the applied entries are read
from the log, and a thread compresses and stores them. The log's compaction waits for that, but only up to a size.
Beyond it, or after a snapshot, entries are missing from the timeline, and a new base backup continues it.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, final

import structlog

from kvstore.backup.bucket import Bucket
from kvstore.backup.codec import BackupError
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.pb.command_pb2 import TimelineChange
from kvstore.server.background import Background
from kvstore.server.data.backups import Backups
from kvstore.server.members.features import FeatureGate
from kvstore.server.members.peers import Peers
from kvstore.server.recovery.daemon_threads import in_daemon_thread
from kvstore.server.recovery.timeline import Timeline, bucket_at, new_name
from kvstore.server.recovery.writer import PART_TIMEOUT, Diverged, TimelineWriter
from kvstore.server.replica import Replica
from kvstore.state.command import Op
from raft.storage.base import LogStorage

log = structlog.get_logger(__name__)

SHIP_SECONDS: Final = 2.0
CHECK_SECONDS: Final = 0.25
PRUNE_SECONDS: Final = 3600.0
STOP_SECONDS: Final = 2.0  # how long a member that stops may take to ship its last entries
RETRY_SECONDS_MAX: Final = 4.0
RENEW_RETRY_SECONDS_MAX: Final = 60.0  # each attempt flushes the store
WARN_SECONDS: Final = 60.0
STANDBY_CHECKS: Final = 3  # a follower steps in when so many checks in a row find no new entries
STEP_IN_SECONDS: Final = 3600.0  # after which it stands by again, as it does when there is a new leader
HELD_BYTES_MAX: Final = 256 << 20  # of log that is kept only because it has not been shipped
_MARKS_MAX: Final = 10_000


@final
class LogShipper:
    """Does nothing without a backup folder or URL. Call it on the event loop only."""

    def __init__(
        self,
        replica: Replica,
        storage: LogStorage,
        backups: Backups,
        peers: Peers,
        features: FeatureGate,
        published: asyncio.Event,
    ) -> None:
        config = replica.config
        location = config.backup_url or config.backup_dir
        self.failures = 0
        self.last_failure = ""  # its reason
        self._root = bucket_at(location) if location and config.backup_log_retention else None
        self._replica = replica
        self._storage = storage
        self._backups = backups
        self._peers = peers
        self._features = features
        self._published = published
        self._writer: TimelineWriter | None = None
        self._supervisor = Background()
        self._session = Background()
        self._marks: deque[tuple[int, float]] = deque()  # applied indexes that are not safe yet, and since when
        self._safe = 0  # the last index that is restorable, or that another member has shipped
        self._stepped_in = (0, 0.0)  # in which term, and until when
        self._prune_at = replica.now() + PRUNE_SECONDS
        self._warn_at = 0.0

    @property
    def lag_seconds(self) -> float:
        """The age of the oldest applied entry that cannot be restored yet, or 0 if shipping is off."""
        return self._replica.now() - self._marks[0][1] if self._marks else 0.0

    async def compact(self, index: int) -> None:
        """Compact the log up to `index`, except for entries that may still have to be shipped."""
        if self._root is not None:
            needed_after = max(self._writer.shipped if self._writer else self._safe, self._storage.first_index - 1)
            if needed_after < index and self._storage.bytes_after(needed_after) <= HELD_BYTES_MAX:
                index = needed_after
        await self._replica.node.compact(index)

    async def drop_past(self) -> bool:
        """Replace the log in this member's own folder by a new base backup. Returns False if that has to be retried.

        The log at a URL belongs to the whole cluster, and is left alone.
        """
        if self._root is None or self._replica.config.backup_url:
            return True
        return self._writer is not None and await self._attempt(self._writer.drop_past)

    def start(self) -> None:
        if self._root is not None:
            self._supervisor.start(self._supervise(self._root))

    async def _supervise(self, root: Bucket) -> None:
        """Begin a new session whenever this member's role or the timeline changes."""
        current, is_shared = None, bool(self._replica.config.backup_url)
        while True:
            self._mark()
            replica = self._replica
            name, term = replica.cluster.timeline(), replica.node.term if is_shared else 0
            has_stepped_in = term == self._stepped_in[0] and replica.now() < self._stepped_in[1]
            ships = not is_shared or replica.leads or has_stepped_in
            if self._published.is_set() and current != (name, term, ships):
                await self._session.stop()
                if current is not None and name != current[0]:
                    self._safe = 0
                current, self._writer = (name, term, ships), None
                self._session.start(self._ship(root, name) if ships else self._stand_by(root, name, term))
            await asyncio.sleep(CHECK_SECONDS)

    async def stop(self) -> None:
        """Ship the last entries, if that is quick. Call it before the log is closed."""
        await self._supervisor.stop()
        await self._session.stop()
        if self._writer is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._attempt(self._writer.ship), STOP_SECONDS)

    def _mark(self) -> None:
        now, applied, marks = self._replica.now(), self._replica.store.applied_index, self._marks
        if len(marks) >= _MARKS_MAX:
            marks[-1] = (applied, marks[-1][1])
        elif applied > (marks[-1][0] if marks else self._safe):
            marks.append((applied, now))
        if self._writer is not None:
            self._safe = self._writer.restorable
        while marks and marks[0][0] <= self._safe:
            marks.popleft()

    # One session

    async def _stand_by(self, root: Bucket, name: str, term: int) -> None:
        """Follow how far another member has shipped, until it seems that none does."""
        timeline, idle_checks = Timeline.of(root, name, PART_TIMEOUT), 0

        async def check() -> None:
            nonlocal idle_checks
            before, checks, idle_checks = self._safe, idle_checks, 0
            if name:
                self._safe = await in_daemon_thread(lambda: timeline.last_index(before))
            if self._safe == before and self._replica.leader_id:
                idle_checks = checks + 1

        while idle_checks < STANDBY_CHECKS:
            await asyncio.sleep(SHIP_SECONDS)
            if self._marks:
                await self._attempt(check)
        log.warning("the leader does not ship the log, so this member does; check its --backup-url")
        self._stepped_in = (term, self._replica.now() + STEP_IN_SECONDS)

    async def _ship(self, root: Bucket, name: str) -> None:
        async def resume() -> None:
            if not name:
                await self._begin_timeline(name)
                return
            writer = TimelineWriter(self._replica, self._storage, self._backups, root, name)
            try:
                await writer.resume()
            except Diverged:
                log.warning("the shipped log has entries that this cluster lacks, so a new timeline begins", old=name)
                await self._begin_timeline(name)
            else:
                self._writer = writer

        await self._retry(resume, RETRY_SECONDS_MAX)
        if (writer := self._writer) is not None:
            self._session.start(self._repeat(lambda: self._maintain(writer), CHECK_SECONDS, RENEW_RETRY_SECONDS_MAX))
            await self._repeat(writer.ship, SHIP_SECONDS, RETRY_SECONDS_MAX)

    async def _begin_timeline(self, replaces: str) -> None:
        """Propose a new name. If several members do, the first one counts, and `_supervise` sees it."""
        await self._features.require_level("log shipping", schema.LEVEL_DELIVERY)
        publish = self._peers.publication()
        name = new_name(self._replica.cluster_id, self._replica.agreed_time())
        publish.timeline.CopyFrom(TimelineChange(name=name, replaces=replaces))
        await self._replica.propose_one(Op.MEMBER_PUBLISH, publish.SerializeToString())

    async def _maintain(self, writer: TimelineWriter) -> None:
        """Prune if that is due, and renew the base backup. After a failure, pruning may make room for the retry."""
        if self._replica.now() >= self._prune_at:
            self._prune_at = self._replica.now() + PRUNE_SECONDS
            await self._attempt(writer.prune)  # the credentials may not allow deleting
        if writer.needs_base:
            await writer.renew()
            self._prune_at = 0.0

    async def _repeat(self, work: Callable[[], Awaitable[None]], seconds: float, retry_seconds_max: float) -> None:
        while True:
            await self._retry(work, retry_seconds_max)
            await asyncio.sleep(seconds)

    async def _retry(self, work: Callable[[], Awaitable[None]], seconds_max: float) -> None:
        seconds = CHECK_SECONDS
        while not await self._attempt(work):
            await asyncio.sleep(seconds)
            seconds = min(2 * seconds, seconds_max)

    async def _attempt(self, work: Callable[[], Awaitable[None]]) -> bool:
        """Return whether the work succeeded. No failure of the backup store may stop the member."""
        try:
            await work()
        except Exception as error:  # top of a task
            self.failures += 1
            known = str(error) if isinstance(error, BackupError | OSError) else repr(error)
            self.last_failure = error.message if isinstance(error, KvError) else known
            if self._replica.now() >= self._warn_at:
                self._warn_at = self._replica.now() + WARN_SECONDS
                if isinstance(error, KvError) and error.code is Code.RESOURCE_EXHAUSTED:
                    self._prune_at = 0.0
                log.warning("could not ship the log", reason=self.last_failure, lag_seconds=round(self.lag_seconds))
            return False
        return True
