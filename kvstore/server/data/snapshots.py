"""Snapshots of the state: how they are taken, received and installed (Raft thesis 5). folders.py has the folders.

    leader     take      flush, frozen copy (hard links), checksums in a thread -> FolderReader
    follower   incoming  FolderWriter: writes the pieces to state-560.part/, verifies and fsyncs each file, opens the
                         database once to check its content, and renames it to state-560/ (snapshot_writer.py)
               install   opens it, changes CURRENT, and puts it in the place of the old state in the MvccStore

A kill at any step leaves either the old state or the new one (tests/e2e/storage). After CURRENT has been
changed and before the log has been reset, the state is ahead of the log; the next start notices that and resets the log
(directory.py).

The old database stays open, with its folder, until its last view and scan have ended.
"""

import asyncio
import errno
import hashlib
import os
import re
import shutil
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias, final

import structlog

from kvstore.common.failpoints import fail_async
from kvstore.mvcc.slices import in_thread
from kvstore.mvcc.store import MvccStore
from kvstore.server.data.folders import StateFolders
from kvstore.server.data.snapshot_writer import FolderWriter
from kvstore.server.members.peers import configuration_of
from raft.snapshot import (
    ReceivedSnapshot,
    SnapshotFile,
    SnapshotReader,
)
from raft.transport.snapshot_codec import PIECE_BYTES_MAX
from raft.types import Configuration, Index, SnapshotMeta, Term

log = structlog.get_logger(__name__)

FLUSHES_MAX: Final = 4
UNFLUSHED_BYTES_MAX: Final = 512 * 1024
NO_CONFIGURATION: Final = (Configuration(()), b"")
_HASH_BYTES: Final = 1 << 20
FileKey: TypeAlias = tuple[str, int, int, int]  # name, inode, time of the last change, size


def is_fixed(name: str) -> bool:
    """Whether the RocksDB file with this name is immutable, as 000012.sst and 000013.blob are."""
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
        immutable_checksums = {}
        self.files = []
        for path in sorted(self._folder.iterdir()):
            stat = path.stat()
            # The name alone is not a safe key, because another database may reuse it.
            key = path.name, stat.st_ino, stat.st_mtime_ns, stat.st_size
            checksum = known.get(key) or _checksum(path)
            self.files.append(SnapshotFile(path.name, stat.st_size, checksum))
            if is_fixed(path.name):
                immutable_checksums[key] = checksum
        return immutable_checksums

    def read(self, name: str, offset: int, size: int) -> bytes:
        with (self._folder / name).open("rb", buffering=0) as file:
            data = os.pread(file.fileno(), size, offset)
        if len(data) != size:
            raise OSError(errno.EIO, f"{name} of the frozen copy {self._folder.name} has become shorter")
        return data

    def close(self) -> None:
        shutil.rmtree(self._folder)


@final
class Snapshots:
    """The snapshots of one member. Call it on the event loop only."""

    def __init__(self, store: MvccStore, folders: StateFolders, cluster_id: int) -> None:
        self._store = store
        self._folders = folders
        self._cluster_id = cluster_id
        self._loop = asyncio.get_running_loop()
        self.installing = False
        self._copies_taken = 0  # frozen copies taken by this process; used to number their folders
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
            written_meanwhile = self._store.totals.rows_bytes - before
            if written_meanwhile <= UNFLUSHED_BYTES_MAX:
                break
        self._copies_taken += 1
        folder = self._folders.frozen_copy(self._copies_taken)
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
                if os.fstat(file.fileno()).st_size != size:
                    return b""
                return os.pread(file.fileno(), PIECE_BYTES_MAX, offset)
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
        has_partial = self._writer.index > 0 and not self._writer.finished
        if has_partial and self._writer.index <= index:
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
            # Discard the snapshot, because the local state is at least as new.
            await in_thread(writer.discard)
            return

        self.installing = True
        old_folder = folders.current
        # Flush now, so that closing the old database later has nothing to write.
        await store.flush()
        new_store = await in_thread(lambda: MvccStore.open(writer.folder, store.options))
        await in_thread(lambda: folders.switch_to(index))
        applied = store.applied_index
        old_database = store.swap(new_store)
        old_database.on_unused(lambda close: self._remove_old_state(close, old_folder))
        self.installing = False  # no `finally` is needed, since an error above ends the process
        log.info("installed a snapshot", index=index, before=applied, revision=store.current_revision)

    def remove(self, reader: FolderReader) -> None:
        """Close the reader from `take` and remove its frozen copy, in the background."""
        self._spawn(reader.close)

    def _remove_old_state(self, close: Callable[[], None], folder: Path) -> None:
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
