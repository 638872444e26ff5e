"""Who made a revision and when, which revision was the newest at a time, and where the history begins."""

from kvstore.store.state.mvcc.history.records.bounds import check_known, first_known, is_complete_after, pruned_error
from kvstore.store.state.mvcc.history.records.by_time import newest_at, revision_at, revision_since
from kvstore.store.state.mvcc.history.records.gaps import pruned_warning, skipped_warning, snapshot_warning
from kvstore.store.state.mvcc.history.records.lookup import Records, last_time, time_of

__all__ = [
    "Records",
    "check_known",
    "first_known",
    "is_complete_after",
    "last_time",
    "newest_at",
    "pruned_error",
    "pruned_warning",
    "revision_at",
    "revision_since",
    "skipped_warning",
    "snapshot_warning",
    "time_of",
]
