"""Takes the state of a stopped member from its data directory, without modifying the directory.

The store is copied and checked. Then the entries that it lacks are replayed, as far as the log is intact.

The commit index in a log always lags: a follower learns it after the client has its response, and every member saves it
only with the next entry. So the last entries are replayed even if they are not marked as committed, just as this member
would commit them if it won an election. That also holds for a leader that has lost its quorum, since a follower or the
next leader may have committed its entries.
"""

import fcntl
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from kvstore.common.paths import exists, is_file
from kvstore.common.times import shown_ns
from kvstore.operations.backup.complete import disk
from kvstore.operations.debug.directory import NotThere, state_directory
from kvstore.operations.recovery.log_tail import LogTail, read_tail
from kvstore.operations.recovery.new_cluster import Meter, Source
from kvstore.operations.recovery.replay import open_store, replay
from kvstore.operations.recovery.restore import RestoreError
from kvstore.store.data.folders import CURRENT_FILE
from kvstore.store.data.layout import LOCK_FILE, LOST_ENTRIES_FILE, MEMBER_FILE
from kvstore.store.data.repair import is_marked_corrupt
from kvstore.store.membership.member_lists import configuration_of
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.mvcc.history.records import last_time
from kvstore.store.state.mvcc.store import MvccStore, StoreCorrupt
from raft.types import INDEX_MAX

_CHUNK: Final = 4096  # rows that are read at once
_ADVICE: Final = "restore from another member's directory or a backup"


def is_data_directory(data_dir: Path) -> bool:
    return is_file(data_dir / MEMBER_FILE) or is_file(data_dir / CURRENT_FILE)


def directory_source(data_dir: Path, meter: Meter, before_index: int = INDEX_MAX) -> Source:
    """Return the restore source for a data directory. Entry `before_index` and all later entries are left out."""

    async def rescue(copy_dir: Path) -> list[str]:
        with _locked(data_dir):
            _copy_store(data_dir, copy_dir, meter)
            try:
                async with open_store(copy_dir) as store:
                    _check_store(data_dir, store, before_index)
                    return await _replay_log(data_dir, store, before_index)
            except StoreCorrupt as error:
                # The operator knows only the original store, so the message does not name our copy.
                cause = _cause_of(error).replace(f"{copy_dir}/", "")
                raise RestoreError(f"the store in {data_dir} is corrupt ({cause}); {_ADVICE}") from error

    return rescue


def _cause_of(error: StoreCorrupt) -> str:
    """Return CAUSE from the message "the store in PATH is corrupt (CAUSE). ADVICE"."""
    _, _, rest = str(error).partition("(")
    cause, _, _ = rest.rpartition(")")
    return cause


@contextmanager
def _locked(data_dir: Path) -> Iterator[None]:
    """Hold the directory's lock, so that no member runs on it. Nothing is written to the directory."""
    if not exists(data_dir / LOCK_FILE):
        yield
        return
    with (data_dir / LOCK_FILE).open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RestoreError(f"a member is running on {data_dir}; stop it first") from None
        yield


def _copy_store(data_dir: Path, copy_dir: Path, meter: Meter) -> None:
    """Copy the store's files. Hard links are avoided: a later `chown` or disk fault would affect both directories."""
    try:
        files = [file for file in state_directory(data_dir).iterdir() if is_file(file)]
    except NotThere, FileNotFoundError, IndexError, UnicodeDecodeError:
        files = []
    if not any(file.name == "CURRENT" for file in files):  # without this file, RocksDB would create an empty store
        raise RestoreError(f"{data_dir} has no store; {_ADVICE}")

    size = sum([file.stat().st_size for file in files])
    copy_dir.mkdir(mode=0o700)
    disk.check_room(copy_dir, size)
    meter.begin(size)
    for file in files:
        with file.open("rb") as source, disk.create_private(copy_dir / file.name) as copy:
            shutil.copyfileobj(source, copy, length=1 << 20)
            disk.sync(copy)
            meter.advance(copy.tell())


def _check_store(data_dir: Path, store: MvccStore, before_index: int) -> None:
    if not ClusterTable(store).cluster_id:
        raise RestoreError(f"the store in {data_dir} is empty; {_ADVICE}")
    if store.applied_index >= before_index:
        raise RestoreError(
            f"the store in {data_dir} has already applied entry {store.applied_index}, so it cannot be restored to "
            f"before entry {before_index}; use another member's directory, the shipped log or a backup"
        )
    scan = store.scan(b"\0", b"\xff")
    while scan.keys(_CHUNK):  # read every row, since RocksDB verifies checksums only on reading
        pass


async def _replay_log(data_dir: Path, store: MvccStore, before_index: int) -> list[str]:
    """Replay the log on the copied store, and return notes for the operator."""
    tail = read_tail(data_dir, store)
    entries = [entry for entry in tail.entries if entry.index < before_index]
    replayed = await replay(store, batches=[entries])
    return _replay_notes(store, tail, replayed, before_index) + _peer_notes(store, tail) + _health_notes(data_dir)


def _replay_notes(store: MvccStore, tail: LogTail, replayed: int, before_index: int) -> list[str]:
    notes = [
        f"kept the store up to entry {store.applied_index - replayed} and {replayed} entries from the log; "
        f"the last is entry {store.applied_index}, written {shown_ns(last_time(store))}"
    ]
    notes += [f"the log is damaged, so later writes may be missing: {problem}" for problem in tail.problems]
    if replayed < len(tail.entries):
        notes.append(f"left out entries {before_index} to {tail.entries[-1].index}, as --before-index says")
    return notes


def _peer_notes(store: MvccStore, tail: LogTail) -> list[str]:
    """Say how the result may differ from what the other members had, if there were any."""
    configuration, _ = configuration_of(store)
    if len(configuration.members()) <= 1:
        return []
    notes = []
    if store.applied_index > tail.commit:
        notes.append(
            f"the entries from {tail.commit + 1} on are not marked as committed, but were kept because they may have "
            f"been acknowledged; --before-index {tail.commit + 1} leaves them out"
        )
    notes.append("writes that only other members had received are missing; use the member with the highest entry")
    return notes


def _health_notes(data_dir: Path) -> list[str]:
    notes = []
    if is_marked_corrupt(data_dir):
        notes.append("this member was found to be corrupt and was waiting for a repair; prefer another one")
    if exists(data_dir / LOST_ENTRIES_FILE):
        notes.append("this member had lost acknowledged writes; prefer another one")
    return notes
