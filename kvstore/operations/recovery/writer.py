"""Appends a member's entries to a timeline. writer_loops.py decides when each method runs.

A *timeline* is one cluster's shipped log: *base backups* of the whole state, and *parts*, which are files of
consecutive log entries. A file's `last` is the index of its last entry. The `Coverage` knows which files exist and what
they can restore. An entry's *fingerprint*, its term and time, tells it from the entry that a clone of the cluster has
at the same index.

Entries carry the *log time*. Files carry the *cluster time*, which is lower by `read_offset`: the amount by which
operators have set the clock back.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final, final

import structlog

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.common.times import shown_ns
from kvstore.errors import KvError
from kvstore.operations.backup.complete import pruning
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.catalog import is_encrypted
from kvstore.operations.backup.complete.codec import UNCHECKED_PLAINTEXT, missing_key
from kvstore.operations.backup.complete.drivers import Forbidden
from kvstore.operations.backup.complete.timeline import Heartbeat, Part, PartHeader
from kvstore.operations.recovery.backups import Backups
from kvstore.operations.recovery.base_writer import BaseWriter
from kvstore.operations.recovery.coverage import Coverage
from kvstore.operations.recovery.encryption_keys import EncryptionKeys
from kvstore.operations.recovery.parts import applied_entries, encode_entries, fingerprint
from kvstore.operations.recovery.replay import entry_time
from kvstore.operations.recovery.timeline_checks import TimelineChecker
from kvstore.operations.recovery.uploads import StoreKeyCounter, require_room
from kvstore.store.background import Background
from kvstore.store.membership.own_limits import limits_of
from kvstore.store.replica import Replica
from kvstore.store.space.agreement import LimitAgreement
from kvstore.store.state.cluster.limits import most_generous
from kvstore.store.state.mvcc.history.time_corrections import read_offset
from raft.storage.base import LogStorage
from raft.types import Entry

log = structlog.get_logger(__name__)

_END_UNKNOWN: Final = 0  # the `shipped_index` until `resume` has found where the timeline ends


@final
class TimelineWriter:
    """Writes one timeline. Call `resume` first; the other methods may run concurrently.

    All methods may raise BackupError, KvError and OSError.
    """

    def __init__(
        self,
        replica: Replica,
        limits: LimitAgreement,
        storage: LogStorage,
        backups: Backups,
        coverage: Coverage,
        background: Background,
    ) -> None:
        self.shipped_index = _END_UNKNOWN  # the entries up to this index have been shipped or skipped
        self._replica = replica
        self._limits = limits
        self._store = replica.store
        self._storage = storage
        self._backups = backups
        self._coverage = coverage
        self._timeline = coverage.timeline
        self._bucket = coverage.timeline.bucket
        self._key_counter = StoreKeyCounter(replica.store, background)
        self._encryption_keys = EncryptionKeys()
        self._bases = BaseWriter(replica, backups, coverage, self._encryption_keys, self._key_counter)
        self._checker = TimelineChecker(replica, storage, coverage, self._bases, self._encryption_keys)

        self._shipped_fingerprint = ""  # the fingerprint of entry `shipped_index`, if it is known
        self._shipping = asyncio.Lock()  # held from reading entries until their part is stored
        self._renewing = asyncio.Lock()

    async def resume(self, root: Bucket) -> None:
        """Find where the timeline ends. `root` is the destination that holds all timelines. Raises Diverged."""
        self._encryption_keys.reset(await in_daemon_thread(self._backups.key))
        await self.verify_listing()
        # An empty timeline begins at the current state, which its first base backup will hold.
        self.shipped_index = self._coverage.chain.next_part_after or self._store.applied_index

        try:
            await self.read_back()
            await self._refuse_plaintext_among_encrypted(root)
        except Forbidden as error:
            log.info("cannot read the shipped log back, so a new base backup is taken", reason=str(error))
            if self._is_plaintext:
                log.warning(UNCHECKED_PLAINTEXT, to=root.location)
            self._bases.request()
        log.info("shipping the log", to=self._bucket.location, index=self.shipped_index)

    # Checks

    @property
    def _is_plaintext(self) -> bool:
        return self._encryption_keys.for_next_part is None

    async def _refuse_plaintext_among_encrypted(self, root: Bucket) -> None:
        """A new timeline has no files that could show a missing key, so look at the rest of the destination."""
        is_new = self._coverage.chain.base is None
        if not is_new or not self._is_plaintext:
            return
        if await in_daemon_thread(partial(is_encrypted, root, self._timeline.name)):
            raise missing_key(root.location)

    async def verify_listing(self) -> None:
        """Notice files that have vanished or come from a clone, and a changed encryption key. Raises Diverged."""
        await self._checker.check_listing()
        is_resuming = self.shipped_index == _END_UNKNOWN
        if is_resuming:
            self._checker.trust_listed_parts()  # `resume` goes on to read the last one back
        else:
            await self._checker.check_for_clone()
        await self._bases.request_if_key_changed()

    async def read_back(self) -> None:
        """Read the last part, and the beginning of the newest usable base backup. Raises Diverged."""
        decryption_keys = await in_daemon_thread(self._backups.decryption_keys)
        part = self._coverage.chain.last_part
        if part is not None:
            last_fingerprint = await self._checker.check_part(part, decryption_keys)
            if last_fingerprint and part.last == self.shipped_index:
                self._shipped_fingerprint = last_fingerprint
        await self._checker.check_base(decryption_keys)

    async def write_heartbeat(self) -> None:
        """Store a heartbeat, unless the cluster has no quorum."""
        time = self._cluster_time()
        with suppress(KvError):
            await self._replica.linearizable()
            await in_daemon_thread(partial(self._timeline.write_heartbeat, Heartbeat(time, self._store.applied_index)))

    def _cluster_time(self) -> int:
        """Return the cluster's time in nanoseconds, but no later time than a majority of the clocks confirms."""
        return min(self._replica.agreed_time(), self._replica.log_time() - read_offset(self._store))

    # Parts

    async def ship(self) -> None:
        """Ship everything that has been applied by now."""
        applied = self._store.applied_index
        while self.shipped_index < applied:
            has_gap = self._coverage.chain.restorable_index < self.shipped_index
            if has_gap and self._bases.lacks_room:
                # The shipped log has a gap, so these entries are useless until there is a new base backup. Skip them,
                # to leave the disk space for that backup.
                self._skip_entries()
                return
            async with self._shipping:
                self._encryption_keys.forget_shipped(self.shipped_index)
                entries = await self._next_entries(self._encryption_keys.end_of_next_part(applied))
                if entries:
                    await self._write_part(entries)
                else:
                    self._skip_entries()

    def _skip_entries(self) -> None:
        """Continue after entries that cannot be shipped."""
        if self._coverage.chain.restorable_index > self.shipped_index:
            # Other files, such as a newer base backup, already cover the missing entries.
            self.shipped_index = self._coverage.chain.restorable_index
        else:
            # This leaves a gap, which makes a new base backup due.
            self.shipped_index = self._store.applied_index
            if not self._bases.lacks_room:  # otherwise `ship` has skipped the entries on purpose
                log.warning("entries left the log before they were shipped, so a new base backup is taken")
        self._shipped_fingerprint = ""

    async def _next_entries(self, last_index: int) -> list[Entry]:
        """Read as many entries as can be uploaded in a few seconds, so that a backlog becomes restorable in steps."""
        entries: list[Entry] = []
        next_index = self.shipped_index + 1
        bytes_left = self._bucket.link.window  # what the connection to the destination carries in that time
        while next_index <= last_index and bytes_left > 0:
            batch = applied_entries(self._storage, self._store, next_index, last_index, bytes_left)
            if not batch:
                break
            entries += batch
            next_index += len(batch)
            bytes_left -= sum([len(entry.data) for entry in batch])
            await asyncio.sleep(0)
        return entries

    async def _write_part(self, entries: list[Entry]) -> None:
        size = sum([len(entry.data) for entry in entries])
        part = Part(last=entries[-1].index, first=entries[0].index, data_bytes=size, time=self._end_time(entries))
        last_fingerprint = fingerprint(entries[-1])
        header = PartHeader(
            timeline=self._timeline.name,
            previous=self._shipped_fingerprint,
            last=last_fingerprint,
            keys=await self._key_counter.recent_count(),
        )
        encryption_key = self._encryption_keys.for_next_part

        await require_room(self._bucket, self._store, size)
        await self._bases.request_if_key_changed()
        stored = await in_daemon_thread(
            lambda: self._timeline.write_part(part, header, encode_entries(entries), encryption_key)
        )

        self.shipped_index = part.last
        self._shipped_fingerprint = last_fingerprint
        self._checker.trust(stored)
        self._coverage.add(stored)

    def _end_time(self, entries: list[Entry]) -> int:
        """Return the cluster time at the end of these entries."""
        log_time = self._store.last_entry_time
        for entry in reversed(entries):
            if time := entry_time(entry):  # an entry without requests has no time
                log_time = time
                break
        return max(log_time - read_offset(self._store), 0)

    # Base backups

    @property
    def needs_base(self) -> bool:
        return self._bases.is_due(self.shipped_index)

    async def renew_base(self) -> None:
        """Write a new base backup."""
        async with self._renewing:
            await self._bases.write()

    async def drop_past(self) -> None:
        """Write a new base backup, and delete every file from before it, since those may hold erased values."""
        async with self._renewing:
            # If there are base backups, write a new one before deleting them. Without any base backup, the old files
            # cannot be restored anyway.
            if await in_daemon_thread(self._timeline.bases):
                await self._bases.write()
            async with self._shipping:
                base = self._coverage.chain.base
                index = base.last if base else self.shipped_index
                await in_daemon_thread(lambda: pruning.drop_before(self._timeline, index))
        log.info("an erasure has replaced the shipped log, so earlier points in time cannot be restored from it")

    async def prune(self) -> None:
        """Delete the files that are older than the cluster's retention, and newer ones too if the disk is short."""
        limits = self._limits.agreed()
        since = 0
        if limits is not None:
            # A learner's setting is not part of the cluster's limits, and it may be the only member that ships.
            limits = most_generous([limits, limits_of(self._replica.config)])
            since = self._cluster_time() - limits.backup_log_retention_ms * 1_000_000
        store_bytes = self._store.engine.size_bytes()
        unusable = self._coverage.unreadable | self._coverage.marked_corrupt
        shortened_to = await in_daemon_thread(lambda: pruning.prune_log(self._timeline, since, store_bytes, unusable))
        if shortened_to is not None:  # the base backup at which the log now begins, within the retention period
            log.warning("pruned the shipped log early to save disk space", restorable_since=shown_ns(shortened_to.time))
