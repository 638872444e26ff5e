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
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path
from typing import Final

from kvstore.backup.complete import disk
from kvstore.common.times import shown_ns
from kvstore.debug.directory import NotThere, state_directory
from kvstore.mvcc.history.records import last_time
from kvstore.mvcc.store import MvccStore, StoreCorrupt
from kvstore.server.data.folders import CURRENT_FILE
from kvstore.server.data.layout import LOCK_FILE, LOG_DIRECTORY, LOST_ENTRIES_FILE, MEMBER_FILE
from kvstore.server.data.repair import is_marked_corrupt
from kvstore.server.data.restore import RestoreError
from kvstore.server.members.peers import configuration_of
from kvstore.server.recovery.new_cluster import Meter, Source
from kvstore.server.recovery.replay import opened, replay
from kvstore.state.cluster.members import ClusterTable
from raft.storage.dump import LogImage, read_log
from raft.storage.record import HEAD_SIZE, RecordType, decode_origin
from raft.types import INDEX_MAX, Entry

_CHUNK: Final = 4096


@dataclass(slots=True)
class LogTail:
    """The consecutive log entries that follow the last entry that the store has applied."""

    entries: list[Entry] = field(default_factory=list)  # all entries that may have been acknowledged
    commit: int = 0  # the last index that is known to be committed
    problems: list[str] = field(default_factory=list)


def is_data_directory(path: Path) -> bool:
    return (path / MEMBER_FILE).is_file() or (path / CURRENT_FILE).is_file()


def directory_source(path: Path, meter: Meter, before: int = INDEX_MAX) -> Source:
    """Return the restore source for a data directory. Entry `before` and all later entries are left out."""

    async def rescue(folder: Path) -> list[str]:
        with _locked(path):
            _copy_store(path, folder, meter)
            try:
                async with opened(folder) as store:
                    _check_store(path, store, before)
                    return await _catch_up(path, store, before)
            except StoreCorrupt as error:
                # Remove the path of our temporary copy from the message, since the operator knows only the original
                # store.
                cause = _cause_of(error).replace(f"{folder}/", "")
                raise RestoreError(
                    f"the store in {path} is corrupt ({cause}); restore from another member's directory or a backup"
                ) from error

    return rescue


def _cause_of(error: StoreCorrupt) -> str:
    """Return CAUSE from the message "the store in PATH is corrupt (CAUSE). ADVICE"."""
    _, _, rest = str(error).partition("(")
    cause, _, _ = rest.rpartition(")")
    return cause


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Hold the directory's lock, so that no member runs on it. Nothing is written to the directory."""
    if not (path / LOCK_FILE).exists():
        yield
        return
    with (path / LOCK_FILE).open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RestoreError(f"a member is running on {path}; stop it first") from None
        yield


def _copy_store(path: Path, folder: Path, meter: Meter) -> None:
    """Copy the store's files. Hard links are avoided: a later `chown` or disk fault would affect both directories."""
    try:
        files = [file for file in state_directory(path).iterdir() if file.is_file()]
    except (NotThere, FileNotFoundError, IndexError, UnicodeDecodeError):
        files = []
    if not any(file.name == "CURRENT" for file in files):  # without this file, RocksDB would create an empty store
        raise RestoreError(f"{path} has no store; restore from another member's directory or a backup")

    size = sum([file.stat().st_size for file in files])
    folder.mkdir(mode=0o700)
    disk.check_room(folder, size)
    meter.begin(size)
    for file in files:
        with file.open("rb") as source, disk.create_private(folder / file.name) as copy:
            shutil.copyfileobj(source, copy, length=1 << 20)
            disk.sync(copy)
            meter.advance(copy.tell())


def _check_store(path: Path, store: MvccStore, before: int) -> None:
    if not ClusterTable(store).cluster_id:
        raise RestoreError(f"the store in {path} is empty; restore from another member's directory or a backup")
    if store.applied_index >= before:
        raise RestoreError(
            f"the store in {path} has already applied entry {store.applied_index}, so it cannot be restored to before "
            f"entry {before}; use another member's directory, the shipped log or a backup"
        )
    scan = store.scan(b"\0", b"\xff")
    while scan.keys(_CHUNK):  # read every row, since RocksDB verifies checksums only on reading
        pass


async def _catch_up(path: Path, store: MvccStore, before: int) -> list[str]:
    """Replay the log on the copied store, up to but without entry `before`. Return notes for the operator."""
    stored_index = store.applied_index
    tail = read_tail(path, store)
    replayed = await replay(store, [[entry for entry in tail.entries if entry.index < before]])
    last_index = store.applied_index

    notes = [
        f"kept the store up to entry {stored_index} and {replayed} entries from the log; "
        f"the last is entry {last_index}, written {shown_ns(last_time(store))}",
        *[f"the log is damaged, so later writes may be missing: {problem}" for problem in tail.problems],
    ]
    if replayed < len(tail.entries):
        notes.append(f"left out entries {before} to {tail.entries[-1].index}, as --before-index says")

    configuration, _ = configuration_of(store)
    has_peers = len(configuration.members()) > 1
    if has_peers and last_index > tail.commit:
        notes.append(
            f"the entries from {tail.commit + 1} on are not marked as committed, but were kept because they may have "
            f"been acknowledged; --before-index {tail.commit + 1} leaves them out"
        )
    if has_peers:
        notes.append("writes that only other members had received are missing; use the member with the highest entry")
    if is_marked_corrupt(path):
        notes.append("this member was found to be corrupt and was waiting for a repair; prefer another one")
    if (path / LOST_ENTRIES_FILE).exists():
        notes.append("this member had lost acknowledged writes; prefer another one")
    return notes


def read_tail(path: Path, store: MvccStore) -> LogTail:
    """Read the log entries that the store has not applied yet. Nothing is repaired or written."""
    try:
        image = read_log(path / LOG_DIRECTORY)
        committed, pending = _split_by_commit(image, store.applied_index)
    except OSError as error:
        return LogTail(commit=store.applied_index, problems=[f"{error.filename}: {error.strerror}"])

    entries = _consecutive(committed, store.applied_index + 1)
    tail = LogTail(entries, store.applied_index + len(entries), problems=image.problems)
    # Stop at an entry of an older term: after a snapshot, the log may still hold entries that the cluster replaced.
    term = entries[-1].term if entries else store.applied_term
    uncommitted = list(takewhile(lambda entry: entry.term >= term, _consecutive(pending, tail.commit + 1)))
    tail.entries += uncommitted

    if not image.segments:
        tail.problems.append(f"{image.path} has no readable segment")
    elif image.last_index < store.applied_index:
        tail.problems.append(f"it ends at entry {image.last_index}, before the store does")
    elif image.last_index > tail.commit + len(uncommitted):
        tail.problems.append(f"entries {tail.commit + len(uncommitted) + 1} to {image.last_index} cannot be used")
    return tail


def _split_by_commit(image: LogImage, after: int) -> tuple[dict[int, Entry], dict[int, Entry]]:
    """Return the entries after index `after`, by index: first those marked as committed, then the others."""
    committed: dict[int, Entry] = {}
    pending: dict[int, Entry] = {}
    commit = 0
    for record in image.records():
        if record.type in (RecordType.SEGMENT, RecordType.RESET):
            if any(problem.startswith(f"{record.path.name}: does not continue") for problem in image.problems):
                pending.clear()  # a missing log segment may have overwritten these entries
            # Such a record opens a segment file, and has the commit index as of that moment.
            with record.path.open("rb") as file:
                head = file.read(record.offset + HEAD_SIZE + len(record.body))
            commit = decode_origin(head).origin.hard_state.commit
        elif record.type is RecordType.STATE:  # Raft's hard state, whose `index` is the commit index
            commit = record.index
        elif record.type is RecordType.TRUNCATE:  # the entries after `index` were discarded
            pending = {index: entry for index, entry in pending.items() if index <= record.index}
        elif record.type is RecordType.ENTRY and record.index > after:
            pending[record.index] = Entry(record.index, record.term, record.body, record.kind)

        for index in _indexes_up_to(commit, pending):
            committed[index] = pending.pop(index)
    return committed, pending


def _indexes_up_to(last: int, entries: dict[int, Entry]) -> list[int]:
    """Return the indexes up to `last`. The entries must have been inserted in the order of their indexes."""
    return list(takewhile(lambda index: index <= last, entries))


def _consecutive(entries: dict[int, Entry], first: int) -> list[Entry]:
    """Return the entries from index `first` up to the first gap."""
    run = []
    index = first
    while index in entries:
        run.append(entries[index])
        index += 1
    return run
