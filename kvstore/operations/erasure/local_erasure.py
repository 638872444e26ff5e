"""Removes the values that `kvctl history erase` names from all files of this member.

Every member does this by itself when it finds an erasure in its store, whether the log or a snapshot brought it. So
the work needs no leader, and a member that was down does it when it returns. Erasures are numbered from 1.

    step                                                        the last erasure that has passed it
    0. apply the request                                        `store.erasures`
    1. empty the values in the rows (mvcc/history/erasing.py)   `store.erased`
    2. delete the log's files up to its present end
    3. rewrite the store's files (mvcc/engine/scrubbing.py)     the row META_SCRUBBED
    4. wait until older frozen copies and files are removed
    5. replace the log that is shipped to --backup-dir          FINISHED_FILE in the data directory

The store lives in a folder named state-INDEX, and a snapshot replaces that folder by another one. The snapshot's sender
may not have finished, so steps 1 to 4 then run again. That is why FINISHED_FILE also names the store's folder.
"""

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple, final

import structlog

from kvstore.common import failpoints
from kvstore.common.headroom import require_disk
from kvstore.common.paths import exists
from kvstore.errors import KvError
from kvstore.operations.backup.etcd.save import SnapshotFiles
from kvstore.operations.erasure.leftovers import purge_log, wait_for_deletions
from kvstore.operations.recovery.shipper import LogShipper
from kvstore.pb.history_pb2 import ErasureProgress
from kvstore.store.data.folders import StateFolders
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine.scrubbing import scrub, unused_files
from kvstore.store.state.mvcc.history.erasing import erase_rows
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.slices import in_thread
from kvstore.store.state.mvcc.watch import WatchHub
from raft.storage.base import LogStorage

log = structlog.get_logger(__name__)

FINISHED_FILE: Final = "erased"
POLL_SECONDS: Final = 0.1
RETRY_SECONDS: Final = 1.0  # the pause before a step that has a problem is tried again
_STORE_FOLDER_PREFIX: Final = "state-"


class _Finished(NamedTuple):
    """The content of FINISHED_FILE."""

    erasure_number: int = 0
    store_folder: str = ""


@final
class LocalErasure:
    def __init__(
        self, replica: Replica, storage: LogStorage, folders: StateFolders, snapshot_files: SnapshotFiles
    ) -> None:
        self._replica = replica
        self._store = replica.store
        self._storage = storage
        self._folders = folders
        self._snapshot_files = snapshot_files
        self._rows_due = asyncio.Event()
        self._files_due = asyncio.Event()
        self._activity = ""  # the current step, for the operator
        self._problem = ""  # why that step cannot proceed
        self._recorded = self._read_finished()

    # Progress

    @property
    def finished(self) -> int:
        """The number of erasures that have passed all steps."""
        erasure_number, store_folder = self._recorded
        describes_this_store = self._is_in_use(store_folder) and erasure_number <= self._store.erasures
        return erasure_number if describes_this_store else 0

    def progress(self) -> ErasureProgress:
        activity = "erasing the values" if self._has_rows_to_empty() else self._activity
        progress = ErasureProgress(finished=self.finished, activity=activity, problem=self._problem)
        if self._store.erasures and self._is_receiving_snapshot():
            progress.finished = 0  # the snapshot may still have the values
            progress.activity = "receiving a snapshot"
        progress.no_room = self._disk_problem()
        return progress

    def _has_rows_to_empty(self) -> bool:
        return self._store.erased < self._store.erasures

    def _is_scrubbed(self, erasure_number: int) -> bool:
        row = self._store.get(schema.META_SCRUBBED) or b""
        return int.from_bytes(row, "big") >= erasure_number

    def _is_receiving_snapshot(self) -> bool:
        return any(name.startswith(_STORE_FOLDER_PREFIX) for name in self._other_folders())

    def _is_in_use(self, store_folder: str) -> bool:
        """Whether the store is still in this folder, and so no snapshot has replaced it."""
        return self._store.engine.path.name == store_folder

    def _disk_problem(self) -> str:
        """Return an error message if the disk has no room for a second copy of the store, or "" if it has."""
        try:
            require_disk("erase history", self._folders.path, self._store.engine.size_bytes())
        except KvError as error:
            return error.message
        return ""

    # The steps

    def refresh(self) -> None:
        """Wake `run_rows` if an erasure is unfinished. Call this whenever an erasure may have been applied."""
        if self.finished < self._store.erasures:
            self._rows_due.set()

    async def run_rows(self, hub: WatchHub) -> None:
        """Empty the erased values in the store's rows (step 1 of an erasure).

        This step has its own task, so that values become unreadable even while an earlier erasure is still cleaning the
        files.
        """
        self.refresh()
        while True:
            await self._rows_due.wait()
            self._rows_due.clear()
            while self._has_rows_to_empty():
                await erase_rows(self._store)
                hub.drop_cached_events()
                await asyncio.sleep(0)  # yield to the event loop, since many small erasures may be waiting
            self._files_due.set()

    async def run_files(self, compactor: Compactor, shipper: LogShipper) -> None:
        """Remove erased values from the files (steps 2 to 5), after `run_rows`. A disk error makes the process exit."""
        while True:
            await self._files_due.wait()
            self._files_due.clear()
            if self.finished < self._store.erased:
                await self._clean_files(self._store.erased, compactor, shipper)

    async def _clean_files(self, erasure_number: int, compactor: Compactor, shipper: LogShipper) -> None:
        """Run steps 2 to 5 once. If a snapshot replaces the store meanwhile, the remaining steps are skipped."""
        store_folder = self._store.engine.path.name
        log.info("removing erased values from the files", erasure=erasure_number)

        self._activity = "deleting the Raft log's files"
        await purge_log(self._replica, self._storage, shipper)
        await self._scrub_store(compactor, erasure_number, store_folder)
        await self._wait_for_old_files(store_folder)

        is_shipped_log_clean = erasure_number == self._recorded.erasure_number  # true in a rerun after a snapshot
        if not is_shipped_log_clean and self._is_in_use(store_folder):
            await self._replace_shipped_log(shipper)

        await failpoints.fail_async("eraseBeforeFinish")
        if self._is_in_use(store_folder):
            await self._record_finished(erasure_number, store_folder)
            log.info("no file holds the erased values", erasure=erasure_number)
        self._activity = ""

    async def _scrub_store(self, compactor: Compactor, erasure_number: int, store_folder: str) -> None:
        if self._is_scrubbed(erasure_number):
            return

        store = self._store
        self._activity = "rewriting the store's files"
        await wait_for_deletions(store, compactor)
        await self._wait_for_room()

        await failpoints.fail_async("eraseBeforeScrub")
        if not self._is_in_use(store_folder):
            return
        is_rewritten = await scrub(store)
        if is_rewritten:
            batch = store.engine.batch()
            batch.put(schema.META_SCRUBBED, schema.pack_u64(erasure_number))
            store.write(batch)
            await store.flush()

    async def _wait_for_room(self) -> None:
        while problem := self._disk_problem().removeprefix("etcdserver: "):
            if not self._problem:  # warn only once
                log.warning("cannot finish an erasure yet", reason=problem)
            self._problem = problem
            await asyncio.sleep(RETRY_SECONDS)
        self._problem = ""

    async def _wait_for_old_files(self, store_folder: str) -> None:
        """Wait until the snapshots, backups and reads that began earlier have removed their files.

        A download whose client has stopped reading removes its files too (services/downloads.py).
        """
        waiting = self._old_files()
        while waiting and self._is_in_use(store_folder):
            self._activity = f"waiting for a snapshot, backup or read that uses {min(waiting)}"
            await asyncio.sleep(POLL_SECONDS)
            # Stop waiting for the files that are gone. Files that were created after the wait began are not added.
            waiting &= self._old_files()

    async def _replace_shipped_log(self, shipper: LogShipper) -> None:
        """Retry until the shipper has dropped the log that it shipped before. Its failures go to the operator."""
        self._activity = "replacing the shipped log in its --backup-dir"
        earlier_failures = shipper.failures
        while not await shipper.drop_past():
            if shipper.failures > earlier_failures:
                self._problem = f"cannot replace the shipped log: {shipper.last_failure.removeprefix('etcdserver: ')}"
            await asyncio.sleep(RETRY_SECONDS)
        self._problem = ""

    # The data directory

    def _old_files(self) -> set[str]:
        return self._other_folders() | self._snapshot_files.open | unused_files(self._store.engine)

    def _other_folders(self) -> set[str]:
        """Return the names of all frozen copies, snapshot files, incoming stores and replaced stores."""
        folders = self._folders
        paths = [*folders.orphans(), folders.partial_folder(folders.partial_index())]
        return {path.name for path in paths if exists(path)}

    def _read_finished(self) -> _Finished:
        if self._store.erasures:
            with suppress(OSError, ValueError):  # if the file is missing or unreadable, the steps run again
                erasure_number, store_folder = (self._folders.path / FINISHED_FILE).read_text(encoding="ascii").split()
                return _Finished(int(erasure_number), store_folder)
        return _Finished()

    async def _record_finished(self, erasure_number: int, store_folder: str) -> None:
        path = self._folders.path / FINISHED_FILE
        await in_thread(lambda: path.write_text(f"{erasure_number} {store_folder}\n", encoding="ascii"))
        self._recorded = _Finished(erasure_number, store_folder)
