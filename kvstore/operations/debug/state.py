"""Reads a member's store: applied index, revisions, members, leases, keys, and the number of rows of each kind."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvstore.operations.debug.directory import NotThere, is_in_use, state_directory
from kvstore.operations.debug.messages import plain, text
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.cluster.members import ClusterTable
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine, StoreError
from kvstore.store.state.mvcc.leases import decode_row
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from kvstore.store.state.prefix_quotas import prefix_bounds

__all__ = ["StoreError", "keys", "open_state", "rows", "summary"]

KINDS: Final = {  # the name of each kind of row, by the first byte of the row's key
    schema.LATEST: "latest (live keys)",
    schema.VERSION: "versions",
    schema.EVENT: "events (history)",
    schema.RECORD: "records (who and when)",
    schema.CLUSTER: "cluster",
    schema.LEASE: "leases",
    schema.LEASED: "keys of leases",
    schema.TTL: "TTLs of keys",
    schema.TTL_RECORD: "TTLs (history)",
    schema.DEADLINE: "deadlines of keys",
    schema.RECEIPT: "idempotency keys",
    schema.QUOTA: "quotas",
    schema.TASK: "tasks and subscriptions",
    schema.AUTH: "users and roles",
    schema.META: "meta",
}
_ROWS_PER_READ: Final = 4096


def open_state(path: Path) -> MvccStore:
    """Open the store at `path` read-only. The caller closes it. Raises NotThere or StoreError."""
    directory = state_directory(path)
    if is_in_use(directory):
        # A running member's RocksDB may delete files at any time, and its newest changes are only in memory.
        raise NotThere(f"a member is running on {directory}: stop it first, or print a copy of the directory")
    return MvccStore.open(directory, StoreOptions(engine=partial(Engine, read_only=True)))


def summary(store: MvccStore) -> dict[str, Any]:
    cluster = ClusterTable(store)
    return {
        "path": str(store.engine.path),
        "applied": f"{store.applied_index}@{store.applied_term}",
        "revision": store.current_revision,
        "compact_revision": store.compact_revision,
        "cluster": f"{cluster.cluster_id:x}",
        "members": [plain(member.message(), show_values=True) for member in cluster.members()],
        "removed": [f"{member_id:x}" for member_id in cluster.removed()],
        "leases": [_lease(row_key, value) for row_key, value in rows(store, schema.LEASE)],
        "rows": {name: sum(1 for _ in rows(store, kind)) for kind, name in KINDS.items()},
    }


def rows(store: MvccStore, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    scan = store.scan(prefix, schema.after(prefix))
    while chunk := scan.rows(_ROWS_PER_READ):
        yield from chunk


def keys(store: MvccStore, prefix: bytes, show_values: bool) -> Iterator[dict[str, Any]]:
    """Yield the live keys that begin with `prefix`, with their metadata."""
    scan = store.scan_latest(*prefix_bounds(prefix))
    while not scan.done:
        for row_key, kv in scan.rows(_ROWS_PER_READ):
            yield {"key": text(row_key.removeprefix(schema.LATEST)), **plain(KeyValue.FromString(kv), show_values)}


def _lease(row_key: bytes, value: bytes) -> dict[str, Any]:
    lease = decode_row(value)
    lease_id = schema.unpack_u64(row_key.removeprefix(schema.LEASE))
    return {"id": f"{lease_id:x}", "ttl": lease.ttl, "remaining": lease.remaining}
