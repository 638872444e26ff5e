"""Finds the counters that fill the history, so that its size limit can prune them and spare the other keys."""

from collections import defaultdict
from os.path import commonprefix
from typing import Final

from kvstore.common.reserved import is_internal
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import event_kv, is_delete
from kvstore.mvcc.history.horizon import Horizon
from kvstore.mvcc.history.retention import due_revision
from kvstore.mvcc.store import MvccStore
from kvstore.pb.history_pb2 import HistoryBudget
from kvstore.pb.kv_pb2 import KeyValue

SPARED_PARTS: Final = 16  # the other keys' older history may add this part of the limit
SAMPLES: Final = 64
STEPS_MAX: Final = 1024  # of the horizon, which every pruning writes
PREFIX_BYTES_MAX: Final = 256


def counter_horizon(store: MvccStore, limit: int) -> Horizon:
    """If most revisions write numbers, return a horizon that prunes only their keys, as far as the limit would."""
    if not limit or store.feature_level < schema.LEVEL_TRANSACTIONS or len(store.horizon.keys) > STEPS_MAX:
        return Horizon()
    first = due_revision(store, HistoryBudget(bytes=limit), 0)
    families: dict[bytes, list[bytes]] = defaultdict(list)  # by the first part of the keys
    for sample in range(SAMPLES if first else 0):
        event = store.get(schema.event_row(first + (store.compact_revision - first) * sample // SAMPLES, 0))
        kv = KeyValue() if event is None or is_delete(event) else KeyValue.FromString(event_kv(event))
        if kv.value.removeprefix(b"-").isdigit() and not is_internal(kv.key):
            families[kv.key.lstrip(b"/").partition(b"/")[0]].append(kv.key[:PREFIX_BYTES_MAX])
    if 2 * sum(map(len, families.values())) <= SAMPLES:
        return Horizon()
    return Horizon.of_prefixes({b"": 0} | {_prefix_of(keys): first for keys in families.values()})


def _prefix_of(keys: list[bytes]) -> bytes:
    """Return the one key, or the folder that has all the keys and thus also those that the sample has missed."""
    shared = commonprefix(keys) or b""  # noqa: RUF071 (keys are not paths)
    return shared if shared in keys else shared[: shared.rfind(b"/") + 1]
