"""Warnings for a read of the history that succeeds, but may lack changes.

Changes may be missing because they were pruned, because a restore has lost them, or because they come from a snapshot
file and so match no time or user. A *record* holds the time and the authors of the revisions of one log entry.

Compaction only hides revisions from etcd's API. They stay in the history until they are pruned.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.records.bounds import first_known
from kvstore.store.state.mvcc.history.records.lookup import (
    UNKNOWN_TIME,
    is_from_restore,
    read_record,
    time_of,
    time_or_last_time,
)
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY, REVISION_FIRST_CHANGE
from kvstore.store.state.mvcc.store import EngineReader, MvccStore

_PRUNED_REASON: Final = "the limit of a topic or the retention policy has pruned the history of some of these keys"


def pruned_warning(reader: EngineReader, revision: int, key_ranges: Sequence[tuple[bytes, bytes | None]]) -> str:
    """Return a warning if some keys of these ranges are pruned at `revision`, or "".

    A read from revision 0 or 1 asks for whatever is retained, so it gets no warning.
    """
    complete_from = max([reader.pruned.highest(low, high) for low, high in key_ranges], default=0)
    has_explicit_start = revision > REVISION_EMPTY
    if has_explicit_start and revision < complete_from:
        return f"changes before revision {complete_from} may be missing: {_PRUNED_REASON}"
    return ""


def skipped_warning(reader: EngineReader, last_seen: int) -> str:
    """Return a warning if a client resumes after `last_seen`, which a restore has skipped, or "".

    For example, a backup ends at revision 100, and its restore raises the revision to 1100. The restore's record then
    covers the revisions in between, which have no events. A client that has seen revision 120 saw it in the old
    cluster, and the changes 101 to 120 are lost.
    """
    if not _was_skipped_by_restore(reader, last_seen):
        return ""
    return f"a restore has skipped revision {last_seen}, so changes that you have seen may be lost; read the keys again"


def _was_skipped_by_restore(reader: EngineReader, revision: int) -> bool:
    is_in_history = revision >= max(reader.first_revision, REVISION_FIRST_CHANGE)
    is_compacted = revision < reader.compact_revision  # a restore compacts the revisions that it skips
    if not is_in_history or not is_compacted:
        return False
    stored = read_record(reader, revision)
    if stored is None:
        return False

    last_revision, record = stored
    if not is_from_restore(record):
        return False
    if revision == last_revision:
        return False  # the restored cluster began at this revision
    if record.file_revision:
        return revision > record.file_revision
    # An older record may also cover revisions that were restored. The skipped ones come after the last restored event.
    later_events = reader.scan(schema.event_from(revision), schema.event_from(last_revision + 1)).rows(1)
    return not later_events


def _last_snapshot_revision(store: MvccStore, start_revision: int) -> int | None:
    """Return the last revision of the snapshot file, or None if a read from `start_revision` touches no such file."""
    complete_from = first_known(store)  # the history is complete from the end of a snapshot file on
    if complete_from < max(start_revision, REVISION_FIRST_CHANGE):
        return None
    is_from_snapshot_file = time_of(store, complete_from) == UNKNOWN_TIME
    return complete_from if is_from_snapshot_file else None


def snapshot_warning(store: MvccStore, revision: int, time: int, user: str = "") -> str:
    """Return a warning if a start time or a filter by user leaves out the changes of a snapshot file, or "".

    revision, time: the requested start, each 0 if it is not given.
    """
    if not time and not user:
        return ""

    last_in_file = _last_snapshot_revision(store, revision)
    if last_in_file is None:
        return ""

    first_time_after_file = time_or_last_time(store, last_in_file + 1)
    is_time_known = first_time_after_file > UNKNOWN_TIME
    if is_time_known and first_time_after_file < time:
        return ""  # the requested start is after the snapshot file
    return (
        f"changes up to revision {last_in_file} are left out, because they come from a snapshot file, which has no "
        "times or users; select them by revision alone"
    )
