"""Converts between revisions and the total number of bytes that had been written up to them.

Every 64 KiB, the store saves that total in a *size mark*. So the size of a stretch of history is the difference of two
totals, and no events have to be read. For example, with a mark of 64 KiB at revision 100, and of 128 KiB at 250:

    bytes_written_up_to(revision 200)    64 KiB
    first_revision_reaching(100 KiB)     250
"""

from bisect import bisect_left
from functools import partial

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.live import NO_MARK, mark_at
from kvstore.store.state.mvcc.store import MvccStore


def bytes_written_up_to(store: MvccStore, revision: int) -> int:
    """Return the total of the last size mark at or before `revision`."""
    mark = mark_at(store.scan(schema.live_mark_row(revision), schema.LIVE_MARKS_END))
    if mark == NO_MARK:
        return 0
    return mark.written_bytes


def bytes_written_up_to_compaction(store: MvccStore) -> int:
    return store.live.base_written


def first_revision_reaching(store: MvccStore, written: int, last: int) -> int:
    """Return the first retained revision at which the total bytes written reach `written`, capped at `last`."""
    history_start = store.first_revision
    return history_start + bisect_left(range(history_start, last), written, key=partial(bytes_written_up_to, store))


def revision_preceding(store: MvccStore, revision: int, size: int) -> int:
    """Return the retained revision that lies about `size` bytes of writes before `revision`."""
    return first_revision_reaching(store, bytes_written_up_to(store, revision) - size, revision)


def revision_preceding_compaction(store: MvccStore, size: int) -> int:
    """Return the retained revision that lies about `size` bytes of writes before the compact revision."""
    return first_revision_reaching(store, bytes_written_up_to_compaction(store) - size, store.compact_revision)
