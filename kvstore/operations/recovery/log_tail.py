"""Reads the entries that a stopped member's store has not applied from its Raft log, which may be corrupt.

If the store has applied entry 100, and the log has the entries up to 110 and marks those up to 108 as committed, the
*tail* has the entries 101 to 110 and the commit index 108. It ends early at a gap. Nothing is repaired or written.

The log consists of *segment* files, which hold records in the order of writing. A later record can discard entries.
"""

from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path

from kvstore.store.data.layout import LOG_DIRECTORY
from kvstore.store.state.mvcc.store import MvccStore
from raft.storage.dump import LogImage, Record, read_log
from raft.storage.record import HEAD_SIZE, RecordType, decode_origin
from raft.types import Entry


@dataclass(slots=True)
class LogTail:
    """The consecutive log entries that follow the last entry that the store has applied."""

    entries: list[Entry] = field(default_factory=list)  # all entries that may have been acknowledged
    commit: int = 0  # the last index that is known to be committed
    problems: list[str] = field(default_factory=list)


def read_tail(data_dir: Path, store: MvccStore) -> LogTail:
    try:
        image = read_log(data_dir / LOG_DIRECTORY)
        committed_by_index, pending_by_index = _split_by_commit(image, store.applied_index)
    except OSError as error:
        return LogTail(commit=store.applied_index, problems=[f"{error.filename}: {error.strerror}"])

    committed = _consecutive(committed_by_index, store.applied_index + 1)
    commit = store.applied_index + len(committed)

    # Stop at an entry of an older term: after a snapshot, the log may still hold entries that the cluster replaced.
    term = committed[-1].term if committed else store.applied_term
    pending = _consecutive(pending_by_index, commit + 1)
    uncommitted = list(takewhile(lambda entry: entry.term >= term, pending))

    last_usable = commit + len(uncommitted)
    problems = image.problems + _problems_at_end(image, store.applied_index, last_usable)
    return LogTail(entries=committed + uncommitted, commit=commit, problems=problems)


def _problems_at_end(image: LogImage, applied_index: int, last_usable: int) -> list[str]:
    if not image.segments:
        return [f"{image.path} has no readable segment"]
    if image.last_index < applied_index:
        return [f"it ends at entry {image.last_index}, before the store does"]
    if image.last_index > last_usable:
        return [f"entries {last_usable + 1} to {image.last_index} cannot be used"]
    return []


def _split_by_commit(image: LogImage, after: int) -> tuple[dict[int, Entry], dict[int, Entry]]:
    """Return the entries after index `after`, by index: first those marked as committed, then the others."""
    committed: dict[int, Entry] = {}
    pending: dict[int, Entry] = {}
    commit = 0
    for record in image.records():
        if record.type in (RecordType.SEGMENT, RecordType.RESET):  # the first record of a segment
            if _follows_gap(image, record.path):
                pending.clear()  # a missing log segment may have overwritten these entries
            commit = _commit_at_segment_start(record)
        elif record.type is RecordType.STATE:  # Raft's hard state, whose `index` is the commit index
            commit = record.index
        elif record.type is RecordType.TRUNCATE:  # the entries after `index` were discarded
            pending = {index: entry for index, entry in pending.items() if index <= record.index}
        elif record.type is RecordType.ENTRY and record.index > after:
            pending[record.index] = Entry(record.index, record.term, record.body, record.kind)

        for index in _indexes_up_to(commit, pending):
            committed[index] = pending.pop(index)
    return committed, pending


def _follows_gap(image: LogImage, segment: Path) -> bool:
    """Whether the segment before this one is missing, which `read_log` reports only as a text."""
    return any(problem.startswith(f"{segment.name}: does not continue") for problem in image.problems)


def _commit_at_segment_start(first_record: Record) -> int:
    """Read the commit index from a segment's header, which ends with its first record."""
    with first_record.path.open("rb") as file:
        header = file.read(first_record.offset + HEAD_SIZE + len(first_record.body))
    return decode_origin(header).origin.hard_state.commit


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
