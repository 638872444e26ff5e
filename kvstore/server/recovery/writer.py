"""Appends a member's entries to a timeline, checks it, and renews its base backup. See writer_loops.py.

A *timeline* is one cluster's shipped log: *base backups* of the whole state, and *parts*, which are files of
consecutive log entries. A file's `last` is the index of its last entry. The `Coverage` knows which files exist and what
they can restore. An entry's *fingerprint*, its term and time, tells it from the entry that a clone of the cluster has
at the same index.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, TypeVar, final

import structlog

from kvstore.backup.complete import pruning
from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.catalog import is_encrypted
from kvstore.backup.complete.codec import UNCHECKED_PLAINTEXT, BackupError, KeyNeeded, missing_key
from kvstore.backup.complete.drivers import Forbidden, is_fault_of_file
from kvstore.backup.complete.timeline import Base, Heartbeat, Part, PartHeader, Timeline, body_of
from kvstore.common.room import require_disk
from kvstore.common.times import shown_ns
from kvstore.errors import KvError
from kvstore.mvcc.history.records import last_time
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.mvcc.reads.range import count_keys
from kvstore.mvcc.store import MvccStore
from kvstore.server.background import Background
from kvstore.server.data.backups import Backups
from kvstore.server.recovery.coverage import Coverage
from kvstore.server.recovery.daemon_threads import in_daemon_thread
from kvstore.server.recovery.parts import applied_entries, encode_entries, fingerprint
from kvstore.server.recovery.replay import entry_time
from kvstore.server.replica import Replica
from raft.storage.base import LogStorage
from raft.types import Entry

log = structlog.get_logger(__name__)

T = TypeVar("T")

# A new base backup is due when the log shipped since the last backup is larger than both RENEW_BYTES and that backup.
# For a smaller log, copying the store would cost more than replaying the log.
RENEW_BYTES: Final = 256 << 20
# A new base backup is also due after RENEW_PARTS parts, or when the parts span RENEW_SECONDS.
RENEW_PARTS: Final = 10_000
RENEW_SECONDS: Final = 86_400.0
COUNT_SECONDS: Final = 0.05  # how long an upload waits for a new key count before it uses the previous count
# Stands for the key of an unencrypted file. None cannot be used, since it means that a file is unreadable.
_UNENCRYPTED: Final = b""


class Diverged(Exception):
    """The shipped log has entries that this cluster lacks, for example because its disks were rolled back."""


class _KeyPeriod(NamedTuple):
    """The encryption key for the entries after a log index."""

    after: int
    key: bytes | None


@final
class _EncryptionKeys:
    """Knows which key encrypts which log entries. A key of None means that they are not encrypted.

    The key changes only at a base backup, so that any point in time can be restored with a single key. For example, a
    base backup at index 500 has a new key while only 400 entries are shipped. The entries 401 to 500 then still get the
    old key, like the older base backup that they follow.
    """

    def __init__(self, key: bytes | None) -> None:
        self._periods = [_KeyPeriod(after=0, key=key)]  # oldest first

    @property
    def for_next_part(self) -> bytes | None:
        return self._periods[0].key

    @property
    def newest(self) -> bytes | None:
        return self._periods[-1].key

    def change_after(self, index: int, key: bytes | None) -> None:
        self._periods.append(_KeyPeriod(index, key))

    def forget_shipped(self, shipped_index: int) -> None:
        """Forget the keys whose entries have all been shipped."""
        while len(self._periods) > 1 and self._periods[1].after <= shipped_index:
            del self._periods[0]

    def end_of_next_part(self, applied_index: int) -> int:
        """Return the last index that the next part may have. A part has one key, so it ends where the key changes."""
        key_changes = [period.after for period in self._periods[1:]]
        return min([applied_index, *key_changes])


@final
class _StoreKeyCounter:
    """Counts the keys in the store, which helps operators tell timelines apart. Only the first count can be slow."""

    def __init__(self, store: MvccStore, background: Background) -> None:
        self._store = store
        self._background = background
        self._last_count: int | None = None
        self._counting: asyncio.Task[None] | None = None

    async def recent_count(self) -> int | None:
        """Count again. If that takes longer than COUNT_SECONDS, return the previous count, if there is one."""
        if self._counting is None or self._counting.done():
            self._counting = self._background.start(self._count())
        await asyncio.wait([self._counting], timeout=COUNT_SECONDS)
        return self._last_count

    async def _count(self) -> None:
        self._last_count = await count_keys(self._store)


@final
class TimelineWriter:
    """Writes one timeline. Call `resume` first; the other methods may run concurrently.

    All methods may raise BackupError, KvError and OSError.
    """

    def __init__(
        self, replica: Replica, storage: LogStorage, backups: Backups, coverage: Coverage, background: Background
    ) -> None:
        self.shipped_index = 0  # the entries up to this index have been shipped or skipped
        self._replica = replica
        self._store = replica.store
        self._storage = storage
        self._backups = backups
        self._coverage = coverage
        self._timeline = coverage.timeline
        self._bucket = coverage.timeline.bucket
        self._store_keys = _StoreKeyCounter(replica.store, background)

        self._shipped_fingerprint = ""  # the fingerprint of entry `shipped_index`, if it is known
        self._encryption_keys = _EncryptionKeys(key=None)  # `resume` reads the real key
        self._is_base_requested = False  # set when the encryption key has changed, or a file cannot be read
        # The parts that this member has written or already accepted. They are not checked again for coming from a
        # clone.
        self._own_parts: set[Part] = set()
        self._lacks_room_for_base = False
        self._shipping = asyncio.Lock()  # held from reading entries until their part is stored
        self._renewing = asyncio.Lock()

    async def resume(self, root: Bucket) -> None:
        """Find where the timeline ends. `root` is the destination that holds all timelines. Raises Diverged."""
        self._encryption_keys = _EncryptionKeys(await in_daemon_thread(self._backups.key))
        await self.verify_listing()
        # An empty timeline begins at the current state, which its first base backup will hold.
        self.shipped_index = self._coverage.chain.next_part_after or self._store.applied_index

        try:
            await self.read_back()
            # A new timeline has no files yet, so it cannot show whether the destination is encrypted.
            is_new_and_plain = self._coverage.chain.base is None and self._encryption_keys.for_next_part is None
            if is_new_and_plain and await in_daemon_thread(partial(is_encrypted, root, self._timeline.name)):
                raise missing_key(root.location)
        except Forbidden as error:
            log.info("cannot read the shipped log back, so a new base backup is taken", reason=str(error))
            if self._encryption_keys.for_next_part is None:
                log.warning(UNCHECKED_PLAINTEXT, to=root.location)
            self._is_base_requested = True
        log.info("shipping the log", to=self._bucket.location, index=self.shipped_index)

    # Checks

    async def verify_listing(self) -> None:
        """List the timeline's files again, since some may have vanished. Raises Diverged."""
        coverage = self._coverage
        restorable_before = self._coverage.chain.restorable_index
        await coverage.list_all()
        if coverage.chain.restorable_index < restorable_before:
            log.warning(
                "shipped files are gone or corrupt, so a new base backup is taken",
                index=coverage.chain.restorable_index,
            )
        if coverage.chain.last_index > self._store.applied_index:
            await self._replica.linearizable()  # this member may merely be behind
            if coverage.chain.last_index > self._store.applied_index:
                raise Diverged
        await self._check_for_clone()
        await self._notice_key_change()

    async def _check_for_clone(self) -> None:
        """Compare the newest parts that this member has not written with its own log. Raises Diverged.

        A cloned machine ships to the same timeline. If the clone is behind this cluster, the indexes of its parts look
        plausible, and only a comparison of the entries can detect it.
        """
        listed = set(self._coverage.chain.parts)
        is_resuming = self.shipped_index == 0
        if not is_resuming:  # `resume` compares the last part itself
            foreign = sorted(listed - self._own_parts)
            with suppress(Forbidden):
                # Check the last two parts, because the newest may be this member's own, whose upload has not returned
                # yet.
                for part in foreign[-2:]:
                    await self._verify_last_entry(part, keys=(), with_body=False)
        self._own_parts |= listed
        self._own_parts.intersection_update(self._coverage.chain.parts)  # forget the parts that are no longer listed

    async def read_back(self) -> None:
        """Read the last part, and the beginning of the newest usable base backup. Raises Diverged."""
        keys = await in_daemon_thread(self._backups.decryption_keys)
        coverage = self._coverage
        part = coverage.chain.last_part
        if part is not None:
            # If the part ends before the base backup, read only its header. Restoring the latest state does not need
            # such a part, and it may be encrypted with an earlier key.
            is_needed = coverage.chain.base is None or part.last > coverage.chain.base.last
            last_fingerprint = await self._verify_last_entry(part, keys, with_body=is_needed)
            if last_fingerprint and part.last == self.shipped_index:
                self._shipped_fingerprint = last_fingerprint

        await self._read_back_base(keys)

    async def _read_back_base(self, keys: Sequence[bytes]) -> None:
        """Request a new base backup unless the newest one is readable and has the current encryption key."""
        while (base := self._coverage.chain.base) is not None:
            base_key = await self._read_or_discard(base, partial(_encryption_key_of, self._timeline, base, keys))
            # None means that the base backup was discarded as unusable. The chain then has the next older one.
            if base_key is None:
                self._is_base_requested = True
                continue

            current_key = self._encryption_keys.newest or _UNENCRYPTED
            if base_key != current_key:
                self._is_base_requested = True
            return

    async def _verify_last_entry(self, part: Part, keys: Sequence[bytes], *, with_body: bool) -> str | None:
        """Raise Diverged if a part's last entry differs from the one in this member's log.

        Returns the fingerprint of that entry, or None if the part is unusable.
        """
        shipped_fingerprint = await self._read_or_discard(
            part, partial(_last_fingerprint, self._timeline, part, keys, with_body)
        )
        own_entries = applied_entries(self._storage, self._store, part.last, part.last)
        if shipped_fingerprint and own_entries and fingerprint(own_entries[0]) != shipped_fingerprint:
            raise Diverged
        return shipped_fingerprint

    async def _read_or_discard(self, file: Base | Part, read: Callable[[], T]) -> T | None:
        """Return the result of `read`. If the file is unusable, treat it as missing from now on and return None."""
        try:
            return await in_daemon_thread(read)
        # Fail if the encryption key is missing. Treating the file as lost would trigger a new base backup, which would
        # be uploaded unencrypted.
        except KeyNeeded as error:
            raise missing_key(self._bucket.location) from error
        except BackupError as error:
            if not is_fault_of_file(error):
                raise
            log.warning("a file of the shipped log is unusable", reason=str(error))
        self._coverage.unreadable.add(file.name)
        await self._coverage.list_all()
        return None

    async def _notice_key_change(self) -> None:
        if await in_daemon_thread(self._backups.key) != self._encryption_keys.newest:
            self._is_base_requested = True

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
            if self._lacks_room_for_base and self._coverage.chain.restorable_index < self.shipped_index:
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
            self.shipped_index = self._coverage.chain.restorable_index
        else:
            self.shipped_index = self._store.applied_index
            if not self._lacks_room_for_base:
                log.warning("entries left the log before they were shipped, so a new base backup is taken")
        self._shipped_fingerprint = ""

    async def _next_entries(self, high: int) -> list[Entry]:
        """Read as many entries as can be uploaded in a few seconds, so that a backlog becomes restorable in steps."""
        entries: list[Entry] = []
        low = self.shipped_index + 1
        room = self._bucket.link.window  # in bytes
        while low <= high and room > 0:
            batch = applied_entries(self._storage, self._store, low, high, room)
            if not batch:
                break
            entries += batch
            low += len(batch)
            room -= sum([len(entry.data) for entry in batch])
            await asyncio.sleep(0)
        return entries

    async def _write_part(self, entries: list[Entry]) -> None:
        times = (entry_time(entry) for entry in reversed(entries))
        log_time = next(filter(None, times), self._store.last_entry_time)  # an entry without requests has no time
        size = sum([len(entry.data) for entry in entries])
        cluster_time = max(log_time - read_offset(self._store), 0)
        part = Part(last=entries[-1].index, first=entries[0].index, data_bytes=size, time=cluster_time)
        header = PartHeader(
            self._timeline.name,
            self._shipped_fingerprint,
            fingerprint(entries[-1]),
            await self._store_keys.recent_count(),
        )
        key = self._encryption_keys.for_next_part

        await self._require_room(size)
        await self._notice_key_change()
        stored = await in_daemon_thread(lambda: self._timeline.write_part(part, header, encode_entries(entries), key))

        self.shipped_index = part.last
        self._shipped_fingerprint = header.last
        self._own_parts.add(stored)
        self._coverage.add(stored)

    async def _require_room(self, size: int) -> None:
        folder = self._bucket.folder
        store_bytes = self._store.engine.size_bytes()
        if folder is not None:
            await in_daemon_thread(
                lambda: require_disk("ship the log", folder, size, reserve=pruning.reserve_bytes(folder, store_bytes))
            )

    # Base backups

    @property
    def needs_base(self) -> bool:
        chain = self._coverage.chain
        if chain.base is None or chain.restorable_index < self.shipped_index or self._is_base_requested:
            return True
        if not chain.parts:
            return False
        if len(chain.parts) >= RENEW_PARTS:
            return True
        if chain.data_bytes >= max(RENEW_BYTES, chain.base.size):
            return True
        seconds_max = min(RENEW_SECONDS, self._replica.config.backup_log_retention)
        return chain.parts[-1].time - chain.base.time >= seconds_max * 1e9

    async def renew_base(self) -> None:
        """Write a new base backup."""
        async with self._renewing:
            await self._write_base()

    async def _write_base(self) -> None:
        key = await in_daemon_thread(self._backups.key)
        try:
            await self._require_room_for_base()
            async with self._backups.frozen_copy(keys=await self._store_keys.recent_count()) as frozen:
                self._use_key(key)
                header = frozen.header
                base = Base(header.index, header.revision, max(last_time(self._store), 0), header.store_bytes)
                # Files are marked as corrupt by name. An idle cluster would produce the same name again, so vary it.
                while base.name in self._coverage.marked_corrupt:
                    base = base._replace(time=base.time + 1)
                await in_daemon_thread(lambda: self._bucket.put(base.name, frozen.encoded(key), base.size))
        finally:
            self._use_key(key)  # switch keys even if the backup failed, since the old key may have leaked
        self._is_base_requested = False
        self._coverage.add(base)

    async def _require_room_for_base(self) -> None:
        try:
            await self._require_room(self._store.engine.size_bytes())
        except KvError:
            self._lacks_room_for_base = True
            raise
        self._lacks_room_for_base = False

    def _use_key(self, key: bytes | None) -> None:
        """Encrypt the entries that are applied from now on with `key`. A new key needs a new base backup."""
        if key != self._encryption_keys.newest:
            self._encryption_keys.change_after(self._store.applied_index, key)
            self._is_base_requested = True

    async def drop_past(self) -> None:
        """Write a new base backup, and delete every file from before it."""
        async with self._renewing:
            # If there are base backups, write a new one before deleting them. Without any base backup, the old files
            # cannot be restored anyway.
            if await in_daemon_thread(self._timeline.bases):
                await self._write_base()
            async with self._shipping:
                index = self._coverage.chain.base.last if self._coverage.chain.base else self.shipped_index
                await in_daemon_thread(lambda: pruning.drop_before(self._timeline, index))
        log.info("an erasure has replaced the shipped log, so earlier points in time cannot be restored from it")

    async def prune(self) -> None:
        """Delete the files that are older than the retention period, and newer ones too if the disk is short."""
        since = self._cluster_time() - int(self._replica.config.backup_log_retention * 1e9)
        store_bytes = self._store.engine.size_bytes()
        unusable = self._coverage.unreadable | self._coverage.marked_corrupt
        early = await in_daemon_thread(lambda: pruning.prune_log(self._timeline, since, store_bytes, unusable))
        if early is not None:
            log.warning("pruned the shipped log early to save disk space", restorable_since=shown_ns(early.time))


def _last_fingerprint(timeline: Timeline, part: Part, keys: Sequence[bytes], with_body: bool) -> str:
    with timeline.open_part(part, keys) as (header, decoder):
        if with_body:
            body_of(part, decoder)  # read only to verify it
        return header.last


def _encryption_key_of(timeline: Timeline, base: Base, keys: Sequence[bytes]) -> bytes:
    """Return the key that a base backup was encrypted with, or _UNENCRYPTED."""
    with timeline.open_base(base, keys) as archive:
        next(archive.decoder.pieces(), None)  # decoding the first piece shows that the key fits
        return archive.decoder.key or _UNENCRYPTED
