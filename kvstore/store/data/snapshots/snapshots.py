"""Snapshots of the state: how they are taken, received and installed (Raft thesis 5). folders.py has the folders.

    source     take      flush, frozen copy (hard links), list of files -> FolderReader
    receiver   incoming  FolderWriter: writes the pieces to state-560.part/, fsyncs each file, opens the
                         database once to check its content, and renames it to state-560/ (snapshot_writer.py)
               install   opens it, changes CURRENT, and puts it in the place of the old state in the MvccStore

A kill at any step leaves either the old state or the new one (tests/e2e/storage). After CURRENT has been
changed and before the log has been reset, the state is ahead of the log; the next start notices that and resets the log
(log_and_store.py).

The old database stays open, with its folder, until its last view and scan have ended.
"""

import asyncio
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, final

import structlog

from kvstore.common import failpoints
from kvstore.store.data.folders import StateFolders
from kvstore.store.data.snapshots.snapshot_reader import FolderReader
from kvstore.store.data.snapshots.snapshot_writer import FolderWriter
from kvstore.store.membership.member_lists import configuration_of
from kvstore.store.state.mvcc.slices import in_thread
from kvstore.store.state.mvcc.store import MvccStore
from raft.snapshot import ReceivedSnapshot
from raft.types import Index, SnapshotMeta

log = structlog.get_logger(__name__)

FLUSHES_MAX: Final = 4
UNFLUSHED_BYTES_MAX: Final = 512 * 1024


@final
class Snapshots:
    """The snapshots of one member. Call it on the event loop only."""

    def __init__(self, store: MvccStore, folders: StateFolders, cluster_id: int, member_id: int) -> None:
        self._store = store
        self._folders = folders
        self._cluster_id = cluster_id
        self._member_id = member_id
        self._loop = asyncio.get_running_loop()
        self.installing = False
        self._copies_taken = 0  # frozen copies taken by this process; used to number their folders
        self._writer = self._new_writer()
        self._removals: set[asyncio.Task[None]] = set()

    # Sending

    async def freeze(self) -> Path:
        """Create a frozen copy of the current state, and return its folder. Raises StoreError."""
        await failpoints.fail_async("snapshotBeforeCheckpoint")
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
        configuration, context = configuration_of(self._store)
        reader = FolderReader(folder, SnapshotMeta(state.applied_index, state.applied_term, configuration, context))
        try:
            await failpoints.fail_async("snapshotAfterCheckpoint")
            await in_thread(lambda: reader.list_files(self._member_id))
        except BaseException:
            self._start_removal(partial(_remove_folder, folder))
            raise
        log.info("took a snapshot", index=reader.index, bytes=sum([file.size for file in reader.files]))
        return reader

    def release(self, reader: FolderReader) -> None:
        """Close the reader from `take` and remove its frozen copy, in the background."""
        self._start_removal(reader.close)

    # Receiving

    def incoming(self) -> FolderWriter:
        """Return the writer for the next snapshot. An interrupted snapshot continues where it stopped."""
        if self._writer.finished:
            self._writer = self._new_writer()
        return self._writer

    def _new_writer(self) -> FolderWriter:
        return FolderWriter(self._folders, self._cluster_id, self._store.options)

    def discard_outdated_partial(self, index: Index) -> None:
        """Remove a partial snapshot once this member has applied the log up to the snapshot's index."""
        has_partial = self._writer.index > 0 and not self._writer.finished
        if has_partial and self._writer.index <= index:
            self._start_removal(partial(self._writer.applied, index))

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
        old_database.on_unused(partial(self._retire_old_state, old_folder))
        self.installing = False  # no `finally` is needed, since an error above ends the process
        log.info("installed a snapshot", index=index, before=applied, revision=store.current_revision)

    # Removing folders

    def _retire_old_state(self, folder: Path, close_database: Callable[[], None]) -> None:
        """Close and remove a replaced state, which has no readers any more. Called from any thread."""

        def close_and_remove() -> None:
            close_database()
            _remove_folder(folder)

        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._start_removal, close_and_remove)

    def _start_removal(self, work: Callable[[], None]) -> None:
        """Run a removal in a thread. If the process exits first, the next start removes the folder."""
        task = self._loop.create_task(in_thread(work))
        self._removals.add(task)
        task.add_done_callback(self._removals.discard)

    async def stop(self) -> None:
        """Wait for pending folder removals. Call it after the member has stopped taking and receiving snapshots."""
        await asyncio.gather(*self._removals)


def _remove_folder(folder: Path) -> None:
    try:
        shutil.rmtree(folder)
    except OSError as error:
        log.warning("could not remove a directory; will retry at the next start", name=folder.name, reason=str(error))
