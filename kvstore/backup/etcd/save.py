"""Makes a snapshot file of a member's state and sends it to a client (Maintenance.Snapshot).

The first message must state the file's size, and a bbolt file's first pages can only be written last. So the whole
file is made first, in the data directory. The file has no name, so it disappears even if this process is killed.

    pin      take a view of the store with its indexes and revisions, in one step of the event loop
    spool    read rows in slices, and write pages to the disk in a thread
    send     32 KiB at a time, then the SHA-256 of everything

Memory holds only one page per level of the bbolt tree, the piece being written, and one bit per compacted revision
(revisions.py). Files are made one at a time. A request is refused if too many files are being made or sent.

bbolt is etcd's database format. `schema` names its buckets (tables) and rows, and `store_schema` names the rows of the
store.
"""

import asyncio
import hashlib
import os
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextlib import aclosing, asynccontextmanager, closing
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import IO, Final, final

import structlog
from google.protobuf.message import Message

from kvstore.backup.etcd import schema, ttls
from kvstore.backup.etcd.bbolt.writer import HEAD_BYTES, BboltWriter
from kvstore.backup.etcd.messages import Messages
from kvstore.backup.etcd.quotas import encode_quotas
from kvstore.backup.etcd.revisions import Survivors
from kvstore.common.histogram import SNAPSHOT_FILES
from kvstore.common.room import DISK_RESERVE_BYTES, require_disk
from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.mvcc import schema as store_schema
from kvstore.mvcc.encoding import event_key, event_kv, field, is_delete
from kvstore.mvcc.leases import read_leases
from kvstore.mvcc.slices import in_thread
from kvstore.mvcc.store import MvccStore
from kvstore.pb.lease_pb2 import Lease
from kvstore.state.cluster.alarms import read_alarms
from kvstore.state.cluster.members import ClusterTable
from kvstore.state.cluster.versions import long, read_versions

log = structlog.get_logger(__name__)

BLOB_BYTES: Final = 32 << 10  # the bytes in each message to the client, as in etcd
FILES_MAX: Final = 4  # maximum number of snapshot files being built or sent at once
FILE_PREFIX: Final = "snapshot-file-"  # name prefix, for file systems without unnamed temporary files
ROOM_BYTES: Final = DISK_RESERVE_BYTES  # disk space that must stay free
_PIECE_BYTES: Final = 1 << 20  # bytes that are read or written at once
_CHUNK: Final = 256  # rows that are read from the store at once
_KEY_TAG: Final = b"\x0a"  # KeyValue.key, the only field that etcd stores for a deletion


@final
class SpooledFile:
    """An unnamed temporary file on the disk that holds `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file: IO[bytes] = tempfile.TemporaryFile(dir=folder, prefix=FILE_PREFIX, buffering=0)  # noqa: SIM115
        self.size = 0
        self.storage_version = ""  # reported to clients

    def check_room(self, needed: int) -> None:
        require_disk("create a snapshot", self._folder, needed, reserve=ROOM_BYTES)

    def write(self, data: bytes, at: int) -> None:
        """Write `data` at the offset `at`. Blocks, and raises KvError or OSError."""
        self.check_room(len(data))
        descriptor = self._file.fileno()
        left = memoryview(data)
        while left:
            written = os.pwrite(descriptor, left, at)
            left = left[written:]
            at += written
        self.size = max(self.size, at)

    def read(self, at: int) -> bytes:
        """Read the piece that begins at the offset `at`. Blocks."""
        data = os.pread(self._file.fileno(), _PIECE_BYTES, at)
        if not data:
            raise OSError("the temporary file of a snapshot has become shorter")
        return data

    def close(self) -> None:
        self._file.close()


@final
class Pinned:
    """A frozen view of the store, which yields its rows in etcd's format. Close it after use."""

    def __init__(self, store: MvccStore, cluster: ClusterTable) -> None:
        self.view = store.view()
        self.budget = self.view.backup_budget()
        self.state = store.state
        self.auth = store.auth
        self.quotas = encode_quotas(store.quotas)
        self.feature_level = store.feature_level
        self.has_topic_limits = bool(store.history.topics or store.horizon.topics)
        self.history = store.history.SerializeToString(deterministic=True)
        self._survivors = Survivors(self.view)  # the events up to the compact revision that etcd would still have
        # The compacted events that topics and subscriptions still need.
        self._messages = Messages(self.view, self.budget)
        self.has_messages = False  # set by `select_events`
        self.members = cluster.members()
        self.removed = cluster.removed()
        self.alarms = read_alarms(store)
        self.has_tasks = bool(store.scan(store_schema.TASK, store_schema.after(store_schema.TASK)).keys(1))
        self.has_ttls = ttls.has_ttls(self.view)
        # The cluster version as (major, minor), or (0, 0) if the cluster has not decided its version yet.
        version = read_versions(store.get).cluster or (0, 0)
        # etcd 3.7 uses the same file format as 3.6. Mark the file as 3.6, because etcd 3.6 would reject "3.7".
        self.storage_version = long(schema.FIRST_WITH_VERSION) if version >= schema.FIRST_WITH_VERSION else ""

    def close(self) -> None:
        self.view.close()

    async def select_events(self) -> None:
        """Find the compacted events that belong in the file. Call it before the other methods."""
        await self._survivors.find(self.budget)
        await self._messages.find()
        # Read as far as the first message, only to learn whether the file needs their bucket.
        async with aclosing(self.message_rows()) as chunks:
            async for chunk in chunks:
                if chunk:
                    self.has_messages = True
                    break
                await self.budget.pause_if_spent()

    def meta(self) -> dict[bytes, bytes]:
        """Return the rows of the bucket `meta`."""
        state = self.state
        meta = {
            schema.CONSISTENT_INDEX: schema.pack_u64(state.applied_index),
            schema.TERM: schema.pack_u64(state.applied_term),
            schema.CONF_STATE: schema.conf_state(
                [member.id for member in self.members if not member.is_learner],
                [member.id for member in self.members if member.is_learner],
            ),
        }
        if self.storage_version:
            meta[schema.STORAGE_VERSION] = self.storage_version.encode()
        if self._needs_feature_level():
            meta[schema.FEATURE_LEVEL] = schema.pack_u64(self.feature_level)
        if self.quotas:
            meta[schema.QUOTAS] = self.quotas
        if self.auth.workers_need_write:
            meta[schema.WORKERS_NEED_WRITE] = b"\1"
        if self.history:
            meta[schema.HISTORY] = self.history
        if self.has_messages:
            meta[schema.MESSAGES_COMPACTION] = schema.pack_u64(state.compact_revision)
        if state.compact_revision:
            # Mark the compaction as finished too, because the file already omits the rows that it would remove.
            compacted = schema.revision_row(state.compact_revision, sub=0)
            meta[schema.SCHEDULED_COMPACTION] = compacted
            meta[schema.FINISHED_COMPACTION] = compacted
        return meta

    def _needs_feature_level(self) -> bool:
        """Whether the file has rows whose meaning depends on the feature level."""
        if self.quotas or self.auth.workers_need_write:
            return True
        if not self.feature_level:
            return False
        return self.has_tasks or self.has_ttls or self.has_topic_limits

    def small_buckets(self) -> dict[bytes, dict[bytes, bytes]]:
        """Return the rows of the buckets that fit into memory."""
        auth = self.auth
        enabled = b"\1" if self.auth.enabled else b"\0"
        members = {
            schema.member_row(member.id): schema.member(
                member.id, member.name, member.peer_urls, member.client_urls, member.is_learner
            )
            for member in self.members
        }
        return {
            schema.META: self.meta(),
            schema.MEMBERS: members,
            schema.MEMBERS_REMOVED: {schema.member_row(id_): schema.REMOVED for id_ in self.removed},
            schema.AUTH: {schema.AUTH_ENABLED: enabled, schema.AUTH_REVISION: schema.pack_u64(auth.revision)},
            schema.AUTH_USERS: _by_name(auth.users),
            schema.AUTH_ROLES: _by_name(auth.roles),
            schema.ALARM: {alarm.SerializeToString(): b"" for alarm in self.alarms},
            schema.CLUSTER: {},  # empty, so that an etcd that starts from the file decides its version by itself
        }

    async def lease_rows(self) -> AsyncGenerator[list[tuple[bytes, bytes]], None]:
        # bbolt needs rows in byte order. The store's lease rows have that order, since they encode ids the same way.
        async for leases in read_leases(self.view):
            messages = [Lease(ID=lease, TTL=row.ttl, RemainingTTL=row.remaining) for lease, row in leases]
            yield [(schema.lease_row(message.ID), message.SerializeToString()) for message in messages]

    async def task_rows(self) -> AsyncGenerator[list[tuple[bytes, bytes]], None]:
        scan = self.view.scan(store_schema.TASK, store_schema.after(store_schema.TASK))
        while chunk := scan.rows(_CHUNK):
            yield [(row[len(store_schema.TASK) :], value) for row, value in chunk]

    def key_rows(self) -> AsyncGenerator[list[tuple[bytes, bytes]], None]:
        """Yield all changes that survive the last compaction, in the order of revisions."""
        uncompacted = (self.view.compact_revision + 1, self.view.current_revision + 1)
        return self._event_rows(chain(self._survivors.revisions.intervals(), [uncompacted]), self._survivors.holds)

    def message_rows(self) -> AsyncGenerator[list[tuple[bytes, bytes]], None]:
        """Yield the compacted messages, which `key_rows` omits, in the order of revisions."""

        def holds(key: bytes, revision: int, sub: int, is_deletion: bool) -> bool:
            return self._messages.holds(key, revision) and not self._survivors.holds(key, revision, sub, is_deletion)

        return self._event_rows(self._messages.intervals(), holds)

    async def _event_rows(
        self, intervals: Iterable[tuple[int, int]], holds: Callable[[bytes, int, int, bool], bool]
    ) -> AsyncGenerator[list[tuple[bytes, bytes]], None]:
        """Yield the events in the revision intervals [low, high).

        An event at or before the compact revision is included only if `holds` returns True for it.
        """
        compact = self.view.compact_revision
        for low, high in intervals:
            scan = self.view.scan(store_schema.event_from(low), store_schema.event_from(high))
            while events := scan.rows(_CHUNK):
                chunk: list[tuple[bytes, bytes]] = []
                for row, event in events:
                    revision, sub = store_schema.split_event(row)
                    is_deletion = is_delete(event)
                    if revision <= compact and not holds(event_key(event), revision, sub, is_deletion):
                        continue
                    if is_deletion:
                        chunk.append((schema.tombstone_row(revision, sub), field(_KEY_TAG, event_key(event))))
                    else:
                        chunk.append((schema.revision_row(revision, sub), event_kv(event)))
                yield chunk


def _by_name(messages: Mapping[str, Message]) -> dict[bytes, bytes]:
    return {name.encode(): message.SerializeToString(deterministic=True) for name, message in messages.items()}


@final
class SnapshotFiles:
    """Makes the snapshot files of a member. Use it only on the thread of the member's event loop."""

    def __init__(self, store: MvccStore, cluster: ClusterTable, folder: Path) -> None:
        """folder: where to make the files."""
        self._store = store
        self._cluster = cluster
        self._folder = folder
        self.open: set[str] = set()  # one label for each unnamed file that is being made or sent
        self._numbers = count(1)
        self._making = asyncio.Lock()

    @asynccontextmanager
    async def file(self) -> AsyncIterator[SpooledFile]:
        """Make and yield a snapshot file that is at least as new as this call. Raises KvError, StoreError, OSError."""
        if len(self.open) >= FILES_MAX:
            raise TOO_MANY_REQUESTS.fresh()
        label = f"{FILE_PREFIX}{next(self._numbers)}"
        self.open.add(label)
        try:
            spooled = SpooledFile(self._folder)
            try:
                async with self._making:
                    with SNAPSHOT_FILES.time():
                        await self._make(spooled)
                yield spooled
            finally:
                await in_thread(spooled.close)  # deletes the file, which takes a while
        finally:
            self.open.remove(label)

    async def _make(self, spooled: SpooledFile) -> None:
        spooled.check_room(self._store.size_bytes())
        with closing(Pinned(self._store, self._cluster)) as pinned:
            await self._write(pinned, spooled)
        spooled.storage_version = pinned.storage_version
        log.info("made a snapshot file", revision=pinned.view.current_revision, bytes=spooled.size)

    async def _write(self, pinned: Pinned, spooled: SpooledFile) -> None:
        await pinned.select_events()
        writer = BboltWriter()
        offset = HEAD_BYTES  # leaves room for the first pages, which are written last
        for bucket, contents in pinned.small_buckets().items():
            writer.begin(bucket)
            for key, value in sorted(contents.items()):
                writer.add(key, value)

        large_buckets = [(schema.LEASE, pinned.lease_rows()), (schema.KEY, pinned.key_rows())]
        if pinned.has_tasks:
            large_buckets.append((schema.TASKS, pinned.task_rows()))
        if pinned.has_ttls:
            large_buckets.append((schema.TTLS, ttls.file_rows(pinned.view)))
        if pinned.has_messages:
            large_buckets.append((schema.MESSAGES, pinned.message_rows()))

        for bucket, chunks in large_buckets:
            writer.begin(bucket)
            async with aclosing(chunks):
                async for chunk in chunks:
                    for key, value in chunk:
                        writer.add(key, value)
                    if writer.ready_bytes >= _PIECE_BYTES:
                        offset = await _append(writer, spooled, offset)
                    await pinned.budget.pause_if_spent()

        head = writer.finish()
        await _append(writer, spooled, offset)
        await in_thread(lambda: spooled.write(head, at=0))


async def _append(writer: BboltWriter, spooled: SpooledFile, offset: int) -> int:
    """Append the writer's finished pages at `offset`, and return the file's new size."""
    data = writer.take()
    await in_thread(lambda: spooled.write(data, offset))
    return offset + len(data)


async def blobs(spooled: SpooledFile) -> AsyncGenerator[tuple[bytes, int], None]:
    """Yield the file in blobs, each with the number of bytes still to come. The last blob is the file's SHA-256."""
    digest = hashlib.sha256()
    sent = 0
    while sent < spooled.size:
        piece = await in_thread(partial(spooled.read, sent))
        for start in range(0, len(piece), BLOB_BYTES):
            blob = piece[start : start + BLOB_BYTES]
            digest.update(blob)
            sent += len(blob)
            yield blob, spooled.size - sent
    yield digest.digest(), 0
