"""Removes the values that `kvctl history erase` names from all files of this member, and reports the progress.

Every member does this by itself when it finds an erasure in its state, whether the log or a snapshot brought it. So
the work needs no leader, and a member that was down does it when it returns.

    step                                                        recorded in
    1. empty the values in the rows (mvcc/history/erasing.py)   the row `m erased`
    2. delete the log's files up to its present end
    3. rewrite the store's files (mvcc/engine/scrubbing.py)     the row `m scrubbed`
    4. wait until older frozen copies and files are removed
    5. replace the log that is shipped to --backup-dir          the file DATA/erased

The two rows describe the database, so a snapshot includes them. The file describes this data directory, and names the
state that it was written for. After a snapshot has replaced that state, the first four steps run again.

Erasures are numbered from 1. `store.erasures` counts those that were requested, `store.erased` those that have passed
step 1, and `Eraser.finished` those that have passed all steps.
"""

import asyncio
from contextlib import closing, suppress
from typing import Final, NamedTuple, final

import structlog

from kvstore.auth.table import Identity
from kvstore.backup.etcd.save import SnapshotFiles
from kvstore.common.failpoints import fail_async
from kvstore.common.room import require_disk
from kvstore.errors import MALFORMED, Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.engine.scrubbing import scrub, unused_files
from kvstore.mvcc.history.erasing import erase_rows
from kvstore.mvcc.history.pruning import Compactor
from kvstore.mvcc.slices import in_thread
from kvstore.mvcc.watch import WatchHub
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import Erasure, ErasureProgress
from kvstore.server.data.folders import StateFolders
from kvstore.server.members.features import FeatureGate
from kvstore.server.members.leader_calls import ERASED, LeaderCalls, query
from kvstore.server.members.peers import Peers
from kvstore.server.recovery.shipper import LogShipper
from kvstore.server.replica import Replica
from kvstore.state.command import Op
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.journals import read_entries
from kvstore.state.tasks.timer_rows import JOURNAL, TIMERS, timers_until
from raft.storage.base import LogStorage

log = structlog.get_logger(__name__)

FINISHED_FILE: Final = "erased"
POLL_SECONDS: Final = 0.1
ROOM_POLL_SECONDS: Final = 1.0
# How long an erasure waits for lagging members and the log shipper before it deletes the Raft log. After that, a
# lagging member needs a snapshot, and the shipper needs a new base backup.
CATCH_UP_SECONDS: Final = 5.0
RESPONSE_SECONDS: Final = 1.5
_TIMERS_PER_READ: Final = 256  # timers that are read at once


class _Finished(NamedTuple):
    """The content of FINISHED_FILE."""

    erasures: int = 0  # how many erasures are finished
    state: str = ""  # the name of the state's directory


@final
class Eraser:
    def __init__(
        self,
        replica: Replica,
        calls: LeaderCalls,
        peers: Peers,
        features: FeatureGate,
        storage: LogStorage,
        folders: StateFolders,
        snapshot_files: SnapshotFiles,
    ) -> None:
        self._replica = replica
        self._store = replica.store
        self._calls = calls
        self._peers = peers
        self._features = features
        self._storage = storage
        self._folders = folders
        self._snapshot_files = snapshot_files
        self._rows_due = asyncio.Event()
        self._files_due = asyncio.Event()
        self._activity = ""  # the current step, for the operator
        self._problem = ""  # why that step cannot proceed
        self._recorded = self._read_finished()
        calls.methods[ERASED] = self._answer

    # Requests

    async def check_possible(self, user: str) -> None:
        """Raises KvError if a member runs an older version, or lacks the disk space to rewrite its files."""
        await self._features.require_level("erasing history", schema.LEVEL_DELIVERY, user)
        for progress in await self._ask_all():
            if progress.no_room:
                raise KvError(Code.RESOURCE_EXHAUSTED, f"{progress.no_room} (on member {progress.name})")

    async def propose(self, erasure: Erasure, who: Identity, tag: bytes = b"") -> Erasure:
        """Propose an erasure, and return it as it was recorded. Raises KvError."""
        command = HistoryCommand(erase=erasure)
        command.erase.time = self._replica.agreed_time()
        raw = command.SerializeToString()
        result = await self._replica.propose_one(Op.HISTORY, raw, who.user, who.revision, tag=tag)
        return Erasure.FromString(result.body)

    async def progress_of_all(self) -> list[ErasureProgress]:
        reports = await self._ask_all()
        for progress in reports:
            progress.no_room = ""  # this field is only for `check_possible`
        return reports

    async def _ask_all(self) -> list[ErasureProgress]:
        return await asyncio.gather(*[self._ask(member.id) for member in self._peers.table()])

    async def _ask(self, member: int) -> ErasureProgress:
        if member == self._replica.member_id:
            progress: ErasureProgress | KvError = self._progress()
        else:
            progress = await query(self._calls.ask, member, ERASED, b"", RESPONSE_SECONDS, ErasureProgress)
        if isinstance(progress, KvError):
            unreachable = "unreachable; it erases the values when it is back"
            progress = ErasureProgress(problem=progress.message if progress == MALFORMED else unreachable)
        progress.member = member
        progress.name = self._peers.name_of(member)
        return progress

    async def _answer(self, _: bytes) -> bytes:
        return self._progress().SerializeToString()

    def _progress(self) -> ErasureProgress:
        activity = "erasing the values" if self._store.erased < self._store.erasures else self._activity
        progress = ErasureProgress(finished=self.finished, activity=activity, problem=self._problem)
        if self._store.erasures and any(name.startswith("state-") for name in self._other_folders()):
            # Report no progress while a snapshot arrives: its sender may not have erased the values yet.
            progress.finished = 0
            progress.activity = "receiving a snapshot"
        progress.no_room = self._disk_problem()
        return progress

    def _disk_problem(self) -> str:
        """Return an error message if the disk has no room for a second copy of the store, or "" if it has."""
        try:
            require_disk("erase history", self._folders.path, self._store.engine.size_bytes())
        except KvError as error:
            return error.message
        return ""

    # This member's work

    @property
    def finished(self) -> int:
        """The number of erasures whose values have been removed from all files of this member."""
        is_same_state = self._recorded.state == self._store.engine.path.name
        if is_same_state and self._recorded.erasures <= self._store.erasures:
            return self._recorded.erasures
        return 0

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
            while self._store.erased < self._store.erasures:
                await erase_rows(self._store)
                hub.drop_cached_events()
                await asyncio.sleep(0)  # yield to the event loop, since many small erasures may be waiting
            self._files_due.set()

    async def run_files(self, compactor: Compactor, shipper: LogShipper) -> None:
        """Remove erased values from the files (steps 2 to 5), after `run_rows`. A disk error makes the process exit."""
        store = self._store
        while True:
            await self._files_due.wait()
            self._files_due.clear()
            erasure_number = store.erased
            state_name = store.engine.path.name
            if self.finished >= erasure_number:
                continue

            log.info("removing erased values from the files", erasure=erasure_number)
            await self._purge_log(shipper)
            await self._scrub_store(compactor, erasure_number, state_name)
            await self._wait_for_old_files(state_name)
            # If the steps only run again because of a snapshot, the shipped log has been replaced already.
            if erasure_number != self._recorded.erasures and self._is_in_use(state_name):
                await self._replace_shipped_log(shipper)

            await fail_async("eraseBeforeFinish")
            if self._is_in_use(state_name):
                await self._record_finished(erasure_number, state_name)
                log.info("no file holds the erased values", erasure=erasure_number)
            self._activity = ""

    def _is_in_use(self, state_name: str) -> bool:
        """Whether the store still has this directory, and so no snapshot has replaced the state."""
        return self._store.engine.path.name == state_name

    async def _purge_log(self, shipper: LogShipper) -> None:
        """Delete the Raft log's current files, after giving lagging members and the shipper time to read them."""
        replica = self._replica
        store = self._store
        self._activity = "deleting the Raft log's files"
        await replica.node.seal_log()  # later entries go to a new file

        deadline = replica.now() + CATCH_UP_SECONDS
        flushed_index = 0
        # The sealed files end at `sealed_index`. They can be deleted once the store has flushed all entries up to that
        # index.
        while (sealed_index := self._storage.sealed_index) is not None:
            if flushed_index < sealed_index <= store.applied_index:
                flushed_index = await store.flush()
            if replica.now() >= deadline:
                await replica.node.compact(flushed_index)
            elif replica.node.status().replicated_index >= sealed_index:
                await shipper.compact(flushed_index)  # unlike `node.compact`, this keeps unshipped entries
            if self._storage.sealed_index is not None:
                await asyncio.sleep(POLL_SECONDS)
        # Index 0 compacts nothing. The call waits for any other log compaction that is still deleting the files.
        await replica.node.compact(0)

    async def _scrub_store(self, compactor: Compactor, erasure_number: int, state_name: str) -> None:
        store = self._store
        scrubbed = int.from_bytes(store.get(schema.META_SCRUBBED) or b"", "big")  # 0 if the row is missing
        if scrubbed >= erasure_number:
            return

        self._activity = "rewriting the store's files"
        # Wait for pending deletions. Pruned history and the keys of a large lease revocation are already invisible, but
        # their rows still hold values.
        while compactor.running or compactor.pending or any(store.ended.values()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        await self._wait_for_journals()
        await self._wait_for_room()

        await fail_async("eraseBeforeScrub")
        if self._is_in_use(state_name) and await scrub(store):
            batch = store.engine.batch()
            batch.put(schema.META_SCRUBBED, schema.pack_u64(erasure_number))
            store.write(batch)
            await store.flush()

    async def _wait_for_room(self) -> None:
        while problem := self._disk_problem().removeprefix("etcdserver: "):
            if not self._problem:
                log.warning("cannot finish an erasure yet", reason=problem)
            self._problem = problem
            await asyncio.sleep(ROOM_POLL_SECONDS)
        self._problem = ""

    async def _wait_for_journals(self) -> None:
        """Wait until the workflow runs that have been deleted so far have lost their journals too.

        A journal is deleted later than its run, by a timer.
        """
        store = self._store
        budget = self._store.budget()
        serials = list[int]()
        with closing(store.view()) as view:
            timers = view.scan(schema.TASK + TIMERS, schema.TASK + timers_until(store.last_entry_time))
            while rows := timers.rows(_TIMERS_PER_READ):
                # The value of such a timer is JOURNAL, followed by the journal's serial number in decimal.
                serials += [int(value.removeprefix(JOURNAL)) for _, value in rows if value.startswith(JOURNAL)]
                await budget.pause_if_spent()
        for serial in serials:
            # This reads at most one entry, only to see whether the journal still exists.
            while read_entries(TaskRows(store), serial, after=0, bytes_max=0):  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)

    async def _wait_for_old_files(self, state_name: str) -> None:
        """Wait until the snapshots, backups and reads that began earlier have removed their files.

        A download whose client has stopped reading removes its files too (services/downloads.py).
        """
        waiting = self._old_files()
        while waiting and self._is_in_use(state_name):
            self._activity = f"waiting for a snapshot, backup or read that uses {min(waiting)}"
            await asyncio.sleep(POLL_SECONDS)
            # Stop waiting for the files that are gone. Files that were created after the wait began are not added.
            waiting &= self._old_files()

    async def _replace_shipped_log(self, shipper: LogShipper) -> None:
        self._activity = "replacing the shipped log in its --backup-dir"
        failures = shipper.failures
        while not await shipper.drop_past():
            if shipper.failures > failures:
                self._problem = f"cannot replace the shipped log: {shipper.last_failure.removeprefix('etcdserver: ')}"
            await asyncio.sleep(ROOM_POLL_SECONDS)
        self._problem = ""

    def _old_files(self) -> set[str]:
        return self._other_folders() | self._snapshot_files.open | unused_files(self._store.engine)

    def _other_folders(self) -> set[str]:
        """Return the names of all frozen copies, snapshot files, incoming states and replaced states."""
        folders = self._folders
        paths = [*folders.orphans(), folders.partial_folder(folders.partial_index())]
        return {path.name for path in paths if path.exists()}

    def _read_finished(self) -> _Finished:
        if self._store.erasures:
            with suppress(OSError, ValueError):  # if the file is missing or unreadable, the steps run again
                erasure_number, state_name = (self._folders.path / FINISHED_FILE).read_text(encoding="ascii").split()
                return _Finished(int(erasure_number), state_name)
        return _Finished()

    async def _record_finished(self, erasure_number: int, state_name: str) -> None:
        path = self._folders.path / FINISHED_FILE
        await in_thread(lambda: path.write_text(f"{erasure_number} {state_name}\n", encoding="ascii"))
        self._recorded = _Finished(erasure_number, state_name)
