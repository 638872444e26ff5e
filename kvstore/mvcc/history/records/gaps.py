"""Warnings for a read of the history that succeeds, but may lack changes.

Changes may be missing because they were pruned, because a restore has lost them, or because they come from a snapshot
file and so match no time or user. A *record* holds the time and the authors of the revisions of one log entry.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.mvcc import schema
from kvstore.mvcc.history.records.bounds import first_known
from kvstore.mvcc.history.records.lookup import UNKNOWN_TIME, is_from_restore, read_record, time_of, time_or_last_time
from kvstore.mvcc.meta_rows import REVISION_EMPTY, REVISION_FIRST_CHANGE
from kvstore.mvcc.store import EngineReader, MvccStore

_PRUNED_REASON: Final = "the limit of a topic or the retention policy has pruned the history of some of these keys"


def pruned_warning(reader: EngineReader, revision: int, key_ranges: Sequence[tuple[bytes, bytes | None]]) -> str:
    """Return a warning if some keys of these ranges are pruned at `revision`, or "".

    A read from revision 0 or 1 asks for whatever is retained, so it gets no warning.
    """
    complete_from = max([reader.pruned.highest(low, high) for low, high in key_ranges], default=0)
    if REVISION_EMPTY < revision < complete_from:
        return f"changes before revision {complete_from} may be missing: {_PRUNED_REASON}"
    return ""


def skipped_warning(reader: EngineReader, last_seen: int) -> str:
    """Return a warning if a client resumes after `last_seen`, which a restore has skipped, or "".

    For example, a backup ends at revision 100, and its restore raises the revision to 1100. The restore's record then
    covers the revisions in between, which have no events. A client that has seen revision 120 saw it in the old
    cluster, and the changes 101 to 120 are lost.
    """
    is_in_history = last_seen >= max(reader.first_revision, REVISION_FIRST_CHANGE)
    is_compacted = last_seen < reader.compact_revision  # a restore compacts the revisions that it skips
    if not is_in_history or not is_compacted:
        return ""
    stored = read_record(reader, last_seen)
    if stored is None:
        return ""

    last_revision, record = stored
    if not is_from_restore(record) or last_revision == last_seen:
        return ""
    restored_events = reader.scan(schema.event_from(last_seen), schema.event_from(last_revision + 1)).rows(1)
    if restored_events:
        return ""
    return f"a restore has skipped revision {last_seen}, so changes that you have seen may be lost; read the keys again"


def snapshot_warning(store: MvccStore, revision: int, time: int, user: str = "") -> str:
    """Return a warning if a start time or a filter by user leaves out the changes of a snapshot file, or "".

    revision, time: the requested start, each 0 if it is not given.
    """
    if not time and not user:
        return ""

    history_start = first_known(store)  # if there is a snapshot file, this is its last revision
    if history_start < max(revision, REVISION_FIRST_CHANGE):
        return ""  # the read begins after any snapshot file
    begins_with_snapshot_file = time_of(store, history_start) == UNKNOWN_TIME
    if not begins_with_snapshot_file:
        return ""

    first_time_after_file = time_or_last_time(store, history_start + 1)
    is_time_known = first_time_after_file > UNKNOWN_TIME
    if is_time_known and first_time_after_file < time:
        return ""  # the requested start is after the snapshot file
    return (
        f"changes up to revision {history_start} are left out, because they come from a snapshot file, which has no "
        "times or users; select them by revision alone"
    )
