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
_PART: Final = re.compile(rb"[^/:._|-]*[/:._|-]*")  # a segment of a key, with the separators that follow it


def counter_horizon(store: MvccStore, limit: int) -> Horizon:
    """Return how far to prune the hot counters for the history to fit into `limit` bytes.

    The result prunes nothing unless most revisions write counters.
    """
    if not limit or store.feature_level < schema.LEVEL_TRANSACTIONS or len(store.horizon.keys) > STEPS_MAX:
        return Horizon()
    first = due_revision(store, HistoryBudget(bytes=limit), 0)
    # Start sampling a little before `first`, because with a small limit there are too few revisions after `first`. Pick
    # revisions pseudo-randomly, because a fixed stride could miss counters that are written in rotation.
    low = first_with(store, written_at(store, first) - MARK_BYTES, first)
    keys: Counter[bytes] = Counter()
    for sample in range(SAMPLES if first else 0):
        spread = int.from_bytes(sha256(b"%d" % sample).digest(), "big")
        event = store.get(schema.event_row(low + spread % (store.compact_revision - low + 1), 0))
        if event is not None:
            kv = KeyValue() if is_delete(event) else KeyValue.FromString(event_kv(event))
            is_counter = kv.value.removeprefix(b"-").isdigit() and not is_internal(kv.key)
            keys[kv.key[:PREFIX_BYTES_MAX] if is_counter else b""] += 1
    if 2 * keys[b""] >= keys.total():
        return Horizon()
    return Horizon.of_prefixes({b"": 0} | dict.fromkeys(_hot_prefixes(keys), first))


def _hot_prefixes(samples: Counter[bytes]) -> list[bytes]:
    """Return the longest prefixes with enough samples. Trailing digits are stripped, so that IDs share a prefix."""
    hot: list[bytes] = []
    while prefix := max(samples, key=len, default=b""):
        count, stem = samples.pop(prefix), prefix.rstrip(b"0123456789")
        if stem != prefix:
            samples[stem] += count
        elif count >= HOT_SAMPLES:
            hot.append(prefix)
        else:
            # Drop the last segment and findall's final empty match
            samples[b"".join(_PART.findall(prefix)[:-2])] += count
    return hot
