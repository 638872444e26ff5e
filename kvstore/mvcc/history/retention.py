"""The retention policy: how large the history is, and how much of it must be pruned. pruning.py deletes the rows.

The history's size is the bytes written between its first revision and the compact revision; the quota counts everything
later. The size marks of live.py record how many bytes had been written by a revision. So space that RocksDB has not yet
reclaimed never counts, and no events have to be read. If some keys are pruned further than others, these marks do not
suffice, and size.py measures the history instead.
"""

from bisect import bisect_left
from functools import cache, partial
from typing import Final

from kvstore.mvcc import schema
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.records import newest_at, time_of
from kvstore.mvcc.live import NO_MARK, mark_at
from kvstore.mvcc.store import MvccStore
from kvstore.pb.history_pb2 import HistoryBudget

# Pruning starts only when a limit is exceeded by the fraction 1/SLACK, so that it runs less often.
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
    """Return the revision before which history must be pruned, or 0. `now` is in nanoseconds since 1970."""
    first, compact = store.first_revision, store.compact_revision
    due = first
    if budget.HasField("bytes") and not budget.bytes:
        due = compact
    elif budget.HasField("bytes") and history_bytes(store) > budget.bytes + budget.bytes // SLACK:
        due = first_with(store, store.live.base_written - budget.bytes, compact)
    if budget.HasField("age_seconds"):
        longest = max([budget.age_seconds, *(one.age_seconds for one in budget.prefixes)])
        due = max(due, _aged(store, longest, first, now))
    return due if due > max(first, 1) else 0


def first_with(store: MvccStore, written: int, last: int) -> int:
    """Return the first retained revision at which the total bytes written reach `written`, capped at `last`."""
    first = store.first_revision
    return first + bisect_left(range(first, last), written, key=partial(written_at, store))


def floor_of(store: MvccStore, due: Horizon, extra_bytes: int) -> Horizon:
    """Return the oldest horizon at which slow subscriptions may hold pruning: `extra_bytes` of history before `due`."""
    if not extra_bytes:
        return due
    floor = cache(lambda revision: first_with(store, written_at(store, revision) - extra_bytes, revision))
    return Horizon.of(zip(due.keys, map(floor, due.revisions), strict=True))


def held_bytes(store: MvccStore, due: Horizon) -> int:
    """Return the bytes of history that are overdue for pruning, for the key range that is furthest behind `due`."""
    steps = due.beside(store.horizon)
    return max([0, *[written_at(store, wanted) - written_at(store, first) for _, wanted, first in steps]])


def due_horizon(store: MvccStore, budget: HistoryBudget, now: int) -> Horizon:
    """Return the revision at which each key's history should begin, given the maximum age for its prefix."""
    ages = {b"": budget.age_seconds if budget.HasField("age_seconds") else _FOR_EVER}
    by_key = Horizon.of_prefixes(ages | {one.prefix: one.age_seconds for one in budget.prefixes})
    aged = cache(lambda age, first: _aged(store, age, first, now))  # most steps have the same arguments
    return Horizon.of((key, aged(age, first)) for key, age, first in by_key.beside(store.horizon))


def _aged(store: MvccStore, seconds: int, first: int, now: int) -> int:
    """Return the revision to prune to, so that the history is at most `seconds` old. `first` is its current start."""
    age = seconds * SECOND_NS
    if store.compact_revision > max(first, 1) and time_of(store, max(first, 2)) < now - age - age // SLACK:
        newest = newest_at(store, now - age)
        # Changes restored from a snapshot file have no time, so they are pruned only once a later change is too old.
        if time_of(store, newest):
            return max(first, min(newest, store.compact_revision))
    return first


def daily_bytes(store: MvccStore, now: int) -> int:
    """Estimate the bytes written per day from the last day, or from a shorter time if the history is younger."""
    day = 86_400 * SECOND_NS
    since = max(newest_at(store, now - day), store.first_revision)
    seconds = (now - max(now - day, time_of(store, since + 1 if since == 1 else since))) // SECOND_NS
    return (store.live.written - written_at(store, since)) * 86_400 // max(seconds, 1)
