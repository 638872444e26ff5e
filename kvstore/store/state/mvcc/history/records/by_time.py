"""Finds the revision for a cluster time, which is in nanoseconds.

For example, the history is pruned before revision 5, which was made at 10:00. Revision 6 was made at 10:10.

    time     newest_at    revision_at    revision_since
    09:55    5            KvError        KvError
    10:05    5            5              6
    10:10    6            6              6
    10:15    6            6              7

The history begins at `first_known`. That is `store.first_revision` after pruning, or the last revision of the snapshot
file from which the cluster was restored. The revisions of such a file have no times.
"""

from bisect import bisect_right

from kvstore.store.state.mvcc.history.records.bounds import first_known, pruned_error, shown_time, snapshot_file_error
from kvstore.store.state.mvcc.history.records.lookup import last_time, time_of, time_or_last_time
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY
from kvstore.store.state.mvcc.store import MvccStore


def newest_at(store: MvccStore, time: int) -> int:
    """Return the newest revision that was made at or before this time, clamped to the first known revision."""
    oldest = first_known(store)
    newest = store.current_revision
    if time >= last_time(store):
        return newest
    # Times ascend with revisions, so a binary search counts the later revisions that were made by `time`.
    return oldest + bisect_right(range(oldest + 1, newest + 1), time, key=lambda revision: time_of(store, revision))


def revision_at(store: MvccStore, time: int) -> int:
    """The newest revision that was made at or before this time; 1, the empty store, if there is none.

    Raises KvError if that revision is pruned, or predates the snapshot file that the cluster was restored from.
    """
    revision = newest_at(store, time)
    # If this is the first known revision, `newest_at` may have clamped an earlier time to it.
    may_precede_history = revision > REVISION_EMPTY and revision == first_known(store)
    if not may_precede_history:
        return revision

    history_began = time_or_last_time(store, revision)  # for a snapshot file, the time of the newest log entry
    if time >= history_began:
        return revision
    was_pruned = revision == store.first_revision
    if was_pruned:
        raise pruned_error(store, shown_time(time))
    raise snapshot_file_error(revision, "the times of its changes are unknown")


def revision_since(store: MvccStore, time: int) -> int:
    """The first revision that was made at or after this time. It may be one that does not exist yet.

    Raises KvError if it may have been pruned.
    """
    previous = newest_at(store, time - 1)
    was_pruned = store.first_revision > 0  # it is 0 until the first pruning
    is_oldest_retained = was_pruned and previous == store.first_revision
    if is_oldest_retained and time <= time_of(store, previous):
        raise pruned_error(store, shown_time(time))
    return previous + 1
