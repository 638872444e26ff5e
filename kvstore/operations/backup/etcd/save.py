"""Makes a snapshot file of a member's state and sends it to a client (Maintenance.Snapshot).

The first message must state the file's size, and a bbolt file's first pages can only be written last. So the whole
file is made first, in the data directory. The file has no name, so it disappears even if this process is killed.

    pin      take a view of the store with its indexes and revisions, in one step of the event loop
    spool    read rows in slices, and write pages to the disk in a thread
    send     32 KiB at a time, then the SHA-256 of everything

Memory holds only one page per level of the bbolt tree, the piece being written, and one bit per compacted revision
(revisions.py). Files are made one at a time. A request is refused if too many files are being made or sent.

bbolt is etcd's database format. Its tables are called buckets.
"""

import asyncio
import hashlib
import os
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import IO, Final, final

import structlog

from kvstore.common.headroom import DISK_RESERVE_BYTES, require_disk
from kvstore.common.histogram import SNAPSHOT_FILES
from kvstore.errors import TOO_MANY_REQUESTS
from kvstore.operations.backup.etcd.bbolt.writer import HEAD_BYTES, BboltWriter
from kvstore.operations.backup.etcd.events import RowChunks
from kvstore.operations.backup.etcd.pinned_state import Buckets, PinnedState
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.mvcc.slices import Budget, in_thread
from kvstore.store.state.mvcc.store import MvccStore

log = structlog.get_logger(__name__)

BLOB_BYTES: Final = 32 << 10  # the bytes in each message to the client, as in etcd
FILES_MAX: Final = 4  # maximum number of snapshot files being built or sent at once
FILE_PREFIX: Final = "snapshot-file-"  # name prefix, for file systems without unnamed temporary files
ROOM_BYTES: Final = DISK_RESERVE_BYTES  # disk space that must stay free
_PIECE_BYTES: Final = 1 << 20  # bytes that are read or written at once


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
        with closing(PinnedState(self._store, self._cluster)) as pinned:
            buckets = await pinned.buckets()
            await _Spooler(spooled, pinned.budget).write(buckets)
        spooled.storage_version = pinned.storage_version
        log.info("made a snapshot file", revision=pinned.view.current_revision, bytes=spooled.size)


@final
class _Spooler:
    """Encodes buckets as bbolt pages, and writes the pages to a file as they fill."""

    def __init__(self, spooled: SpooledFile, budget: Budget) -> None:
        self._spooled = spooled
        self._budget = budget
        self._bbolt = BboltWriter()
        self._offset = HEAD_BYTES  # leaves room for the first pages, which are written last

    async def write(self, buckets: Buckets) -> None:
        for name, rows in buckets.small.items():
            self._bbolt.begin(name)
            self._bbolt.add(sorted(rows.items()))
        for name, chunks in buckets.large.items():
            await self._write_large_bucket(name, chunks)

        head = self._bbolt.finish()
        await self._append_ready_pages()
        await in_thread(lambda: self._spooled.write(head, at=0))

    async def _write_large_bucket(self, name: bytes, chunks: RowChunks) -> None:
        self._bbolt.begin(name)
        async with aclosing(chunks):
            async for rows in chunks:
                self._bbolt.add(rows)
                if self._bbolt.ready_bytes >= _PIECE_BYTES:
                    await self._append_ready_pages()
                await self._budget.pause_if_spent()

    async def _append_ready_pages(self) -> None:
        pages = self._bbolt.take()
        await in_thread(lambda: self._spooled.write(pages, self._offset))
        self._offset += len(pages)


async def blobs(spooled: SpooledFile) -> AsyncGenerator[tuple[bytes, int]]:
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
