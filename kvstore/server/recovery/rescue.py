"""Takes the state of a stopped member from its data directory, which is only read.

The store is copied and checked. Then the committed entries that it lacks are replayed, as far as the log is intact.
"""

import fcntl
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count, takewhile
from pathlib import Path
from typing import Final

from kvstore.backup import disk
from kvstore.common.times import shown_ns
from kvstore.debug.directory import NotThere, state_directory
from kvstore.mvcc.history.records import last_time
from kvstore.mvcc.store import MvccStore, StoreCorrupt
from kvstore.server.data.directory import LOCK_FILE, LOG_DIRECTORY, MEMBER_FILE
from kvstore.server.data.folders import CURRENT_FILE
from kvstore.server.data.repair import is_marked_corrupt
from kvstore.server.data.restore import RestoreError
from kvstore.server.members.peers import configuration_of
from kvstore.server.recovery.new_cluster import Meter, Source
from kvstore.server.recovery.replay import opened, replay
from kvstore.state.cluster import ClusterTable
from raft.core.membership import decode_configuration
from raft.storage.dump import read_log
from raft.storage.record import HEAD_SIZE, RecordType, decode_origin
from raft.types import INDEX_MAX, Entry, EntryKind

_CHUNK: Final = 4096


@dataclass(slots=True)
class LogTail:
    """What a log has after the last entry of its store. The entries are consecutive."""

    committed: list[Entry] = field(default_factory=list)
    uncommitted: list[Entry] = field(default_factory=list)  # this member never learned whether they were committed
    problems: list[str] = field(default_factory=list)


def is_data_directory(path: Path) -> bool:
    return (path / MEMBER_FILE).is_file() or (path / CURRENT_FILE).is_file()


def directory_source(path: Path, meter: Meter, before: int = INDEX_MAX, *, keep_uncommitted: bool = False) -> Source:
    """The source for a data directory. Entry `before` and all later ones are left out."""

    async def rescue(folder: Path) -> list[str]:
        with _locked(path):
            _copy_store(path, folder, meter)
            try:
                async with opened(folder) as store:
                    _check_store(path, store, before)
                    return await _catch_up(path, store, before, keep_uncommitted)
            except StoreCorrupt as error:
                cause = str(error).partition("(")[2].rpartition(")")[0].replace(f"{folder}/", "")
                raise RestoreError(
                    f"the store in {path} is corrupt ({cause}); restore from another member's directory or a backup"
                ) from error

    return rescue


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Keep a member from running on the directory, without writing to it."""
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
    """Copy the files. Hard links would let a later `chown` or a disk fault reach both directories."""
    try:
        files = [file for file in state_directory(path).iterdir() if file.is_file()]
    except (NotThere, FileNotFoundError, IndexError, UnicodeDecodeError):
        files = []
    if not any(file.name == "CURRENT" for file in files):  # without it, RocksDB would create an empty store
        raise RestoreError(f"{path} has no store; restore from another member's directory or a backup")
    size = sum([file.stat().st_size for file in files])
    folder.mkdir(mode=0o700)
    disk.check_room(folder, size)
    meter.begin(size)
    for file in files:
        with file.open("rb") as source, disk.create_private(folder / file.name) as copy:
            shutil.copyfileobj(source, copy, 1 << 20)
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
    while scan.keys(_CHUNK):  # RocksDB verifies its checksums only when it reads
        pass


async def _catch_up(path: Path, store: MvccStore, before: int, keep_uncommitted: bool) -> list[str]:
    stored = store.applied_index
    tail = read_tail(path, store)
    wanted = tail.committed + (tail.uncommitted if keep_uncommitted else [])
    replayed = await replay(store, [[entry for entry in wanted if entry.index < before]])
    notes = [
        f"kept the store up to entry {stored} and {replayed} entries from the log; "
        f"the last is entry {store.applied_index}, written {shown_ns(last_time(store))}",
        *[f"the log is damaged, so later writes may be missing: {problem}" for problem in tail.problems],
    ]
    left = [entry.index for entry in (*tail.committed, *tail.uncommitted) if entry.index > store.applied_index]
    if left and left[0] >= before:
        notes.append(f"left out entries {left[0]} to {left[-1]}, as --before-index says; their writes are lost")
    elif left:
        notes.append(
            f"left out entries {left[0]} to {left[-1]}, which this member did not know to be committed; "
            "clients may have had a response to some of them, and --keep-uncommitted restores them too"
        )
    if len(configuration_of(store)[0].members()) > 1:
        notes.append("writes that only other members had received are missing; use the member with the highest entry")
    if is_marked_corrupt(path):
        notes.append("this member was found to be corrupt and was waiting for a repair; prefer another one")
    return notes


def read_tail(path: Path, store: MvccStore) -> LogTail:
    """Read what the log in a data directory has after the store's last entry. Nothing is repaired or written."""
    try:
        tail = _read_tail(path / LOG_DIRECTORY, store.applied_index, store.applied_term)
    except OSError as error:
        return LogTail(problems=[f"{error.filename}: {error.strerror}"])
    changes = [entry for entry in tail.committed + tail.uncommitted if entry.kind is EntryKind.CONFIGURATION]
    configuration = decode_configuration(changes[-1].data)[0] if changes else configuration_of(store)[0]
    if len(configuration.members()) == 1:  # it would commit all of them at its next start
        tail.committed, tail.uncommitted = tail.committed + tail.uncommitted, []
    return tail


def _read_tail(folder: Path, applied: int, term: int) -> LogTail:
    image = read_log(folder)
    committed: dict[int, Entry] = {}
    pending: dict[int, Entry] = {}
    commit = 0
    for record in image.records():
        if record.type in (RecordType.SEGMENT, RecordType.RESET):
            if any(problem.startswith(f"{record.path.name}: does not continue") for problem in image.problems):
                pending.clear()  # the lost records may have replaced these entries
            with record.path.open("rb") as file:
                commit = decode_origin(file.read(record.offset + HEAD_SIZE + len(record.body))).origin.hard_state.commit
        elif record.type is RecordType.STATE:
            commit = record.index
        elif record.type is RecordType.TRUNCATE:
            pending = {index: entry for index, entry in pending.items() if index <= record.index}
        elif record.type is RecordType.ENTRY and record.index > applied:
            pending[record.index] = Entry(record.index, record.term, record.body, record.kind)
        for index in list(takewhile(commit.__ge__, pending)):
            committed[index] = pending.pop(index)
    tail = LogTail(_run(committed, applied + 1), problems=image.problems)
    last = applied + len(tail.committed)
    # After a snapshot, the log may still hold entries of another history. These have an older term.
    term = tail.committed[-1].term if tail.committed else term
    tail.uncommitted = list(takewhile(lambda entry: entry.term >= term, _run(pending, last + 1)))
    if not image.segments:
        tail.problems.append(f"{folder} has no readable segment")
    elif image.last_index < applied:
        tail.problems.append(f"it ends at entry {image.last_index}, before the store does")
    elif image.last_index > last + len(tail.uncommitted):
        tail.problems.append(f"entries {last + len(tail.uncommitted) + 1} to {image.last_index} cannot be used")
    return tail


def _run(entries: dict[int, Entry], first: int) -> list[Entry]:
    return [entries[index] for index in takewhile(entries.__contains__, count(first))]
