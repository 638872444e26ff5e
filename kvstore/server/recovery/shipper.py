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
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, final

import structlog

from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.catalog import read_catalog
from kvstore.backup.complete.codec import BackupError
from kvstore.backup.complete.drivers import BucketError, Forbidden, Transient
from kvstore.backup.complete.identity import Identity, has_notes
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
from kvstore.server.recovery.parts import applied_entries
from kvstore.server.recovery.replay import entry_time
from kvstore.server.recovery.writer import Diverged, TimelineWriter
from kvstore.server.replica import INTERRUPTIONS, Replica
from kvstore.state.command import Op
from raft.storage.base import LogStorage

log = structlog.get_logger(__name__)

SHIP_SECONDS: Final = 2.0
HEARTBEAT_SECONDS: Final = 8.0  # below point_in_time.LOSS_SECONDS, so that a running cluster can be restored to now
CHECK_SECONDS: Final = 0.25
FOLDER_SECONDS: Final = 5.0  # the time between two checks of a folder's identity
PRUNE_SECONDS: Final = 3600.0
READ_BACK_SECONDS: Final = 3600.0
STOP_SECONDS: Final = 2.0  # how long a stopping member may take to ship its last entries
NAME_SECONDS: Final = 3.0
RETRY_SECONDS_MAX: Final = 4.0
RENEW_RETRY_SECONDS_MAX: Final = 60.0  # maximum delay before retrying a base backup; each try flushes the store
WARN_SECONDS: Final = 60.0
STALE_SECONDS: Final = 60.0  # a longer lag counts as stale; the alert KvstoreLogShippingLags uses the same limit
STANDBY_CHECKS: Final = 3  # a follower starts shipping after this many checks in a row find no new entries
STEP_IN_SECONDS: Final = 3600.0  # how long a follower ships after taking over, unless a new term begins
HELD_BYTES_MAX: Final = 256 << 20  # maximum bytes of unshipped Raft log that compaction retains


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
        config = replica.config
        location = config.backup_url or config.backup_dir
        self.failures = 0
        self.last_failure = ""  # the reason of the last failure
        self._identities: list[Identity] = []
        self._beat_problem = ""
        # At the first start after an upgrade or a restore, the folder is in use unless the setting is new. But a
        # restored member's --backup-dir is often on a new machine.
        timeline = replica.cluster.timeline()
        is_old = replica.store.feature_level < schema.LEVEL_TASK_INDEX
        is_upgraded = timeline and config.backup_log_retention and is_old and not has_notes(config.data_dir)
        may_be_used = bool(is_upgraded or (config.backup_url and not timeline and replica.cluster.lineage()))
        # The backup job shares these, so that it does not write to a folder that has vanished either.
        self.destination = self._checked(location, config.data_dir, may_be_used) if location else None
        self.local = self.destination
        self._local_identity = None
        if config.backup_url and config.backup_dir:  # the folder only holds copies, so it may be a temporary one
            self._local_identity = Identity(config.backup_dir, config.data_dir)
            self.local = Bucket(config.backup_dir, self._local_identity.refresh)
        self._root = self.destination if config.backup_log_retention else None
        self._is_new = not replica.store.applied_index
        self._replica = replica
        self._storage = storage
        self._backups = backups
        self._peers = peers
        self._features = features
        self._published = published
        self._writer: TimelineWriter | None = None
        self._supervisor = Background()
        self._session = Background()
        self._coverage: Coverage | None = None  # what the cluster's timeline can restore, once there is a timeline
        self._started = replica.now()
        self._oldest_write = (0, 0)  # cached (index, log time of the first write after that index)
        self._stepped_in = (0, 0.0)  # (term, end time) of this follower's takeover of shipping
        self._prune_at = replica.now() + PRUNE_SECONDS
        self._warn_at = 0.0
        self._warn_stale_at = self._started + WARN_SECONDS  # no warning at first: the first base backup takes time

    def _checked(self, location: str | Path, data_dir: Path, may_be_used: bool) -> Bucket:
        if (folder := Bucket(location).folder) is None:
            return Bucket(location)
        self._identities.append(identity := Identity(folder, data_dir, may_be_used=may_be_used))
        return Bucket(location, identity.check)

    @property
    def folder_problem(self) -> str:
        """Why the destination's folder is not to be trusted, and what to do, or "" if all is well."""
        return next((one.problem for one in self._identities if one.problem), "")

    @property
    def job_warning(self) -> str:
        return self.folder_problem or (self._local_identity.problem if self._local_identity else "")

    @property
    def is_heartbeat_refused(self) -> bool:
        return bool(self._beat_problem)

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
        if self._root is None:
            return 0.0
        if coverage is None or coverage.listed_at is None or any(one.is_unconfirmed for one in self._identities):
            return replica.now() - self._started
        since = self._unrestorable_since(coverage)
        lag = 0.0 if since is None else max((replica.log_time() - since) / 1e9, 0.001)
        unlisted = replica.now() - coverage.listed_at
        return max(lag, unlisted) if unlisted > max(STALE_SECONDS, 2 * coverage.audit_seconds) else lag

    def _unrestorable_since(self, coverage: Coverage) -> int | None:
        """Return the log time of the oldest write that cannot be restored, or None if there is none.

        If that write has been compacted out of the Raft log, return the time of the last restorable state instead.
        """
        store = self._replica.store
        if coverage.point is None:
            return started_at(coverage.timeline.name) + read_offset(store)
        safe = min(coverage.restorable, self._writer.shipped) if self._writer else coverage.restorable
        if safe >= store.applied_index:
            return None
        if self._oldest_write[0] != safe:
            entries = applied_entries(self._storage, store, safe + 1, store.applied_index)
            time = next(filter(None, map(entry_time, entries)), 0)
            if not time:
                return None if entries else coverage.point.time + read_offset(store)
            self._oldest_write = (safe, time)
        return self._oldest_write[1]

    @property
    def restorable_time(self) -> int:
        """The cluster time of the newest state that can be restored, or 0 if none is known."""
        return self._coverage.point.time if self._coverage and self._coverage.point else 0

    def status(self) -> ShippingStatus | None:
        if self._root is None:
            return None
        lag = self.lag_seconds
        problem = self.folder_problem or self._beat_problem
        if not problem and self.corrupt_files:
            problem = f"{self.corrupt_files} files are corrupt; run `kvctl backup verify --delete-corrupt DESTINATION`"
        return ShippingStatus(
            is_standby=self._writer is None and bool(self._replica.config.backup_url) and not self._replica.leads,
            restorable_time=self.restorable_time,
            lag_ms=math.ceil(lag * 1000),
            is_stale=lag > STALE_SECONDS,
            problem=problem,
        )

    async def compact(self, index: int) -> None:
        """Compact the log up to `index`, except for entries that may still have to be shipped."""
        if self._root is not None:
            shipped = self._writer.shipped if self._writer else self._coverage.next_part_after if self._coverage else 0
            needed_after = max(shipped, self._storage.first_index - 1)
            if needed_after < index and self._storage.bytes_after(needed_after) <= HELD_BYTES_MAX:
                index = needed_after
        await self._replica.node.compact(index)

    async def drop_past(self) -> bool:
        """Replace the shipped log in --backup-dir by a new base backup. Returns False if the caller must retry.

        A log at --backup-url belongs to the whole cluster, and is left alone.
        """
        if self._root is None or self._replica.config.backup_url:
            return True
        return self._writer is not None and await self._attempt(self._writer.drop_past)

    def start(self) -> None:
        if self.destination is not None:
            self._supervisor.start(self._supervise(self.destination))

    async def name_timeline(self) -> None:
        """Before a backup, try to give the cluster a timeline name, which identifies the cluster in its backups.

        This is done even if no log is shipped. It is skipped without a quorum, so that a backup still works then. It is
        also skipped at an older feature level, to keep a rollback to an older release possible.
        """
        replica = self._replica
        if (
            not replica.cluster.timeline()
            and replica.leader_id
            and replica.store.feature_level >= schema.LEVEL_DELIVERY
        ):
            with suppress(KvError, TimeoutError):
                async with asyncio.timeout(NAME_SECONDS):
                    await self._begin_timeline("")

    async def _supervise(self, root: Bucket) -> None:
        """Restart the shipping or standby tasks whenever this member's role or the timeline changes."""
        current = None
        is_shared = bool(self._replica.config.backup_url)
        await self._published.wait()
        if root.folder and self._root and self._is_new and is_shared and self._replica.cluster.timeline():
            await self._retry(partial(in_daemon_thread, self._identities[0].expect), RETRY_SECONDS_MAX)
        for identity in filter(None, [*self._identities, self._local_identity]):
            self._supervisor.start(_watch(identity))
        if self._root is None:
            return
        self._supervisor.start(self._check_permission(root))
        if self._replica.config.backup_on_bootstrap == "restore":
            self._supervisor.start(self._repeat(partial(self._check_choice, root), READ_BACK_SECONDS, WARN_SECONDS))
        while True:
            replica = self._replica
            name = replica.cluster.timeline()
            term = replica.node.term if is_shared else 0
            has_stepped_in = term == self._stepped_in[0] and replica.now() < self._stepped_in[1]
            ships = not is_shared or replica.leads or has_stepped_in
            if current != (name, term, ships):
                await self._session.stop()
                if current is None or name != current[0]:
                    self._coverage = Coverage(root, name, replica.now) if name else None
                    self._oldest_write = (0, 0)
                current = (name, term, ships)
                self._writer = None
                self._beat_problem = ""
                self._session.start(self._ship(root, self._coverage) if ships else self._stand_by(self._coverage, term))
            self._warn_if_stale()
            await asyncio.sleep(CHECK_SECONDS)

    async def stop(self) -> None:
        """Ship the last entries, if that is quick. Call it before the log is closed."""
        await self._supervisor.stop()
        await self._session.stop()
        if self._writer is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(STOP_SECONDS):
                    await self._attempt(self._writer.ship)

    def _warn_if_stale(self) -> None:
        """Warn about a stale shipped log even if no attempt has failed, since a hanging destination raises no error."""
        if self._replica.now() >= self._warn_stale_at and (lag := self.lag_seconds) > STALE_SECONDS:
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
            await _if_permitted(in_daemon_thread(lambda: root.delete(f"{FOLDER}/permission-check")))

    async def _check_choice(self, root: Bucket) -> None:
        """Warn in advance if --backup-on-bootstrap=restore would be unable to decide which backups to restore.

        That happens, for example, after a restore from a backup file, or when a staging cluster ships here too.
        """
        while not self.restorable_time:  # noqa: ASYNC110
            await asyncio.sleep(SHIP_SECONDS)
        with suppress(BackupError):  # shipping reports the destination's errors
            if problem := await in_daemon_thread(lambda: read_catalog(root.location).choice_needed()):
                log.warning(
                    "--backup-on-bootstrap=restore would fail",
                    reason=problem,
                    what_to_do="move the timelines and backups of other clusters away; see `kvctl backup timelines`",
                )

    # Shipping and standby tasks

    async def _stand_by(self, coverage: Coverage | None, term: int) -> None:
        """Track how far another member has shipped, and take over when no member seems to ship."""
        replica = self._replica
        idle_checks = 0
        audit_at = 0.0

        async def check() -> None:
            nonlocal idle_checks, audit_at
            checks = idle_checks
            idle_checks = 0
            if coverage is not None:
                before = (coverage.last, coverage.next_part_after)
                applied = replica.store.applied_index
                awaits_base = coverage.point is None or coverage.restorable < coverage.last
                if replica.now() >= audit_at or (awaits_base and coverage.is_cheap_to_list):
                    await coverage.list_all()
                    audit_at = replica.now() + coverage.audit_seconds
                elif applied > coverage.last:
                    await coverage.list_new()
                if (coverage.last, coverage.next_part_after) != before or applied <= coverage.last:
                    return
            if replica.leader_id:
                idle_checks = checks + 1

        while idle_checks <= STANDBY_CHECKS:
            await self._attempt(check)
            await asyncio.sleep(SHIP_SECONDS)
        log.warning("the leader does not ship the log, so this member does; check its --backup-url")
        self._stepped_in = (term, replica.now() + STEP_IN_SECONDS)

    async def _ship(self, root: Bucket, coverage: Coverage | None) -> None:
        if coverage is None:
            await self._retry(lambda: self._begin_timeline(""), RETRY_SECONDS_MAX)
            return
        writer = TimelineWriter(self._replica, self._storage, self._backups, coverage, self._session)
        await self._retry(lambda: writer.resume(root), RETRY_SECONDS_MAX)
        self._writer = writer
        self._session.start(self._repeat(lambda: self._beat(writer), HEARTBEAT_SECONDS, RETRY_SECONDS_MAX))
        self._session.start(self._audit(writer, coverage))
        self._session.start(self._repeat(lambda: self._renew(writer), CHECK_SECONDS, RENEW_RETRY_SECONDS_MAX))
        self._session.start(self._repeat(lambda: self._prune(writer), CHECK_SECONDS, RETRY_SECONDS_MAX))
        await self._repeat(writer.ship, SHIP_SECONDS, RETRY_SECONDS_MAX)

    async def _beat(self, writer: TimelineWriter) -> None:
        """Store a heartbeat, and report if that is refused, since the lag does not show it."""
        try:
            await writer.beat()
        except BucketError as error:
            if not isinstance(error, Transient):
                self._beat_problem = (
                    f"cannot overwrite `{ALIVE}`, so a restore may prefer a copy of this cluster: {error}"
                )
            raise
        self._beat_problem = ""

    async def _audit(self, writer: TimelineWriter, coverage: Coverage) -> None:
        async def read_back() -> None:
            with suppress(Forbidden):  # `writer.resume` has already logged the missing permission
                await writer.read_back()

        read_at = self._replica.now() + READ_BACK_SECONDS
        while True:
            await asyncio.sleep(coverage.audit_seconds)
            await self._retry(writer.audit, RETRY_SECONDS_MAX)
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
        await self._begin_timeline(name)

    async def _renew(self, writer: TimelineWriter) -> None:
        if writer.needs_base:
            await writer.renew()
            self._prune_at = 0.0

    async def _prune(self, writer: TimelineWriter) -> None:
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
            self.failures += 1
            known = str(error) if isinstance(error, BackupError | OSError) else repr(error)
            self.last_failure = error.message if isinstance(error, KvError) else known
            if self._replica.now() >= self._warn_at and error not in INTERRUPTIONS:
                self._warn_at = self._replica.now() + WARN_SECONDS
                if isinstance(error, KvError) and error.code is Code.RESOURCE_EXHAUSTED:
                    self._prune_at = 0.0
                log.warning("could not ship the log", reason=self.last_failure, lag_seconds=round(self.lag_seconds))
            return False
        return True


async def _watch(identity: Identity) -> None:
    """Check a folder regularly, so that it is known before the first backup job, and its problem is up to date."""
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
