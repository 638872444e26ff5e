"""Evaluates the compares of a txn, which choose its branches. An expired key compares like a missing one."""

from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.transactions import AnyTxn
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Compare
from kvstore.store.state.mvcc.reads.meter import Allowance
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import Reader

_CHUNK_KEYS_MAX: Final = 256
_MISSING_KEY: Final = KeyValue()

# Looking these up on the message class takes longer than the comparison itself.
_VALUE: Final = Compare.VALUE
_VERSION: Final = Compare.VERSION
_CREATE: Final = Compare.CREATE
_MOD: Final = Compare.MOD
_LEASE: Final = Compare.LEASE
_EQUAL: Final = Compare.EQUAL
_NOT_EQUAL: Final = Compare.NOT_EQUAL
_GREATER: Final = Compare.GREATER
_LESS: Final = Compare.LESS


async def choose_path(reader: Reader, request: AnyTxn, read_limit: Allowance | None, time_budget: Budget) -> list[bool]:
    """Return whether the compares hold, for the txn and each nested txn that will run, depth first.

    Raises KvError if `read_limit` is exceeded.

    `read_limit` counts keys and bytes. `time_budget` is the time between two pauses for the event loop.
    """
    succeeded = True
    for compare in request.compare:
        if not await _holds(reader, compare, read_limit, time_budget):
            succeeded = False
            break

    path = [succeeded]
    branch = request.success if succeeded else request.failure
    for op in branch:
        if op.HasField("request_txn"):
            path += await choose_path(reader, op.request_txn, read_limit, time_budget)
    return path


async def _holds(reader: Reader, compare: Compare, read_limit: Allowance | None, time_budget: Budget) -> bool:
    """Whether the comparison holds for its key, or for every key of its range (etcd applyCompare)."""
    await time_budget.pause_if_spent()
    if compare.range_end:
        return await _holds_for_range(reader, compare, read_limit, time_budget)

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
        for row, encoded_kv in scan.rows(chunk_keys):
            if read_limit is not None:
                # Charge each key separately. Chunk sizes may differ between members, but all members must reach the
                # limit at the same key.
                read_limit.charge(keys=1, size=len(encoded_kv))
            if expired_until and _has_expired(reader, row, encoded_kv, expired_until):
                continue
            has_keys = True
            if not holds_for_key(compare, KeyValue.FromString(encoded_kv)):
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
    target = compare.target
    order = 0
    if target == _VALUE:
        order = _order(kv.value, compare.value)
    elif target == _VERSION:
        order = _order(kv.version, compare.version)
    elif target == _CREATE:
        order = _order(kv.create_revision, compare.create_revision)
    elif target == _MOD:
        order = _order(kv.mod_revision, compare.mod_revision)
    elif target == _LEASE:
        order = _order(kv.lease, compare.lease)

    result = compare.result
    if result == _EQUAL:
        return order == 0
    if result == _NOT_EQUAL:
        return order != 0
    if result == _GREATER:
        return order > 0
    if result == _LESS:
        return order < 0
    return True  # as in etcd, an unknown operator always holds


def _order(left: bytes | int, right: bytes | int) -> int:
    if left == right:
        return 0
    return -1 if left < right else 1  # type: ignore[operator]
