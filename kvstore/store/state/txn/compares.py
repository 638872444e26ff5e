"""Evaluates the compares of a txn, which choose its branches. An expired key compares like a missing one."""

import operator
from collections.abc import Callable
from typing import Any, Final, final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.transactions import AnyOp, AnyTxn
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Compare
from kvstore.store.state.mvcc.encoding import decoded
from kvstore.store.state.mvcc.reads.meter import Allowance
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import Reader

_CHUNK_KEYS_MAX: Final = 256
_MISSING_KEY: Final = KeyValue()

_VALUE: Final = Compare.VALUE  # looking it up on the message class takes longer than the comparison itself
# For each target, the field that both a Compare and a KeyValue have for it.
_FIELDS: Final[dict[int, str]] = {
    Compare.VALUE: "value",
    Compare.VERSION: "version",
    Compare.CREATE: "create_revision",
    Compare.MOD: "mod_revision",
    Compare.LEASE: "lease",
}
_OPERATORS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    Compare.EQUAL: operator.eq,
    Compare.NOT_EQUAL: operator.ne,
    Compare.GREATER: operator.gt,
    Compare.LESS: operator.lt,
}


@final
class Path:
    """The way that a txn takes through its branches."""

    __slots__ = ("ops", "outcomes")

    def __init__(self) -> None:
        self.outcomes: list[bool] = []  # whether the compares hold, for the txn and each nested one that will run
        self.ops: list[AnyOp] = []  # the operations that will run, nested ones included


async def choose_path(
    reader: Reader, request: AnyTxn, path: Path, read_limit: Allowance | None, time_budget: Budget
) -> None:
    """Evaluate the compares depth first, and extend `path`. Raises KvError if `read_limit` is exceeded.

    A comparison must hold for its key, or for every key of its range (etcd applyCompare).

    `read_limit` counts keys and bytes. `time_budget` is the time between two pauses for the event loop.
    """
    succeeded = True
    for compare in request.compare[:]:  # a slice is much faster to iterate than protobuf's container
        if time_budget.spent():
            await time_budget.pause()
        if compare.range_end:
            succeeded = await _holds_for_range(reader, compare, read_limit, time_budget)
        else:
            succeeded = _holds_for_single_key(reader, compare, read_limit)
        if not succeeded:
            break

    path.outcomes.append(succeeded)
    branch = request.success if succeeded else request.failure
    for op in branch[:]:
        if op.HasField("request_txn"):
            await choose_path(reader, op.request_txn, path, read_limit, time_budget)
        else:
            path.ops.append(op)


def _holds_for_single_key(reader: Reader, compare: Compare, read_limit: Allowance | None) -> bool:
    encoded_kv = reader.get_unexpired(compare.key)
    if encoded_kv is None:
        return holds_for_missing_key(compare)
    if read_limit is not None:
        # Count only bytes. The number of single-key compares is already limited by the size of a log entry.
        read_limit.charge(keys=0, size=len(encoded_kv))
    return holds_for_key(compare, KeyValue.FromString(encoded_kv))


async def _holds_for_range(reader: Reader, compare: Compare, read_limit: Allowance | None, time_budget: Budget) -> bool:
    scan = reader.scan_latest(*range_bounds(compare.key, compare.range_end))
    has_keys = False
    chunk_keys = 1  # start small, since the first key that fails ends the scan
    expired_until = reader.expired_until()  # 0 if no key has expired
    while not scan.done:
        rows = scan.rows(chunk_keys)
        for (row, encoded_kv), kv in zip(rows, decoded([value for _, value in rows]), strict=True):
            if read_limit is not None:
                # Charge each key separately. Chunk sizes may differ between members, but all members must reach the
                # limit at the same key.
                read_limit.charge(keys=1, size=len(encoded_kv))
            if expired_until and _has_expired(reader, row, encoded_kv, expired_until):
                continue
            has_keys = True
            if not holds_for_key(compare, kv):
                return False
        chunk_keys = min(2 * chunk_keys, _CHUNK_KEYS_MAX)
        await time_budget.pause_if_spent()
    return has_keys or holds_for_missing_key(compare)


def _has_expired(reader: Reader, row: bytes, encoded_kv: bytes, now: int) -> bool:
    key = row[1:]  # without the table's prefix
    return reader.deadline_of(key, encoded_kv) <= now


def holds_for_missing_key(compare: Compare) -> bool:
    # A missing key has revisions, version and lease 0. It has no value, so any value comparison fails.
    return compare.target != _VALUE and holds_for_key(compare, _MISSING_KEY)


def holds_for_key(compare: Compare, kv: KeyValue) -> bool:
    """Compare one key. An operand that is not given counts as 0 or empty."""
    test = _OPERATORS.get(compare.result)
    if test is None:
        return True  # as in etcd, an unknown operator always holds
    name = _FIELDS.get(compare.target)
    return test(0, 0) if name is None else test(getattr(kv, name), getattr(compare, name))
