"""Finds the counters that fill the history, so that they are pruned before other keys when it exceeds its limit."""

import re
from collections import Counter
from hashlib import sha256
from typing import Final

from kvstore.common.reserved import is_internal
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_kv, is_delete
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.retention import due_revision, first_with, written_at
from kvstore.mvcc.live import MARK_BYTES
from kvstore.mvcc.store import MvccStore
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.pb.kv_pb2 import KeyValue

# The history may exceed its size limit by 1/SPARED_PARTS before keys other than counters are pruned.
SPARED_PARTS: Final = 16
SAMPLES: Final = 256
HOT_SAMPLES: Final = 6  # a key or prefix that occurs in this many samples is hot
# Maximum number of steps in the horizon (horizon.py). It is limited because every pruning rewrites all steps.
STEPS_MAX: Final = 1024
PREFIX_BYTES_MAX: Final = 256
_NO_COUNTER: Final = b""  # stands for the key of every sample that is not a counter
_PART: Final = re.compile(rb"[^/:._|-]*[/:._|-]*")  # a segment of a key, with the separators that follow it


def counter_horizon(store: MvccStore, limit: int) -> Horizon:
    """Return how far to prune the hot counters for the history to fit into `limit` bytes.

    The result prunes nothing unless most revisions write counters.
    """
    if not limit or store.feature_level < schema.LEVEL_TRANSACTIONS:
        return Horizon()
    if len(store.horizon.keys) > STEPS_MAX:
        return Horizon()
    due = due_revision(store, HistoryBudget(bytes=limit), 0)
    if not due:
        return Horizon()

    # Start sampling a little before `due`, because with a small limit there are too few revisions after it.
    first_sampled = first_with(store, written_at(store, due) - MARK_BYTES, due)
    samples = _sample_keys(store, first_sampled)
    if 2 * samples[_NO_COUNTER] >= samples.total():
        return Horizon()
    return Horizon.of_prefixes({b"": 0} | dict.fromkeys(_hot_prefixes(samples), due))


def _sample_keys(store: MvccStore, first_revision: int) -> Counter[bytes]:
    """Count the keys in a sample of the revisions from `first_revision` to the compact revision."""
    revision_count = store.compact_revision - first_revision + 1
    samples: Counter[bytes] = Counter()
    for number in range(SAMPLES):
        # Pick revisions pseudo-randomly, because a fixed stride could miss counters that are written in rotation.
        spread = int.from_bytes(sha256(b"%d" % number).digest(), "big")
        revision = first_revision + spread % revision_count
        event = store.get(schema.event_row(revision, 0))
        if event is not None:
            samples[_counter_key(event)] += 1
    return samples


def _counter_key(event: bytes) -> bytes:
    """Return the beginning of the event's key if the event writes a user's counter, or else _NO_COUNTER."""
    if is_delete(event):
        return _NO_COUNTER
    kv = KeyValue.FromString(event_kv(event))
    is_number = kv.value.removeprefix(b"-").isdigit()
    if not is_number or is_internal(kv.key):
        return _NO_COUNTER
    return kv.key[:PREFIX_BYTES_MAX]


def _hot_prefixes(samples: Counter[bytes]) -> list[bytes]:
    """Return the longest prefixes with enough samples. Trailing digits are stripped, so that IDs share a prefix."""
    hot: list[bytes] = []
    while prefix := max(samples, key=len, default=b""):
        count = samples.pop(prefix)
        stem = prefix.rstrip(b"0123456789")
        if stem != prefix:
            samples[stem] += count
        elif count >= HOT_SAMPLES:
            hot.append(prefix)
        else:
            segments = _PART.findall(prefix)[:-1]  # the final match is empty
            parent = b"".join(segments[:-1])
            samples[parent] += count
    return hot
