"""Refuses a branch of a txn that puts a key twice, or both puts and deletes it.

The order is that of etcd's checkIntervals: first the deletes of a branch, then its nested txns, then its puts. Each put
is checked against what comes before it in that order. So etcd's two exceptions hold here too:

- A nested put may be followed by a nested delete of the same key.
- A delete with the open range end "\\0" conflicts with nothing, because that end is compared literally.
"""

from collections.abc import Collection
from typing import final

from kvstore import errors
from kvstore.common.transactions import AnyOp, AnyTxn
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.store.state.mvcc.overlay import add_interval, covers


@final
class WriteSet:
    """The keys that a branch may put or delete."""

    def __init__(self) -> None:
        self.puts: set[bytes] = set()
        self.deleted_bounds: list[bytes] = []  # merged intervals: low, high, low, high, ...

    def add_puts(self, keys: Collection[bytes]) -> None:
        count = len(self.puts) + len(keys)
        self.puts.update(keys)
        if len(self.puts) < count or (self.deleted_bounds and any(covers(self.deleted_bounds, key) for key in keys)):
            raise errors.DUPLICATE_KEY.fresh()

    def add_deletes(self, intervals: list[tuple[bytes, bytes]]) -> None:
        for low, high in intervals:
            add_interval(self.deleted_bounds, low, high)

    def deleted_intervals(self) -> list[tuple[bytes, bytes]]:
        lows = self.deleted_bounds[::2]
        highs = self.deleted_bounds[1::2]
        return list(zip(lows, highs, strict=True))


def check_no_duplicate_keys(branch: list[AnyOp]) -> WriteSet:
    """Return what the branch writes. Raises KvError if two of its writes conflict."""
    puts: list[bytes] = []
    deletes: list[tuple[bytes, bytes]] = []
    nested: list[AnyTxn] = []
    for op in branch:
        if key := written_key(op):
            puts.append(key)
        elif op.HasField("request_delete_range"):
            delete = op.request_delete_range
            deletes.append((delete.key, delete.range_end or delete.key + b"\0"))
        elif op.HasField("request_txn"):
            nested.append(op.request_txn)

    writes = WriteSet()
    writes.add_deletes(sorted(deletes))
    for txn in nested:
        success = check_no_duplicate_keys(list(txn.success))
        failure = check_no_duplicate_keys(list(txn.failure))
        # Only one of the two branches runs, so both may use the same keys.
        writes.add_puts(success.puts | failure.puts)
        writes.add_deletes(success.deleted_intervals() + failure.deleted_intervals())
    writes.add_puts(puts)
    return writes


def written_key(op: AnyOp) -> bytes:
    """Return the key that an operation puts or increments, or b"" for any other operation."""
    key = op.request_put.key
    if not key and isinstance(op, KeysOp):
        return op.request_increment.key
    return key
