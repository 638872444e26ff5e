"""How much history takes, and what it has to forget to fit into its budget.

It takes what was written between its first revision and the compact revision: everything later is counted by the quota.
The marks of live.py say how much had been written at a revision. So space that RocksDB has not given back yet never
counts, and nothing is read to find out.
"""

from functools import cache
from typing import Final

from kvstore.mvcc import schema
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.records import newest_at, time_of
from kvstore.mvcc.live import NO_MARK, mark_at
from kvstore.mvcc.store import MvccStore
from kvstore.pb.history_pb2 import HistoryBudget

# Nothing is forgotten until a bound is exceeded by this part of it, so that there are few steps.
SLACK: Final = 64
SECOND_NS: Final = 1_000_000_000
_FOR_EVER: Final = 2**64  # seconds


def written_at(store: MvccStore, revision: int) -> int:
    found = mark_at(store.scan(schema.live_mark_row(revision), schema.LIVE_MARKS_END))
    return 0 if found == NO_MARK else found[1]


def history_bytes(store: MvccStore) -> int:
    if store.first_revision == store.compact_revision:
        return 0
    return max(store.live.base_written - written_at(store, store.first_revision), 0)


def due_revision(store: MvccStore, budget: HistoryBudget, now: int) -> int:
    """What is before this revision has to be forgotten; 0: nothing. now: nanoseconds since 1970."""
    first, compact = store.first_revision, store.compact_revision
    due = first
    if budget.HasField("bytes") and not budget.bytes:
        due = compact
    elif budget.HasField("bytes") and history_bytes(store) > budget.bytes + budget.bytes // SLACK:
        wanted, high = store.live.base_written - budget.bytes, compact
        while due < high:
            middle = (due + high) // 2
            if written_at(store, middle) >= wanted:
                high = middle
            else:
                due = middle + 1
    if budget.HasField("age_seconds"):
        longest = max([budget.age_seconds, *(one.age_seconds for one in budget.prefixes)])
        due = max(due, _aged(store, longest, first, now))
    return due if due > max(first, 1) else 0


def due_horizon(store: MvccStore, budget: HistoryBudget, now: int) -> Horizon:
    """The store's horizon, raised where keys have changes that are older than their prefix allows."""
    ages = {b"": budget.age_seconds if budget.HasField("age_seconds") else _FOR_EVER}
    by_key = Horizon.of_prefixes(ages | {one.prefix: one.age_seconds for one in budget.prefixes})
    aged = cache(lambda age, first: _aged(store, age, first, now))  # most steps are like others
    return Horizon.of((key, aged(age, first)) for key, age, first in by_key.beside(store.horizon))


def _aged(store: MvccStore, seconds: int, first: int, now: int) -> int:
    """Where a history of this age has to begin, which begins at `first` now."""
    age = seconds * SECOND_NS
    if store.compact_revision > max(first, 1) and time_of(store, max(first, 2)) < now - age - age // SLACK:
        return max(first, min(newest_at(store, now - age), store.compact_revision))
    return first


def daily_bytes(store: MvccStore, now: int) -> int:
    """How much is written in a day, judged by the last one, or by less if there was nothing before."""
    day = 86_400 * SECOND_NS
    since = max(newest_at(store, now - day), store.first_revision)
    seconds = (now - max(now - day, time_of(store, since + 1 if since == 1 else since))) // SECOND_NS
    return (store.live.written - written_at(store, since)) * 86_400 // max(seconds, 1)
