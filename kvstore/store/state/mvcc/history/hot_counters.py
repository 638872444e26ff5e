"""Finds the counters that fill the history, so that they are pruned before other keys when it exceeds its limit.

A *counter* is a user's key whose value is an integer. The result is a `Horizon`, which maps each range of keys (a
*step*) to the revision before which its history is pruned. An empty Horizon prunes nothing.
"""

from collections import defaultdict
from collections.abc import Iterator
from hashlib import sha256
from typing import Final

from kvstore.common.reserved import is_internal
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_kv, is_delete
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.records.lookup import is_from_restore, read_record
from kvstore.store.state.mvcc.history.retention import NOTHING_DUE, due_revision
from kvstore.store.state.mvcc.history.written_bytes import revision_preceding
from kvstore.store.state.mvcc.live import MARK_BYTES
from kvstore.store.state.mvcc.store import MvccStore

# operations/retention/history_pruning.py lets the history exceed its limit by 1/SPARED_PARTS before it prunes other
# keys.
SPARED_PARTS: Final = 16
SAMPLES: Final = 256
HOT_SAMPLES: Final = 6  # a key or prefix that occurs in this many samples is hot
# Maximum number of steps in the horizon (horizon.py). It is limited because every pruning rewrites all steps.
STEPS_MAX: Final = 1024
PREFIX_BYTES_MAX: Final = 256
_EXTRA_SAMPLED_BYTES: Final = MARK_BYTES  # the smallest amount of history whose size the store can measure
_SEPARATORS: Final = b"/:._|-"


def counter_horizon(store: MvccStore, limit: int) -> Horizon:
    """Return how far to prune the hot counters for the history to fit into `limit` bytes.

    The result prunes nothing unless most revisions write counters.
    """
    if not limit or len(store.horizon.keys) > STEPS_MAX:
        return Horizon()
    # `now` is not used, because this policy has no maximum age.
    prune_before = due_revision(store, HistoryBudget(bytes=limit), now=0)
    if prune_before == NOTHING_DUE:
        return Horizon()

    # Start a little earlier, because a small limit leaves too few revisions after `prune_before`.
    first_sampled = revision_preceding(store, prune_before, _EXTRA_SAMPLED_BYTES)
    samples = [_counter_key(event) for event in _sample_events(store, first_sampled)]
    counter_keys = [key for key in samples if key is not None]
    are_mostly_counters = len(counter_keys) > len(samples) / 2
    if not are_mostly_counters:
        return Horizon()
    other_keys = {b"": 0}  # the empty prefix matches every key, and revision 0 prunes nothing
    return Horizon.of_prefixes(other_keys | dict.fromkeys(_hot_prefixes(counter_keys), prune_before))


def _sample_events(store: MvccStore, first_revision: int) -> Iterator[bytes]:
    """Yield the first event of some of the revisions from `first_revision` to the compact revision."""
    first_revision = _after_jumps(store, first_revision)
    revision_count = store.compact_revision - first_revision + 1
    for number in range(SAMPLES):
        # Pick revisions pseudo-randomly, because a fixed stride could miss counters that are written in rotation.
        spread = int.from_bytes(sha256(b"%d" % number).digest(), "big")
        revision = first_revision + spread % revision_count
        event = store.get(schema.event_row(revision, sub=0))
        if event is not None:
            yield event


def _after_jumps(store: MvccStore, revision: int) -> int:
    """Return where to sample from. Nearly all samples would fall among the revisions that a restore has skipped."""
    while stored := read_record(store, (revision + store.compact_revision) // 2):
        last_revision, record = stored
        if not is_from_restore(record) or not revision < last_revision <= store.compact_revision:
            break
        revision = last_revision
    return revision


def _counter_key(event: bytes) -> bytes | None:
    """Return the beginning of the event's key, or None unless the event writes a counter."""
    if is_delete(event):
        return None
    kv = KeyValue.FromString(event_kv(event))
    is_number = kv.value.removeprefix(b"-").isdigit()
    if not is_number or is_internal(kv.key):
        return None
    return kv.key[:PREFIX_BYTES_MAX]


def _hot_prefixes(keys: list[bytes]) -> list[bytes]:
    """Return the longest prefixes with enough samples.

    Each round takes the longest entry. Unless that is hot, its count moves to a shorter prefix, until only the empty
    prefix is left. Trailing digits are always removed, so that keys which differ only in an ID share a prefix. For
    example, "hits/user17" is shortened to "hits/user", then to "hits/", and then to "".
    """
    samples: defaultdict[bytes, int] = defaultdict(int)  # by prefix
    for key in keys:
        samples[key] += 1

    hot: list[bytes] = []
    while samples:
        prefix = max(samples, key=len)
        if not prefix:
            break
        count = samples.pop(prefix)
        stem = prefix.rstrip(b"0123456789")
        if stem != prefix:
            samples[stem] += count
        elif count >= HOT_SAMPLES:
            hot.append(prefix)
        else:
            samples[_parent_prefix(prefix)] += count
    return hot


def _parent_prefix(prefix: bytes) -> bytes:
    """Drop the last segment: "hits/eu:" becomes "hits/", which becomes empty."""
    trimmed = prefix.rstrip(_SEPARATORS)
    last_separator = max(trimmed.rfind(separator) for separator in _SEPARATORS)  # -1 if there is none
    return trimmed[: last_separator + 1]
