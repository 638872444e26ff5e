"""Recounts the keys of a prefix, to compare the result with the usage that its quota records."""

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc.store import MvccStore


def recount(store: MvccStore, prefix: bytes, below: bytes | None = None) -> tuple[int, int]:
    scan = store.scan_latest(b"", below)
    sizes = []
    while not scan.done:
        kvs = [KeyValue.FromString(kv) for _, kv in scan.rows(1000)]
        sizes += [len(kv.key) + len(kv.value) for kv in kvs if kv.key.startswith(prefix)]
    return len(sizes), sum(sizes)


def assert_exact(store: MvccStore) -> None:
    for prefix, one in store.quotas.prefixes.items():
        below = one.uncounted if one.HasField("uncounted") else None
        assert (one.used_keys, one.used_bytes) == recount(store, prefix, below), prefix
