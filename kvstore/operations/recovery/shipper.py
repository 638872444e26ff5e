"""Ships a member's committed log entries to --backup-url or --backup-dir, for point-in-time recovery.

A *timeline* is one cluster's folder at the destination. It has *base backups* of the whole state, the log entries after
them, and a *heartbeat* file with the cluster's latest time. Its *coverage* is what those files can restore.

A member's *role* is either to ship, or to be a *standby* while another member ships to the same URL (roles.py).

The Raft log is the only buffer, and nothing is done on the path of a write. Every few seconds the applied entries are
read from the log, and a thread compresses and stores them. The log's compaction keeps unshipped entries, but only up to
HELD_BYTES_MAX. Beyond that size, or after a snapshot is installed, the timeline misses entries, and continues with a
new base backup.
"""

import asyncio
import math
from contextlib import suppress
from typing import Final, final

import structlog

from kvstore.common import levels
from kvstore.common.times import shown_ns
from kvstore.errors import Code, KvError
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.timeline import new_name
from kvstore.operations.recovery.backups import Backups
from kvstore.operations.recovery.destination_checks import DestinationChecks
from kvstore.operations.recovery.destinations import open_destinations
from kvstore.operations.recovery.progress import ShippingProgress, is_stale
from kvstore.operations.recovery.retries import Retrier
from kvstore.operations.recovery.roles import ShippingRoles
from kvstore.pb.command_pb2 import TimelineChange
from kvstore.pb.peer_pb2 import ShippingStatus
from kvstore.store.background import Background
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import INTERRUPTIONS, Replica
from kvstore.store.space.agreement import LimitAgreement
from kvstore.store.state.command import Op
from raft.storage.base import LogStorage

log = structlog.get_logger(__name__)

CHECK_SECONDS: Final = 0.25  # how often the role and the lag are checked
STOP_SECONDS: Final = 2.0  # how long a stopping member may take to ship its last entries
NAME_SECONDS: Final = 3.0  # how long a backup waits for the cluster to get a timeline
WARN_SECONDS: Final = 60.0  # the minimum time between two warnings of one kind
HELD_BYTES_MAX: Final = 256 << 20  # maximum bytes of unshipped Raft log that compaction retains

_NO_TIMELINE: Final = ""  # the timeline's name until the cluster has one


@final
class LogShipper:
    """Ships this member's log, if a backup folder or URL is set. Call it on the event loop only."""

    def __init__(
        self,
        replica: Replica,
        limits: LimitAgreement,
        storage: LogStorage,
        backups: Backups,
        peers: Peers,
        caught_up: asyncio.Event,
    ) -> None:
        """caught_up: set once this member has applied an entry that was proposed after it started."""
        self._replica = replica
        self._storage = storage
        self._peers = peers
        self._caught_up = caught_up

        self._destinations = open_destinations(replica)
        self.destination = self._destinations.main.bucket  # --backup-url, or else --backup-dir, or else None
        self.local = self._destinations.first_copy.bucket  # where the backup job writes before it uploads
        self._is_enabled = self.destination is not None and bool(replica.config.backup_log_retention)

        self._tasks = Background()
        self._retrier = Retrier(on_failure=self._on_failure, on_diverged=self._leave_timeline)
        self._progress = ShippingProgress(replica, storage, self._destinations.main)
        self._checks = DestinationChecks(replica, self._progress, self._retrier, self._tasks)
        self._roles = ShippingRoles(
            replica, limits, storage, backups, self._progress, self._retrier, self._begin_timeline
        )

        self.failures = 0
        self.last_failure = ""  # the reason of the last failure
        self._next_failure_warning_at = 0.0
        self._next_stale_warning_at = replica.now() + WARN_SECONDS  # the first base backup takes time

    def start(self) -> None:
        if self.destination is not None:
            self._tasks.start(self._supervise(self.destination))
        if self._is_enabled:
            self._tasks.start(self._progress.keep_note())

    async def _supervise(self, destination: Bucket) -> None:
        await self._caught_up.wait()
        await self._checks.start_folder_checks(self._destinations)  # the backup job needs them even without shipping
        if not self._is_enabled:
            return
        self._checks.start_shipping_checks(destination)
        while True:
            await self._roles.update(destination)
            self._warn_if_stale()
            await asyncio.sleep(CHECK_SECONDS)

    async def stop(self) -> None:
        """Ship the last entries, if that is quick. Call it before the log is closed."""
        await self._tasks.stop()
        await self._roles.stop()
        if self._progress.writer is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(STOP_SECONDS):
                    await self._retrier.attempt(self._progress.writer.ship)

    async def compact(self, index: int) -> None:
        """Compact the log up to `index`, except for entries that may still have to be shipped."""
        if self._is_enabled:
            needed_after = max(self._progress.shipped_index, self._storage.first_index - 1)
            if needed_after < index and self._storage.bytes_after(needed_after) <= HELD_BYTES_MAX:
                index = needed_after
        await self._replica.node.compact(index)

    async def drop_past(self) -> bool:
        """Replace the shipped log in --backup-dir by a new base backup. Returns False if the caller must retry.

        An erasure calls this, because the old files still hold the erased values.
        A log at --backup-url belongs to the whole cluster, and is left alone.
        """
        if not self._is_enabled or self._replica.config.backup_url:
            return True
        if self._progress.writer is None:
            return False
        return await self._retrier.attempt(self._progress.writer.drop_past)

    # The timeline's name

    async def name_timeline(self) -> None:
        """Before a backup, try to give the cluster a timeline name, which identifies the cluster in its backups.

        This is done even if no log is shipped. It is skipped without a quorum, so that a backup still works then. It is
        also skipped below the floor, where a member of an older release may not know timelines.
        """
        replica = self._replica
        if replica.cluster.timeline():
            return
        if not replica.leader_id or replica.store.feature_level < levels.FLOOR:
            return
        with suppress(KvError, TimeoutError):
            async with asyncio.timeout(NAME_SECONDS):
                await self._begin_timeline()

    async def _begin_timeline(self, replaces: str = _NO_TIMELINE) -> None:
        """Propose a new timeline name. If several members do, the first proposal wins, and `_supervise` notices it."""
        # A timeline's name travels in a MemberPublish request, so this member publishes its URLs again.
        publish = self._peers.publication()
        name = new_name(self._replica.cluster_id, self._replica.agreed_time())
        publish.timeline.CopyFrom(TimelineChange(name=name, replaces=replaces))
        await self._replica.propose_one(Op.MEMBER_PUBLISH, publish.SerializeToString())

    async def _leave_timeline(self) -> None:
        assert self._progress.coverage is not None  # only a timeline that was listed can turn out to have diverged
        name = self._progress.coverage.timeline.name
        log.warning("the shipped log has entries that this cluster lacks, so a new timeline begins", old=name)
        await self._begin_timeline(replaces=name)

    # Status and warnings

    @property
    def folder_problem(self) -> str:
        """Why the destination's folder is not to be trusted, and what to do, or "" if all is well."""
        return self._destinations.main.problem

    @property
    def job_warning(self) -> str:
        """The problem of either folder to which the backup job writes, or "" if all is well."""
        return self._destinations.main.problem or self._destinations.first_copy.problem

    @property
    def is_heartbeat_refused(self) -> bool:
        return bool(self._roles.loops.heartbeat_problem)

    @property
    def corrupt_files(self) -> int:
        """The number of corrupt files that the last `kvctl backup verify` has found."""
        return self._progress.coverage.corrupt_count if self._progress.coverage else 0

    @property
    def lag_seconds(self) -> float:
        """The age of the oldest applied write that cannot be restored, or 0 if there is none or shipping is off."""
        return self._progress.lag_seconds() if self._is_enabled else 0.0

    @property
    def restorable_time(self) -> int:
        return self._progress.restorable_time

    def status(self) -> ShippingStatus | None:
        if not self._is_enabled:
            return None
        lag = self.lag_seconds
        problem = self.folder_problem or self._roles.loops.heartbeat_problem
        if not problem and self.corrupt_files:
            problem = f"{self.corrupt_files} files are corrupt; run `kvctl backup verify --delete-corrupt DESTINATION`"
        return ShippingStatus(
            is_standby=self._roles.is_standby,
            restorable_time=self.restorable_time,
            lag_ms=math.ceil(lag * 1000),
            is_stale=is_stale(lag),
            problem=problem,
        )

    def _warn_if_stale(self) -> None:
        """Warn about a stale shipped log even if no attempt has failed, since a hanging destination raises no error."""
        if self._replica.now() < self._next_stale_warning_at:
            return
        lag = self.lag_seconds
        if is_stale(lag):
            self._next_stale_warning_at = self._replica.now() + WARN_SECONDS
            log.warning(
                "the shipped log is stale, so a restore would lose writes",
                restorable_until=shown_ns(self.restorable_time) if self.restorable_time else "nothing",
                lag_seconds=round(lag),
                last_failure=self.folder_problem or self.last_failure or "none; the store is slow or does not respond",
            )

    def _on_failure(self, error: Exception) -> None:
        """Count every failure. At most once in WARN_SECONDS, also warn, and prune if the destination is full."""
        self.failures += 1
        self.last_failure = _reason_of(error)
        if self._replica.now() < self._next_failure_warning_at:
            return
        if error in INTERRUPTIONS:
            return  # an election or a shutdown is no reason to warn

        self._next_failure_warning_at = self._replica.now() + WARN_SECONDS
        is_full = isinstance(error, KvError) and error.code is Code.RESOURCE_EXHAUSTED
        if is_full:
            self._roles.loops.prune_soon()
        log.warning("could not ship the log", reason=self.last_failure, lag_seconds=round(self.lag_seconds))


def _reason_of(error: Exception) -> str:
    if isinstance(error, KvError):
        return error.message
    if isinstance(error, BackupError | OSError):
        return str(error)
    return repr(error)
