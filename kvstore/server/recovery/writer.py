"""Appends one member's applied entries to a timeline, and renews its base backup. shipper.py decides when."""

import asyncio
from datetime import timedelta
from typing import Final, final

import structlog

from kvstore.backup.bucket import Bucket, BucketError
from kvstore.backup.codec import BackupError
from kvstore.common.room import require_disk
from kvstore.common.times import shown_ns
from kvstore.errors import KvError
from kvstore.mvcc.history.records import last_time
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.server.data.backups import Backups
from kvstore.server.recovery import pruning
from kvstore.server.recovery.daemon_threads import in_daemon_thread
from kvstore.server.recovery.replay import entry_time
from kvstore.server.recovery.timeline import Base, Contents, Part, Timeline, fingerprint, last_restorable
from kvstore.server.replica import Replica
from raft.errors import Compacted
from raft.storage.base import LogStorage
from raft.types import Entry

log = structlog.get_logger(__name__)

PART_BYTES: Final = 16 << 20  # of entries; this bounds the memory that shipping takes
READ_BYTES: Final = 256 << 10  # of entries that are read in one turn of the event loop
PART_TIMEOUT: Final = timedelta(seconds=30)
# A new base backup is due after this much log, unless the store is larger: then copying it would cost more than replay.
RENEW_BYTES: Final = 256 << 20
RENEW_PARTS: Final = 10_000
RENEW_SECONDS: Final = 86_400.0


class Diverged(Exception):
    """The timeline has entries that this cluster never had, as after its disks were reset to an earlier state."""


@final
class TimelineWriter:
    """Call `resume` first. The other methods may run side by side. They raise BackupError, KvError and OSError."""

    def __init__(self, replica: Replica, storage: LogStorage, backups: Backups, root: Bucket, name: str) -> None:
        self.name = name
        self.shipped = 0  # the index of the last entry that needs no shipping
        self.restorable = 0  # the last entry that a base backup and an unbroken chain of parts reach
        self._replica = replica
        self._store = replica.store
        self._storage = storage
        self._backups = backups
        self._bucket = Timeline.of(root, name).bucket  # with the longer timeout that base backups need
        self._timeline = Timeline.of(root, name, PART_TIMEOUT)
        self._base: Base | None = None  # the newest one
        self._parts: list[Part] = []  # after that base backup
        self._data_bytes = 0  # in these parts
        self._previous = ""  # the fingerprint of entry `shipped`, if it is known
        self._key: bytes | None = None  # of that base backup; a restore takes one key for all its files
        self._lacks_room = False  # for a base backup
        self._shipping = asyncio.Lock()  # held from reading entries until their part is stored
        self._renewing = asyncio.Lock()

    async def resume(self) -> None:
        """Find where the timeline ends. Raises Diverged."""
        bases = await in_daemon_thread(self._timeline.bases)
        if bases:
            self._parts = await in_daemon_thread(lambda: self._timeline.parts(bases[-1].last))
            self._set_base(bases[-1])
        self.shipped = self._parts[-1].last if self._parts else self.restorable
        if self.shipped > self._store.applied_index:
            await self._replica.linearizable()
            if self.shipped > self._store.applied_index:
                raise Diverged
        if self._parts:
            await self._check_last_part()
        elif not bases:
            self.shipped = self._store.applied_index
        if bases and self.restorable:
            await self._check_key([bases[-1], *self._parts[-1:]])
        log.info("shipping the log", to=self._bucket.location, index=self.shipped)

    async def _check_last_part(self) -> None:
        part = self._parts[-1]
        try:
            self._previous = await in_daemon_thread(lambda: self._timeline.check(part))
        except BucketError:
            raise
        except BackupError as error:
            log.warning("the shipped log is corrupt, so a new base backup is taken", reason=str(error))
            self.restorable = 0
            return
        if any(fingerprint(own) != self._previous for own in self._read(part.last, part.last) or ()):
            raise Diverged

    async def _check_key(self, files: list[Base | Part]) -> None:
        key = self._key = await in_daemon_thread(self._backups.key)
        if not await in_daemon_thread(lambda: all(self._timeline.fits_key(file, key) for file in files)):
            log.warning("the shipped log is corrupt or has another key, so a new base backup is taken")
            self.restorable = 0

    def _set_base(self, base: Base) -> None:
        self._base = base
        self._parts = [part for part in self._parts if part.last > base.last]
        self._data_bytes = sum([part.data_bytes for part in self._parts])
        self.restorable = last_restorable(base, self._parts)

    # Parts

    async def ship(self) -> None:
        """Ship everything that has been applied by now."""
        applied = self._store.applied_index
        while self.shipped < applied:
            if self._lacks_room and (self._base is None or self.restorable < self.shipped):
                self._skip()  # no base backup leads to these entries, and they would take the room that one needs
                return
            async with self._shipping:
                entries = await self._next_entries(applied)
                if not entries:
                    self._skip()
                    log.warning("entries left the log before they were shipped, so a new base backup is taken")
                    return
                await self._write_part(entries)

    def _skip(self) -> None:
        self.shipped, self._previous = self._store.applied_index, ""

    async def _next_entries(self, high: int) -> list[Entry]:
        entries: list[Entry] = []
        low, size = self.shipped + 1, 0
        while low <= high and size < PART_BYTES and (found := self._read(low, high)):
            entries += found
            low += len(found)
            size += sum([len(entry.data) for entry in found])
            await asyncio.sleep(0)
        return entries

    def _read(self, low: int, high: int) -> list[Entry] | None:
        """Return the first few of these applied entries, or None if the log does not have them any more."""
        storage, store = self._storage, self._store
        try:
            # While a snapshot is being installed, the log may still hold uncommitted entries below the applied index.
            if store.applied_index > storage.last_index or storage.term_at(store.applied_index) != store.applied_term:
                return None
            return storage.entries(low, high, READ_BYTES)
        except Compacted:
            return None

    async def _write_part(self, entries: list[Entry]) -> None:
        time = next(filter(None, map(entry_time, reversed(entries))), self._store.last_entry_time)
        size = sum([len(entry.data) for entry in entries])
        part = Part(entries[-1].index, entries[0].index, size, max(time - read_offset(self._store), 0))
        contents = Contents(self.name, self._previous, entries, False)
        await self._require_room(size)
        key = await in_daemon_thread(self._backups.key)
        await in_daemon_thread(lambda: self._timeline.write(part, contents, key))
        self.shipped, self._previous = part.last, fingerprint(entries[-1])
        self._parts.append(part)
        self._data_bytes += size
        if key == self._key and part.first - 1 <= self.restorable < part.last:
            self.restorable = part.last

    async def _require_room(self, size: int) -> None:
        folder, store_bytes = self._bucket.folder, self._store.engine.size_bytes()
        if folder is not None:
            await in_daemon_thread(
                lambda: require_disk("ship the log", folder, size, reserve=pruning.reserve_bytes(folder, store_bytes))
            )

    # Base backups

    @property
    def needs_base(self) -> bool:
        if self._base is None or self.restorable < self.shipped:
            return True
        seconds = min(RENEW_SECONDS, self._replica.config.backup_log_retention)
        return bool(self._parts) and (
            len(self._parts) >= RENEW_PARTS
            or self._data_bytes >= max(RENEW_BYTES, self._base.size)
            or self._parts[-1].time - self._base.time >= seconds * 1e9
        )

    async def renew(self) -> None:
        """Write a new base backup."""
        async with self._renewing:
            await self._write_base()

    async def _write_base(self) -> None:
        try:
            await self._require_room(self._store.engine.size_bytes())
        except KvError:
            self._lacks_room = True
            raise
        self._lacks_room = False
        key = self._backups.key()
        async with self._backups.checkpoint() as checkpoint:
            header = checkpoint.header
            base = Base(header.index, header.revision, max(last_time(self._store), 0), header.store_bytes)
            await in_daemon_thread(lambda: self._bucket.put(base.name, checkpoint.encoded(key)))
        if key != self._backups.key():
            raise BackupError("the key has changed while a base backup was written")
        self._key = key
        self._set_base(base)

    async def drop_past(self) -> None:
        """Write a new base backup, and delete every file from before it."""
        async with self._renewing:
            if await in_daemon_thread(self._timeline.bases):  # otherwise nothing can be restored, so nothing is lost
                await self._write_base()
            async with self._shipping:
                index = self._base.last if self._base else self.shipped
                await in_daemon_thread(lambda: pruning.drop_before(self._timeline, index))

    async def prune(self) -> None:
        since = min(self._replica.agreed_time(), self._replica.log_time() - read_offset(self._store))
        since -= int(self._replica.config.backup_log_retention * 1e9)
        store_bytes = self._store.engine.size_bytes()
        expected = self.restorable
        pruned = await in_daemon_thread(lambda: pruning.prune(self._timeline, since, store_bytes))
        if pruned.restorable < expected:
            log.warning("files of the shipped log are missing, so a new base backup is taken", index=pruned.restorable)
            self.restorable = 0
        if pruned.is_early:
            log.warning("pruned the shipped log early to save disk space", restorable_since=shown_ns(pruned.since))
