"""Finds the counters that fill the history, so that they are pruned before other keys when it exceeds its limit.

A *counter* is a user's key whose value is an integer. The result is a `Horizon`, which maps each range of keys (a
*step*) to the revision before which its history is pruned. An empty Horizon prunes nothing.
"""

import re
from collections import Counter
from hashlib import sha256
from typing import Final

from kvstore.common.reserved import is_internal
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_kv, is_delete
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.retention import NOTHING_DUE, bytes_written_by, due_revision, first_revision_reaching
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
_SEGMENT: Final = re.compile(rb"[^/:._|-]*[/:._|-]*")  # splits "hits/eu:7" into "hits/", "eu:", "7" and ""


def counter_horizon(store: MvccStore, limit: int) -> Horizon:
    """Return how far to prune the hot counters for the history to fit into `limit` bytes.

    The result prunes nothing unless most revisions write counters.
    """
    if not limit or store.feature_level < schema.LEVEL_TRANSACTIONS:
        return Horizon()
    if len(store.horizon.keys) > STEPS_MAX:
        return Horizon()
    # `now` is not used, because this policy has no maximum age.
    prune_before = due_revision(store, HistoryBudget(bytes=limit), now=0)
    if prune_before == NOTHING_DUE:
        return Horizon()

    # Start sampling MARK_BYTES of writes earlier, because a small limit leaves too few revisions after `prune_before`.
    first_sampled = first_revision_reaching(store, bytes_written_by(store, prune_before) - MARK_BYTES, prune_before)
    samples = _sample_keys(store, first_sampled)
    are_mostly_counters = samples[_NO_COUNTER] < samples.total() / 2
    if not are_mostly_counters:
        return Horizon()
    other_keys = {b"": 0}  # the empty prefix matches every key, and revision 0 prunes nothing
    return Horizon.of_prefixes(other_keys | dict.fromkeys(_hot_prefixes(samples), prune_before))


def _sample_keys(store: MvccStore, first_revision: int) -> Counter[bytes]:
    """Count the keys in a sample of the revisions from `first_revision` to the compact revision."""
    revision_count = store.compact_revision - first_revision + 1
    samples: Counter[bytes] = Counter()
    for number in range(SAMPLES):
        # Pick revisions pseudo-randomly, because a fixed stride could miss counters that are written in rotation.
        spread = int.from_bytes(sha256(b"%d" % number).digest(), "big")
        revision = first_revision + spread % revision_count
        event = store.get(schema.event_row(revision, sub=0))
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
    """Return the longest prefixes with enough samples. This consumes `samples`.

    Each round takes the longest entry. Unless that is hot, its count moves to a shorter prefix, until only the empty
    prefix is left. Trailing digits are always removed, so that keys which differ only in an ID share a prefix. For
    example, "hits/user17" is shortened to "hits/user", then to "hits/", and then to "".
    """
    hot: list[bytes] = []
    while prefix := max(samples, key=len, default=b""):
        count = samples.pop(prefix)
        stem = prefix.rstrip(b"0123456789")
        if stem != prefix:
            samples[stem] += count
        elif count >= HOT_SAMPLES:
            hot.append(prefix)
        else:
            segments = _SEGMENT.findall(prefix)[:-1]  # the final match is empty
            parent = b"".join(segments[:-1])
            samples[parent] += count
    return hot
