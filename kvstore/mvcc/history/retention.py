"""The retention policy: how large the history is, and how much of it must be pruned. pruning.py deletes the rows.

The history's size is the bytes written between its first revision and the compact revision; the quota counts everything
later. The size marks of live.py record how many bytes had been written by a revision. So space that RocksDB has not yet
reclaimed never counts, and no events have to be read. If some keys are pruned further than others, these marks do not
suffice, and size.py measures the history instead.

A revision is *due* if the policy (a `HistoryBudget`) wants the history before it pruned. A `Horizon` has such a
revision for each range of keys. `store.live.base_written` is the number of bytes written by the compact revision.
"""

from bisect import bisect_left
from functools import cache, partial
from typing import Final

from kvstore.mvcc import schema
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.records import newest_at, time_of
from kvstore.mvcc.live import NO_MARK, mark_at
from kvstore.mvcc.store import REVISION_EMPTY, REVISION_FIRST_CHANGE, MvccStore
from kvstore.pb.history_pb2 import HistoryBudget

# Pruning starts only when a limit is exceeded by the fraction 1/SLACK, so that it runs less often.
SLACK: Final = 64
# Returned instead of a revision if no history has to be pruned.
NOTHING_DUE: Final = 0
SECOND_NS: Final = 1_000_000_000
_DAY_SECONDS: Final = 86_400
_UNLIMITED_AGE_SECONDS: Final = 2**64


def bytes_written_by(store: MvccStore, revision: int) -> int:
    """Return how many bytes had been written by the last size mark at or before `revision`."""
    mark = mark_at(store.scan(schema.live_mark_row(revision), schema.LIVE_MARKS_END))
    if mark == NO_MARK:
        return 0
    _, written = mark
    return written


def history_bytes(store: MvccStore) -> int:
    if store.first_revision == store.compact_revision:
        return 0
    return max(store.live.base_written - bytes_written_by(store, store.first_revision), 0)


def due_revision(store: MvccStore, policy: HistoryBudget, now: int) -> int:
    """Return the revision before which history must be pruned, or NOTHING_DUE. `now` is in ns since 1970."""
    history_start = store.first_revision
    due = history_start
    if policy.HasField("bytes"):
        due = _due_by_size(store, policy.bytes)
    if policy.HasField("age_seconds"):
        # The result applies to all keys, so only the longest age counts. `due_horizon` applies the shorter ones.
        prefix_ages = [rule.age_seconds for rule in policy.prefixes]
        longest_age = max([policy.age_seconds, *prefix_ages])
        due = max(due, _due_by_age(store, longest_age, history_start, now))
    return due if due > max(history_start, REVISION_EMPTY) else NOTHING_DUE


def _due_by_size(store: MvccStore, limit: int) -> int:
    """Return the revision to prune to, so that the history has at most about `limit` bytes."""
    if not limit:  # a limit of 0 retains no history
        return store.compact_revision
    if history_bytes(store) <= limit + limit // SLACK:
        return store.first_revision
    return first_revision_reaching(store, store.live.base_written - limit, store.compact_revision)


def first_revision_reaching(store: MvccStore, written: int, last: int) -> int:
    """Return the first retained revision at which the total bytes written reach `written`, capped at `last`."""
    history_start = store.first_revision
    return history_start + bisect_left(range(history_start, last), written, key=partial(bytes_written_by, store))


def floor_of(store: MvccStore, due: Horizon, extra_bytes: int) -> Horizon:
    """Return the horizon that retains `extra_bytes` more than `due`. Slow subscriptions may delay pruning that far."""
    if not extra_bytes:
        return due

    @cache
    def with_extra_bytes(revision: int) -> int:
        return first_revision_reaching(store, bytes_written_by(store, revision) - extra_bytes, revision)

    return Horizon.of(zip(due.keys, map(with_extra_bytes, due.revisions), strict=True))


def held_bytes(store: MvccStore, due: Horizon) -> int:
    """Return the bytes of history that are overdue for pruning, for the key range that is furthest behind `due`."""
    most_overdue = 0
    for _, due_at, history_start in due.zip_steps(store.horizon):
        overdue = bytes_written_by(store, due_at) - bytes_written_by(store, history_start)
        most_overdue = max(most_overdue, overdue)
    return most_overdue


def due_horizon(store: MvccStore, policy: HistoryBudget, now: int) -> Horizon:
    """Return the revision at which each key's history should begin, given the maximum age for its prefix."""
    default_age = policy.age_seconds if policy.HasField("age_seconds") else _UNLIMITED_AGE_SECONDS
    prefix_ages = {rule.prefix: rule.age_seconds for rule in policy.prefixes}
    # Here a Horizon maps each key to its maximum age, and not to a revision.
    ages = Horizon.of_prefixes({b"": default_age} | prefix_ages)

    @cache  # most ranges of keys have the same age and start
    def due_for_range(age: int, history_start: int) -> int:
        return _due_by_age(store, age, history_start, now)

    return Horizon.of(
        (key, due_for_range(age, history_start)) for key, age, history_start in ages.zip_steps(store.horizon)
    )


def _due_by_age(store: MvccStore, max_age_seconds: int, history_start: int, now: int) -> int:
    """Return the revision to prune to, so that the history is at most `max_age_seconds` old."""
    if store.compact_revision <= max(history_start, REVISION_EMPTY):
        return history_start
    max_age_ns = max_age_seconds * SECOND_NS
    cutoff = now - max_age_ns
    oldest_time = time_of(store, max(history_start, REVISION_FIRST_CHANGE))
    is_young_enough = oldest_time >= cutoff - max_age_ns // SLACK
    if is_young_enough:
        return history_start

    newest_too_old = newest_at(store, cutoff)
    if not time_of(store, newest_too_old):
        # Changes restored from a snapshot file have no time, so they are pruned only once a later change is too old.
        return history_start
    return max(history_start, min(newest_too_old, store.compact_revision))


def daily_bytes(store: MvccStore, now: int) -> int:
    """Estimate the bytes written per day from the last day, or from a shorter time if the history is younger."""
    day_ago = now - _DAY_SECONDS * SECOND_NS
    start_revision = max(newest_at(store, day_ago), store.first_revision)
    written = store.live.written - bytes_written_by(store, start_revision)

    # The revision of the empty store has no timestamp, so use the time of the first change instead.
    first_change = REVISION_FIRST_CHANGE if start_revision == REVISION_EMPTY else start_revision
    start_time = max(day_ago, time_of(store, first_change))
    seconds = (now - start_time) // SECOND_NS
    return written * _DAY_SECONDS // max(seconds, 1)
