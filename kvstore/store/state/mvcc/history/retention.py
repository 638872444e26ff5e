"""The retention policy (a `HistoryBudget`): where the history should start, given its limits of size and age.

    first revision ........... due revision ........... compact revision ........... current revision
                  to be pruned              retained                     never pruned

The history's size is the bytes written between its first revision and the compact revision; the quota counts everything
later. Prefixes may have maximum ages of their own, so a `Horizon` has a revision for each range of keys.
The first revision is that of the keys that are not kept (kept.py).
"""

from functools import cache
from typing import Final

from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.store.state.mvcc.history.horizon import Horizon, prefix_steps
from kvstore.store.state.mvcc.history.records import newest_at, time_of
from kvstore.store.state.mvcc.history.written_bytes import (
    bytes_written_up_to,
    bytes_written_up_to_compaction,
    revision_preceding_compaction,
)
from kvstore.store.state.mvcc.meta_rows import REVISION_EMPTY, REVISION_FIRST_CHANGE
from kvstore.store.state.mvcc.store import MvccStore

# Pruning starts only when a limit is exceeded by the fraction 1/SLACK, so that it runs less often.
SLACK: Final = 64
# Returned instead of a revision if no history has to be pruned.
NOTHING_DUE: Final = 0
SECOND_NS: Final = 1_000_000_000
_DAY_SECONDS: Final = 86_400
_UNLIMITED_AGE_SECONDS: Final = 2**64


def tolerated_excess(limit: int) -> int:
    return limit // SLACK


def history_bytes(store: MvccStore) -> int:
    if store.first_prunable_revision == store.compact_revision:
        return 0
    return max(bytes_written_up_to_compaction(store) - bytes_written_up_to(store, store.first_prunable_revision), 0)


def due_revision(store: MvccStore, policy: HistoryBudget, now: int) -> int:
    """Return the revision before which history must be pruned, or NOTHING_DUE. `now` is in ns since 1970."""
    history_start = store.first_prunable_revision
    new_start = history_start
    if policy.HasField("bytes"):
        new_start = _start_by_size(store, policy.bytes)
    if policy.HasField("age_seconds"):
        # The result applies to all keys, so only the longest age counts. `due_horizon` applies the shorter ones.
        prefix_ages = [rule.age_seconds for rule in policy.prefixes]
        longest_age = max([policy.age_seconds, *prefix_ages])
        new_start = max(new_start, _start_by_age(store, longest_age, history_start, now))
    return new_start if _prunes_anything(history_start, new_start) else NOTHING_DUE


def due_horizon(store: MvccStore, policy: HistoryBudget, now: int) -> Horizon:
    """Return the revision at which each key's history should begin, given the maximum age for its prefix."""
    default_age = policy.age_seconds if policy.HasField("age_seconds") else _UNLIMITED_AGE_SECONDS
    prefix_ages = {rule.prefix: rule.age_seconds for rule in policy.prefixes}
    # For example, {"": 60, "logs/": 5} becomes {"": 60, "logs/": 5, "logs0": 60}: each age holds up to the next key.
    age_by_first_key = prefix_steps({b"": default_age} | prefix_ages)
    cached_start_by_age = cache(_start_by_age)  # most ranges of keys have the same age and start

    new_starts = []
    age = default_age
    # A new range of keys begins wherever the maximum age or the current start of the history changes.
    for first_key in sorted({*age_by_first_key, *store.horizon.keys}):
        age = age_by_first_key.get(first_key, age)
        new_start = cached_start_by_age(store, age, store.horizon.at(first_key), now)
        new_starts.append((first_key, new_start))
    return Horizon.of(new_starts)


def _start_by_size(store: MvccStore, limit: int) -> int:
    """Return where the history should start, so that it has at most about `limit` bytes."""
    if not limit:  # a limit of 0 retains no history
        return store.compact_revision
    if history_bytes(store) <= limit + tolerated_excess(limit):
        return store.first_prunable_revision
    return revision_preceding_compaction(store, limit)


def _start_by_age(store: MvccStore, max_age_seconds: int, history_start: int, now: int) -> int:
    """Return where the history should start, so that it is at most `max_age_seconds` old."""
    if not _prunes_anything(history_start, store.compact_revision):
        return history_start
    max_age_ns = max_age_seconds * SECOND_NS
    cutoff = now - max_age_ns
    oldest_time = time_of(store, max(history_start, REVISION_FIRST_CHANGE))
    is_young_enough = oldest_time >= cutoff - tolerated_excess(max_age_ns)
    if is_young_enough:
        return history_start

    newest_too_old = newest_at(store, cutoff)
    if not time_of(store, newest_too_old):
        # Changes restored from a snapshot file have no time, so they are pruned only once a later change is too old.
        return history_start
    return max(history_start, min(newest_too_old, store.compact_revision))


def _prunes_anything(old_start: int, new_start: int) -> bool:
    """Whether moving the history's start drops a revision. REVISION_EMPTY is the first of all revisions."""
    return new_start > max(old_start, REVISION_EMPTY)


def daily_bytes(store: MvccStore, now: int) -> int:
    """Estimate the bytes written per day from the last day, or from a shorter time if the history is younger."""
    day_ago = now - _DAY_SECONDS * SECOND_NS
    start_revision = max(newest_at(store, day_ago), store.first_prunable_revision)
    written = store.live.written - bytes_written_up_to(store, start_revision)

    # The revision of the empty store has no timestamp, so use the time of the first change instead.
    first_change = REVISION_FIRST_CHANGE if start_revision == REVISION_EMPTY else start_revision
    start_time = max(day_ago, time_of(store, first_change))
    seconds = (now - start_time) // SECOND_NS
    return written * _DAY_SECONDS // max(seconds, 1)
