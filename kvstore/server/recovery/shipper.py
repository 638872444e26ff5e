"""Ships a member's committed log entries to --backup-url or --backup-dir, for point-in-time recovery.

A --backup-dir may be on the member's own disk, so every member that has one ships a complete copy there. A --backup-url
is shared by all members, so the leader ships to it and the followers stand by. A follower takes over if nothing arrives
there, because the leader may lack the setting or the network path.

The Raft log is the only buffer, and nothing is done on the path of a write. Every few seconds the applied entries are
read from the log, and a thread compresses and stores them. The log's compaction keeps unshipped entries, but only up to
HELD_BYTES_MAX. Beyond that size, or after a snapshot is installed, the timeline misses entries, and continues with a
new base backup.

A member reports what the files at the destination can restore (coverage.py), not what it has uploaded. Shipping,
listing, base backups and pruning are separate tasks, so that a request that hangs holds up only one of them.

A *timeline* is one cluster's folder at the destination. It has *base backups* of the whole state, *parts* with the log
entries after them, and a *heartbeat* file, which records the cluster's latest time and log index.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, final

import structlog

from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.catalog import read_catalog
from kvstore.backup.complete.codec import BackupError
from kvstore.backup.complete.drivers import BucketError, Forbidden, Transient
from kvstore.backup.complete.identity import Identity
from kvstore.backup.complete.timeline import ALIVE, FOLDER, new_name, started_at
from kvstore.common.times import shown_ns
from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.pb.command_pb2 import TimelineChange
from kvstore.pb.peer_pb2 import ShippingStatus
from kvstore.server.background import Background
from kvstore.server.data.backups import Backups
from kvstore.server.members.features import FeatureGate
from kvstore.server.members.peers import Peers
from kvstore.server.recovery.coverage import Coverage
from kvstore.server.recovery.daemon_threads import in_daemon_thread
from kvstore.server.recovery.destinations import Destinations
from kvstore.server.recovery.parts import applied_entries
from kvstore.server.recovery.replay import entry_time
from kvstore.server.recovery.standby import Standby
from kvstore.server.recovery.writer import Diverged, TimelineWriter
from kvstore.server.replica import INTERRUPTIONS, Replica
from kvstore.state.command import Op
from raft.storage.base import LogStorage

log = structlog.get_logger(__name__)

SHIP_SECONDS: Final = 2.0
# The time between two heartbeats. It is below point_in_time.LOSS_SECONDS, so that the log of a running cluster can be
# restored to the current time.
HEARTBEAT_SECONDS: Final = 8.0
CHECK_SECONDS: Final = 0.25  # how often the role and due work are checked; also the first delay of a retry
FOLDER_SECONDS: Final = 5.0  # the time between two checks of a folder's identity
PRUNE_SECONDS: Final = 3600.0
READ_BACK_SECONDS: Final = 3600.0  # the time between two checks that the shipped files can be read
STOP_SECONDS: Final = 2.0  # how long a stopping member may take to ship its last entries
NAME_SECONDS: Final = 3.0  # how long a backup waits for the cluster to get a timeline
RETRY_SECONDS_MAX: Final = 4.0
RENEW_RETRY_SECONDS_MAX: Final = 60.0  # maximum delay before retrying a base backup; each try flushes the store
WARN_SECONDS: Final = 60.0
STALE_SECONDS: Final = 60.0  # a longer lag counts as stale; the alert KvstoreLogShippingLags uses the same limit
STANDBY_CHECKS: Final = 3  # a follower starts shipping after this many checks in a row find no new entries
STEP_IN_SECONDS: Final = 3600.0  # how long a follower ships after taking over, unless a new term begins
HELD_BYTES_MAX: Final = 256 << 20  # maximum bytes of unshipped Raft log that compaction retains
# The smallest lag that is reported while some write cannot be restored. A lag of 0 means that every write can be.
LAG_SECONDS_MIN: Final = 0.001

_NO_TIMELINE: Final = ""  # the timeline's name until the cluster has one
_NOT_CACHED: Final = (0, 0)
_AT_ONCE: Final = 0.0  # a monotonic time that has always passed


class _Role(NamedTuple):
    """What this member does for the shipped log. Its tasks restart whenever that changes."""

    timeline: str
    # The Raft term. It is always 0 when shipping to a --backup-dir, because elections do not change the role then.
    term: int
    # False while this member stands by.
    ships: bool


@final
class LogShipper:
    """Ships this member's log, if a backup folder or URL is set. Call it on the event loop only."""

    def __init__(
        self,
        replica: Replica,
        storage: LogStorage,
        backups: Backups,
        peers: Peers,
        features: FeatureGate,
        published: asyncio.Event,
    ) -> None:
        self._replica = replica
        self._storage = storage
        self._backups = backups
        self._peers = peers
        self._features = features
        self._published = published
        self._started_empty = not replica.store.applied_index

        config = replica.config
        self._is_shared = bool(config.backup_url)
        self._destinations = Destinations(replica)
        # The backup job uses these buckets too. They check their folders, so the job cannot write to a folder that has
        # vanished.
        self.destination = self._destinations.main
        self.local = self._destinations.local
        self._is_enabled = self.destination is not None and bool(config.backup_log_retention)

        self._supervisor = Background()
        self._role_tasks = Background()  # the tasks of the current role
        self._writer: TimelineWriter | None = None
        self._coverage: Coverage | None = None  # what the cluster's timeline can restore, once there is a timeline
        self._takeover_term = 0  # the term in which this follower has taken over from the leader
        self._takeover_until = 0.0
        self._prune_at = replica.now() + PRUNE_SECONDS

        self.failures = 0
        self.last_failure = ""  # the reason of the last failure
        self._heartbeat_problem = ""
        self._started_at = replica.now()
        self._oldest_write = _NOT_CACHED  # a cache: an index, and the log time of the first write after it
        self._warn_failure_at = 0.0
        self._warn_stale_at = self._started_at + WARN_SECONDS  # no warning at first: the first base backup takes time

    # Status

    @property
    def folder_problem(self) -> str:
        """Why the destination's folder is not to be trusted, and what to do, or "" if all is well."""
        return self._destinations.main_problem

    @property
    def job_warning(self) -> str:
        """The problem of either folder to which the backup job writes, or "" if all is well."""
        return self._destinations.main_problem or self._destinations.local_problem

    @property
    def is_heartbeat_refused(self) -> bool:
        return bool(self._heartbeat_problem)

    @property
    def corrupt_files(self) -> int:
        """The number of corrupt files that the last `kvctl backup verify` has found."""
        return self._coverage.corrupt_count if self._coverage else 0

    @property
    def lag_seconds(self) -> float:
        """The age of the oldest applied write that cannot be restored, or 0 if there is none or shipping is off.

        If listing the destination fails, its files may have been lost. The lag is then at least the time since the last
        successful listing.
        """
        replica = self._replica
        coverage = self._coverage
        if not self._is_enabled:
            return 0.0
        if self._destinations.is_main_unconfirmed or coverage is None or coverage.listed_at is None:
            return replica.now() - self._started_at

        lag = 0.0
        since = self._unrestorable_since(coverage)
        if since is not None:
            lag = max((replica.log_time() - since) / 1e9, LAG_SECONDS_MIN)

        unlisted_seconds = replica.now() - coverage.listed_at
        if unlisted_seconds > max(STALE_SECONDS, 2 * coverage.listing_seconds):
            return max(lag, unlisted_seconds)
        return lag

    def _unrestorable_since(self, coverage: Coverage) -> int | None:
        """Return the log time of the oldest write that cannot be restored, or None if there is none.

        If that write has been compacted out of the Raft log, return the time of the last restorable state instead.
        Shipped files have cluster times, which adding `read_offset` converts to log times.
        """
        store = self._replica.store
        if coverage.last_restorable_file is None:  # count from the timeline's beginning
            return started_at(coverage.timeline.name) + read_offset(store)
        safe_index = coverage.restorable_index
        if self._writer is not None:
            safe_index = min(safe_index, self._writer.shipped_index)
        if safe_index >= store.applied_index:
            return None

        cached_index, cached_time = self._oldest_write
        if cached_index == safe_index:
            return cached_time

        entries = applied_entries(self._storage, store, safe_index + 1, store.applied_index)
        if not entries:
            return coverage.last_restorable_file.time + read_offset(store)
        for entry in entries:
            time = entry_time(entry)
            if time:  # an entry without requests has no time
                self._oldest_write = (safe_index, time)
                return time
        return None

    @property
    def restorable_time(self) -> int:
        """The cluster time of the newest state that can be restored, or 0 if none is known."""
        if self._coverage is None or self._coverage.last_restorable_file is None:
            return 0
        return self._coverage.last_restorable_file.time

    def status(self) -> ShippingStatus | None:
        if not self._is_enabled:
            return None
        lag = self.lag_seconds
        problem = self.folder_problem or self._heartbeat_problem
        if not problem and self.corrupt_files:
            problem = f"{self.corrupt_files} files are corrupt; run `kvctl backup verify --delete-corrupt DESTINATION`"
        return ShippingStatus(
            is_standby=self._writer is None and not self._is_in_charge,
            restorable_time=self.restorable_time,
            lag_ms=math.ceil(lag * 1000),
            is_stale=lag > STALE_SECONDS,
            problem=problem,
        )

    @property
    def _is_in_charge(self) -> bool:
        """Whether this member should ship, even without a takeover."""
        return self._replica.leads or not self._is_shared

    # Called by the server

    async def compact(self, index: int) -> None:
        """Compact the log up to `index`, except for entries that may still have to be shipped."""
        if self._is_enabled:
            needed_after = max(self._shipped_index(), self._storage.first_index - 1)
            if needed_after < index and self._storage.bytes_after(needed_after) <= HELD_BYTES_MAX:
                index = needed_after
        await self._replica.node.compact(index)

    def _shipped_index(self) -> int:
        if self._writer is not None:
            return self._writer.shipped_index
        if self._coverage is not None:
            return self._coverage.next_part_after
        return 0

    async def drop_past(self) -> bool:
        """Replace the shipped log in --backup-dir by a new base backup. Returns False if the caller must retry.

        A log at --backup-url belongs to the whole cluster, and is left alone.
        """
        if not self._is_enabled or self._is_shared:
            return True
        if self._writer is None:
            return False
        return await self._attempt(self._writer.drop_past)

    def start(self) -> None:
        if self.destination is not None:
            self._supervisor.start(self._supervise(self.destination))

    async def name_timeline(self) -> None:
        """Before a backup, try to give the cluster a timeline name, which identifies the cluster in its backups.

        This is done even if no log is shipped. It is skipped without a quorum, so that a backup still works then. It is
        also skipped at an older feature level, to keep a rollback to an older release possible.
        """
        replica = self._replica
        if replica.cluster.timeline():
            return
        if not replica.leader_id or replica.store.feature_level < schema.LEVEL_DELIVERY:
            return
        with suppress(KvError, TimeoutError):
            async with asyncio.timeout(NAME_SECONDS):
                await self._begin_timeline(replaces=_NO_TIMELINE)

    async def stop(self) -> None:
        """Ship the last entries, if that is quick. Call it before the log is closed."""
        await self._supervisor.stop()
        await self._role_tasks.stop()
        if self._writer is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(STOP_SECONDS):
                    await self._attempt(self._writer.ship)

    # Supervision

    async def _supervise(self, root: Bucket) -> None:
        """Restart the shipping or standby tasks whenever this member's role or the timeline changes."""
        await self._published.wait()
        await self._watch_folders()
        if not self._is_enabled:
            return
        self._supervisor.start(self._check_permission(root))
        if self._replica.config.backup_on_bootstrap == "restore":
            self._supervisor.start(
                self._repeat(partial(self._check_restore_choice, root), READ_BACK_SECONDS, WARN_SECONDS)
            )

        previous = None
        while True:
            role = self._current_role()
            if role != previous:
                await self._switch_role(root, role, previous)
                previous = role
            self._warn_if_stale()
            await asyncio.sleep(CHECK_SECONDS)

    async def _watch_folders(self) -> None:
        main_folder = self._destinations.main_identity
        if main_folder is not None:
            if self._joins_shared_log():
                # Record that the folder is in use, so that an empty folder is never accepted in its place.
                await self._retry(partial(in_daemon_thread, main_folder.expect), RETRY_SECONDS_MAX)
            self._supervisor.start(_watch_folder(main_folder))

        local_folder = self._destinations.local_identity
        if local_folder is not None:
            self._supervisor.start(_watch_folder(local_folder))

    def _joins_shared_log(self) -> bool:
        """Whether this member is new in a cluster that already ships to the destination."""
        if not self._is_enabled or not self._is_shared:
            return False
        return self._started_empty and bool(self._replica.cluster.timeline())

    def _current_role(self) -> _Role:
        replica = self._replica
        term = replica.node.term if self._is_shared else 0
        has_taken_over = term == self._takeover_term and replica.now() < self._takeover_until
        return _Role(replica.cluster.timeline(), term, ships=self._is_in_charge or has_taken_over)

    async def _switch_role(self, root: Bucket, role: _Role, previous: _Role | None) -> None:
        await self._role_tasks.stop()
        if previous is None or role.timeline != previous.timeline:
            self._coverage = Coverage(root, role.timeline, self._replica.now) if role.timeline else None
            self._oldest_write = _NOT_CACHED
        self._writer = None
        self._heartbeat_problem = ""

        if role.ships:
            self._role_tasks.start(self._ship(root, self._coverage))
        else:
            self._role_tasks.start(self._stand_by(self._coverage, role.term))

    def _warn_if_stale(self) -> None:
        """Warn about a stale shipped log even if no attempt has failed, since a hanging destination raises no error."""
        if self._replica.now() < self._warn_stale_at:
            return
        lag = self.lag_seconds
        if lag > STALE_SECONDS:
            self._warn_stale_at = self._replica.now() + WARN_SECONDS
            log.warning(
                "the shipped log is stale, so a restore would lose writes",
                restorable_until=shown_ns(self.restorable_time) if self.restorable_time else "nothing",
                lag_seconds=round(lag),
                last_failure=self.folder_problem or self.last_failure or "none; the store is slow or does not respond",
            )

    async def _check_permission(self, root: Bucket) -> None:
        """Check for delete permission at startup. Otherwise, a missing permission would be noticed only days later."""
        with suppress(BackupError):  # shipping reports all other errors
            # No such file exists. The request only shows whether a deletion would be forbidden.
            await _if_permitted(in_daemon_thread(lambda: root.delete(f"{FOLDER}/permission-check")))

    async def _check_restore_choice(self, root: Bucket) -> None:
        """Warn in advance if --backup-on-bootstrap=restore would be unable to decide which backups to restore.

        That happens, for example, after a restore from a backup file, or when a staging cluster ships here too.
        """
        while not self.restorable_time:  # noqa: ASYNC110
            await asyncio.sleep(SHIP_SECONDS)
        with suppress(BackupError):  # shipping reports the destination's errors
            problem = await in_daemon_thread(lambda: read_catalog(root.location).choice_needed())
            if problem:
                log.warning(
                    "--backup-on-bootstrap=restore would fail",
                    reason=problem,
                    what_to_do="move the timelines and backups of other clusters away; see `kvctl backup timelines`",
                )

    # Shipping and standby tasks

    async def _stand_by(self, coverage: Coverage | None, term: int) -> None:
        """Track how far another member has shipped, and take over when no member seems to ship."""
        standby = Standby(self._replica, coverage)
        while standby.idle_polls <= STANDBY_CHECKS:
            await self._attempt(standby.poll)
            await asyncio.sleep(SHIP_SECONDS)

        log.warning("the leader does not ship the log, so this member does; check its --backup-url")
        self._takeover_term = term
        self._takeover_until = self._replica.now() + STEP_IN_SECONDS

    async def _ship(self, root: Bucket, coverage: Coverage | None) -> None:
        """Run the tasks of a shipping member.

        If the cluster has no timeline yet, only propose one. `_supervise` then sees a new role and calls this again.
        """
        if coverage is None:
            await self._retry(lambda: self._begin_timeline(replaces=_NO_TIMELINE), RETRY_SECONDS_MAX)
            return

        writer = TimelineWriter(self._replica, self._storage, self._backups, coverage, self._role_tasks)
        await self._retry(lambda: writer.resume(root), RETRY_SECONDS_MAX)
        self._writer = writer

        self._role_tasks.start(
            self._repeat(lambda: self._write_heartbeat(writer), HEARTBEAT_SECONDS, RETRY_SECONDS_MAX)
        )
        self._role_tasks.start(self._keep_verifying(writer, coverage))
        self._role_tasks.start(
            self._repeat(lambda: self._renew_base_if_due(writer), CHECK_SECONDS, RENEW_RETRY_SECONDS_MAX)
        )
        self._role_tasks.start(self._repeat(lambda: self._prune_if_due(writer), CHECK_SECONDS, RETRY_SECONDS_MAX))
        await self._repeat(writer.ship, SHIP_SECONDS, RETRY_SECONDS_MAX)

    async def _write_heartbeat(self, writer: TimelineWriter) -> None:
        """Store a heartbeat. If the destination refuses it, record the problem, because the lag would not show it."""
        try:
            await writer.write_heartbeat()
        except BucketError as error:
            if not isinstance(error, Transient):
                self._heartbeat_problem = (
                    f"cannot overwrite `{ALIVE}`, so a restore may prefer a copy of this cluster: {error}"
                )
            raise
        self._heartbeat_problem = ""

    async def _keep_verifying(self, writer: TimelineWriter, coverage: Coverage) -> None:
        """Regularly check that the shipped files still exist, and more rarely that they can be read."""

        async def read_back() -> None:
            with suppress(Forbidden):  # `writer.resume` has already logged the missing permission
                await writer.read_back()

        read_at = self._replica.now() + READ_BACK_SECONDS
        while True:
            await asyncio.sleep(coverage.listing_seconds)
            await self._retry(writer.verify_listing, RETRY_SECONDS_MAX)
            if self._replica.now() >= read_at and await self._attempt(read_back):
                read_at = self._replica.now() + READ_BACK_SECONDS

    async def _begin_timeline(self, replaces: str) -> None:
        """Propose a new timeline name. If several members do, the first proposal wins, and `_supervise` notices it."""
        await self._features.require_level("log shipping", schema.LEVEL_DELIVERY)
        publish = self._peers.publication()
        name = new_name(self._replica.cluster_id, self._replica.agreed_time())
        publish.timeline.CopyFrom(TimelineChange(name=name, replaces=replaces))
        await self._replica.propose_one(Op.MEMBER_PUBLISH, publish.SerializeToString())

    async def _leave_timeline(self) -> None:
        assert self._coverage is not None
        name = self._coverage.timeline.name
        log.warning("the shipped log has entries that this cluster lacks, so a new timeline begins", old=name)
        await self._begin_timeline(replaces=name)

    async def _renew_base_if_due(self, writer: TimelineWriter) -> None:
        """Take a new base backup if one is due, and then have the older files pruned."""
        if writer.needs_base:
            await writer.renew_base()
            self._prune_at = _AT_ONCE

    async def _prune_if_due(self, writer: TimelineWriter) -> None:
        """Prune the shipped log when due. A failure waits for the next regular run, since deleting may be forbidden."""
        if self._replica.now() >= self._prune_at:
            self._prune_at = self._replica.now() + PRUNE_SECONDS
            await _if_permitted(writer.prune())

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
        """Run `work` and return whether it succeeded. A failure of the destination must never stop the member."""
        try:
            try:
                await work()
            except Diverged:
                await self._leave_timeline()
                return False
        except Exception as error:  # an escaping error would end the shipping task
            self._note_failure(error)
            return False
        return True

    def _note_failure(self, error: Exception) -> None:
        self.failures += 1
        self.last_failure = _reason_of(error)
        if self._replica.now() < self._warn_failure_at or error in INTERRUPTIONS:
            return

        self._warn_failure_at = self._replica.now() + WARN_SECONDS
        if isinstance(error, KvError) and error.code is Code.RESOURCE_EXHAUSTED:
            self._prune_at = _AT_ONCE  # pruning may make room
        log.warning("could not ship the log", reason=self.last_failure, lag_seconds=round(self.lag_seconds))


def _reason_of(error: Exception) -> str:
    if isinstance(error, KvError):
        return error.message
    if isinstance(error, BackupError | OSError):
        return str(error)
    return repr(error)


async def _watch_folder(identity: Identity) -> None:
    """Check a folder's identity regularly, and log each new problem.

    This records the identity before the first backup job runs, and keeps `identity.problem` up to date.
    """
    logged = ""
    while True:
        await in_daemon_thread(identity.refresh)
        if identity.problem not in ("", logged):
            log.warning("a backup folder needs attention", reason=identity.problem)
        logged = identity.problem
        await asyncio.sleep(FOLDER_SECONDS)


async def _if_permitted(deleting: Awaitable[None]) -> None:
    """Await a deletion, which may be forbidden, because write-only credentials are supported."""
    try:
        await deleting
    except Forbidden as error:
        log.info("old backups cannot be pruned; a lifecycle rule can do that instead", reason=str(error))
