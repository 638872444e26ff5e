"""Snapshots of the state: how they are taken, received and installed (thesis 5). folders.py has the folders.

    leader     take      flush, frozen copy (hard links), checksums in a thread -> FolderReader
    follower   incoming  FolderWriter: writes the pieces to state-560.part/, verifies and fsyncs each file, opens the
                         database once to check its content, and renames it to state-560/
               install   opens it, changes CURRENT, and puts it in the place of the old state in the MvccStore

A kill at any step leaves either the old state or the new one (tests/e2e/storage). After CURRENT has been
changed and before the log has been reset, the state is ahead of the log; the next start notices that and resets the log
(directory.py).

A received snapshot is checked before it is used. The node checks names and sizes. Here the free space is checked before
the first byte, and the checksum of each file after its last one. Then the database must open, belong to this cluster,
and have the index, term and configuration that the header announced (S-26).

The old database stays open, with its folder, until its last view and scan have ended.
"""

import asyncio
import errno
import hashlib
import os
import re
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias, final

import structlog

from kvstore.common.failpoints import fail_async
from kvstore.common.fsync import sync_directory, sync_file
from kvstore.mvcc.slices import in_thread
from kvstore.mvcc.store import MvccStore, StoreError, StoreOptions
from kvstore.server.data.folders import StateFolders
from kvstore.server.members.peers import configuration_of
from kvstore.state.cluster.members import ClusterTable
from raft.snapshot import (
    ReceivedSnapshot,
    SnapshotFailed,
    SnapshotFile,
    SnapshotReader,
    SnapshotWriter,
)
from raft.storage.file_system import sync_data
from raft.transport.snapshot_codec import PIECE_BYTES_MAX
from raft.types import Configuration, Index, SnapshotMeta, Term

log = structlog.get_logger(__name__)

FLUSHES_MAX: Final = 4
UNFLUSHED_BYTES_MAX: Final = 512 * 1024
ROOM_BYTES: Final = 64 << 20  # disk space that must stay free besides the snapshot, since the log grows meanwhile
NO_CONFIGURATION: Final = (Configuration(()), b"")
_HASH_BYTES: Final = 1 << 20
# Fsync at this interval, because a single fsync of a whole file would delay other fsyncs on the disk.
_SYNC_BYTES: Final = 256 << 10
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
FileKey: TypeAlias = tuple[str, int, int, int]  # name, inode, time of the last change, size
PART: Final = ".part"  # the suffix of an incomplete file


def is_fixed(name: str) -> bool:
    """Whether the RocksDB file with this name is immutable."""
    return re.fullmatch(r"[0-9]{1,20}\.(sst|blob)", name) is not None


def _checksum(path: Path) -> str:
    digest = hashlib.sha256()  # releases the GIL for each piece
    with path.open("rb", buffering=0) as file:
        began = time.monotonic()
        while piece := file.read(_HASH_BYTES):
            digest.update(piece)
            time.sleep(time.monotonic() - began)  # use only half a core, to leave time for clients
            began = time.monotonic()
    return digest.hexdigest()


@final
class FolderReader(SnapshotReader):
    """Reads a frozen copy, possibly for several transfers at once. `close` removes the frozen copy's folder."""

    def __init__(
        self, folder: Path, index: Index, term: Term, configuration: tuple[Configuration, bytes] = NO_CONFIGURATION
    ) -> None:
        self.index = index
        self.term = term
        self.meta = SnapshotMeta(index, term, *configuration)
        self._folder = folder

    def list_files(self, known: dict[FileKey, str] | None = None) -> dict[FileKey, str]:
        """Fill `files` with each file's checksum, and return the immutable files' checksums. Blocks while reading.

        `known` is this method's result for an earlier frozen copy. Those checksums are reused.
        """
        known = known or {}
        fixed = {}
        self.files = []
        for path in sorted(self._folder.iterdir()):
            found = path.stat()
            # The name alone is not a safe key, because another database may reuse it.
            key = path.name, found.st_ino, found.st_mtime_ns, found.st_size
            checksum = known.get(key) or _checksum(path)
            self.files.append(SnapshotFile(path.name, found.st_size, checksum))
            if is_fixed(path.name):
                fixed[key] = checksum
        return fixed

    def read(self, name: str, offset: int, size: int) -> bytes:
        with (self._folder / name).open("rb", buffering=0) as file:
            data = os.pread(file.fileno(), size, offset)
        if len(data) != size:
            raise OSError(errno.EIO, f"{name} of the frozen copy {self._folder.name} has become shorter")
        return data

    def close(self) -> None:
        shutil.rmtree(self._folder)


class CorruptFile(SnapshotFailed):
    """A file does not match its checksum. It has been removed, and can be fetched from another member."""


@final
class FolderWriter(SnapshotWriter):
    """Writes a received snapshot into a folder. The same writer is reused until `finish` has succeeded.

    Until the snapshot is complete, each file is named by its checksum. The name ends in `.part` until the file is
    verified and durable. So received data can be reused for any snapshot that has the same file, whichever member sends
    it, and also after a restart. Several files may arrive at once, each of them in order.

    All methods hold the lock, since `discard` may be called at any time from another thread.
    """

    def __init__(self, folders: StateFolders, cluster_id: int, options: StoreOptions) -> None:
        self.finished = False
        self.index = folders.arrived()  # index of the snapshot being received or on disk; 0 if there is none
        self._folders = folders
        self._cluster_id = cluster_id
        self._options = options
        self._meta: SnapshotMeta | None = None
        self._files: dict[str, SnapshotFile] = {}
        self._lock = threading.RLock()

    @property
    def folder(self) -> Path:
        return self._folders.state(self.index) if self.finished else self._folders.arriving(self.index)

    def begin(self, meta: SnapshotMeta, files: list[SnapshotFile]) -> dict[str, int]:
        with self._lock:
            assert not self.finished
            if self._folders.state(meta.index) == self._folders.current:
                raise SnapshotFailed(
                    f"the state in use is already named after entry {meta.index}; "
                    "a snapshot can replace it after the cluster's next write"
                )
            if self._folders.state(meta.index).exists():
                raise SnapshotFailed(f"the snapshot of entry {meta.index} is already being installed")
            self._meta, self._files = meta, {file.name: file for file in files}
            self._keep_what_is_in(meta.index)
            here = {file.name: self._size(file) for file in files}
            self._check_room(sum([file.size for file in files]) - sum(here.values()))
            return here

    def _keep_what_is_in(self, index: Index) -> None:
        """Reuse the folder of the previous snapshot, and keep only the files that the new snapshot has too."""
        before = self.folder
        self.index = index
        if before.exists():
            before.rename(self.folder)
        self.folder.mkdir(mode=0o700, exist_ok=True)
        wanted = {file.sha256 for file in self._files.values()}
        for path in self.folder.iterdir():
            if path.name.removesuffix(PART) not in wanted:
                path.unlink()

    def _size(self, file: SnapshotFile) -> int:
        """Return how many bytes of a file have already arrived."""
        if (self.folder / file.sha256).exists():
            return file.size
        part = self.folder / (file.sha256 + PART)
        part.touch(mode=0o600)  # create the file here, because `write` is never called for an empty file
        size = part.stat().st_size
        if size < file.size:
            return size
        try:
            self._verify(file)  # an earlier process may have exited before verifying the file
        except CorruptFile:
            return 0
        return size

    def _check_room(self, needed: int) -> None:
        free = self._folders.free_bytes()
        if free < needed + ROOM_BYTES:
            self.discard()  # free the partial snapshot's space, so that the disk does not fill up
            log.warning("refused a snapshot: not enough disk space", needed_bytes=needed, free_bytes=free)
            raise SnapshotFailed(f"the snapshot needs {needed} bytes of disk, {free} are free")

    def write(self, name: str, offset: int, data: bytes) -> None:
        with self._lock:
            if self._meta is None:
                raise SnapshotFailed("the partial snapshot has been discarded")
            file = self._files[name]
            if (self.folder / file.sha256).exists():
                return  # a file with the same content has already arrived
            try:
                self._write(self.folder / (file.sha256 + PART), offset, data)
            except OSError as error:
                if error.errno in _FULL:
                    self.discard()
                raise
            if offset + len(data) == file.size:
                self._verify(file)

    def _write(self, path: Path, offset: int, data: bytes) -> None:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        began = offset
        try:
            while data:
                written = os.pwrite(descriptor, data, offset)
                data = data[written:]
                offset = offset + written
            if offset // _SYNC_BYTES > began // _SYNC_BYTES:
                sync_data(descriptor)
        finally:
            os.close(descriptor)

    def _verify(self, file: SnapshotFile) -> None:
        part = self.folder / (file.sha256 + PART)
        with part.open("rb") as content:  # without the pauses of `_checksum`, since the whole transfer waits
            checksum = hashlib.file_digest(content, "sha256").hexdigest()
        if part.stat().st_size != file.size or checksum != file.sha256:
            part.unlink()
            raise CorruptFile(f"{file.name} of the snapshot of entry {self.index} failed its checksum")
        sync_file(part)
        part.rename(self.folder / file.sha256)

    def finish(self) -> None:
        with self._lock:
            if self._meta is None:
                raise SnapshotFailed("the partial snapshot has been discarded")
            for file in self._files.values():
                # Link instead of renaming, because two files may have the same checksum.
                os.link(self.folder / file.sha256, self.folder / file.name)
            for sha256 in {file.sha256 for file in self._files.values()}:
                (self.folder / sha256).unlink()
            try:
                self._check_content(self._meta)
            except SnapshotFailed:
                self.discard()
                raise
            sync_directory(self.folder)
            self.folder.rename(self._folders.state(self.index))
            self.finished = True
            sync_directory(self._folders.path)

    def _check_content(self, meta: SnapshotMeta) -> None:
        """Check that the database has the cluster, position and configuration that the header announced."""
        try:
            store = MvccStore.open(self.folder, replace(self._options, engine=self._options.peek))
        except StoreError as error:
            raise SnapshotFailed(str(error)) from error
        with closing(store):
            found = (store.applied_index, store.applied_term, ClusterTable(store).cluster_id, configuration_of(store))
        expected = (meta.index, meta.term, self._cluster_id, (meta.configuration, meta.context))
        if found != expected:
            raise SnapshotFailed(f"the snapshot holds {found}, and was announced as {expected}")

    def applied(self, index: Index) -> None:
        """Discard the partial snapshot if this member has applied the log up to the snapshot's index."""
        with self._lock:
            if not self.finished and self.index <= index:
                self.discard()

    def discard(self) -> None:
        with self._lock:
            if self.index and self.folder != self._folders.current:
                shutil.rmtree(self.folder, ignore_errors=True)
            self._meta = None
            self._files = {}
            self.index = 0
            self.finished = False


@final
class Snapshots:
    """The snapshots of one member. Call it on the event loop only."""

    def __init__(self, store: MvccStore, folders: StateFolders, cluster_id: int) -> None:
        self._store = store
        self._folders = folders
        self._cluster_id = cluster_id
        self._loop = asyncio.get_running_loop()
        self.installing = False
        self._taken = 0  # frozen copies taken by this process; used to number their folders
        self._checksums: dict[FileKey, str] = {}  # the checksums of the newest frozen copy's immutable files
        self._writer = self._new_writer()
        self._removals: set[asyncio.Task[None]] = set()

    async def freeze(self) -> Path:
        """Create a frozen copy of the current state, and return its folder. Raises StoreError."""
        await fail_async("snapshotBeforeCheckpoint")
        # A frozen copy blocks the event loop while it writes unflushed rows, so first flush until few remain.
        for _ in range(FLUSHES_MAX):
            before = self._store.totals.rows_bytes
            await self._store.flush()
            if self._store.totals.rows_bytes - before <= UNFLUSHED_BYTES_MAX:
                break
        self._taken += 1
        folder = self._folders.frozen_copy(self._taken)
        self._store.engine.freeze(folder)
        return folder

    async def take(self) -> FolderReader:
        """Take a snapshot of the current state. Raises StoreError, OSError."""
        folder = await self.freeze()
        state = self._store.state
        reader = FolderReader(folder, state.applied_index, state.applied_term, configuration_of(self._store))
        try:
            await fail_async("snapshotAfterCheckpoint")
            self._checksums = await in_thread(lambda: reader.list_files(self._checksums))
        except BaseException:
            self._remove(folder)
            raise
        log.info("took a snapshot", index=reader.index, bytes=sum([file.size for file in reader.files]))
        return reader

    def sizes_used(self) -> dict[str, int]:
        """Return the sizes of the current state's files by name. Blocks."""
        with os.scandir(self._folders.current) as entries:
            return {entry.name: entry.stat().st_size for entry in entries}

    def read_used(self, name: str, size: int, offset: int) -> bytes:
        """Read a piece of a file of the current state, or b"" if there is no file of this name and size. Blocks."""
        try:
            with (self._folders.current / name).open("rb", buffering=0) as file:
                return (
                    os.pread(file.fileno(), PIECE_BYTES_MAX, offset) if os.fstat(file.fileno()).st_size == size else b""
                )
        except FileNotFoundError:
            return b""

    def incoming(self) -> FolderWriter:
        """Return the writer for the next snapshot. An interrupted snapshot continues where it stopped."""
        if self._writer.finished:
            self._writer = self._new_writer()
        return self._writer

    def _new_writer(self) -> FolderWriter:
        return FolderWriter(self._folders, self._cluster_id, self._store.options)

    def applied(self, index: Index) -> None:
        """Remove a partial snapshot once this member has applied the log up to the snapshot's index."""
        if 0 < self._writer.index <= index and not self._writer.finished:
            self._spawn(partial(self._writer.applied, index))

    async def install(self, source: ReceivedSnapshot) -> None:
        """Replace the state by the snapshot, durably. Nothing may be applied meanwhile.

        Raises StoreError, OSError. After such an error it is unknown which state is in use, so the process must end.
        """
        store = self._store
        folders = self._folders
        index = source.meta.index
        writer = source.writer
        assert isinstance(writer, FolderWriter)
        assert writer.finished, "a snapshot that was not verified is to be installed"
        if index <= store.applied_index:
            # Discard the snapshot, because the local state is at least as new (scenario S-26).
            await in_thread(writer.discard)
            return
        self.installing = True
        before = folders.current
        # Flush now, so that closing the old database later has nothing to write.
        await store.flush()
        other = await in_thread(lambda: MvccStore.open(writer.folder, store.options))
        await in_thread(lambda: folders.switch_to(index))
        applied = store.applied_index
        store.swap(other).on_unused(lambda close: self._unused(close, before))
        self.installing = False  # no `finally` is needed, since an error above ends the process
        log.info("installed a snapshot", index=index, before=applied, revision=store.current_revision)

    def remove(self, reader: FolderReader) -> None:
        """Close the reader from `take` and remove its frozen copy, in the background."""
        self._spawn(reader.close)

    def _unused(self, close: Callable[[], None], folder: Path) -> None:
        """Remove the old state, which has no readers any more. Called from any thread."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._remove, folder, close)

    def _remove(self, folder: Path, close: Callable[[], None] | None = None) -> None:
        """Remove a folder in the background. If the process exits first, the next start removes the folder."""
        self._spawn(lambda: _remove_folder(folder, close))

    def _spawn(self, work: Callable[[], None]) -> None:
        task = self._loop.create_task(in_thread(work))
        self._removals.add(task)
        task.add_done_callback(self._removals.discard)

    async def stop(self) -> None:
        """Wait for pending folder removals. Call it after the member has stopped taking and receiving snapshots."""
        await asyncio.gather(*self._removals)


def _remove_folder(folder: Path, close: Callable[[], None] | None) -> None:
    if close is not None:
        close()
    try:
        shutil.rmtree(folder)
    except OSError as error:
        log.warning("could not remove a directory; will retry at the next start", name=folder.name, reason=str(error))
