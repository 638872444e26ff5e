"""Evaluates the compares of a txn, which choose its branches. An expired key compares like a missing one."""

from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.transactions import AnyTxn
from kvstore.mvcc.reads.meter import Allowance
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import Reader
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Compare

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


async def choose_path(reader: Reader, request: AnyTxn, allowance: Allowance | None, budget: Budget) -> list[bool]:
    """Return whether the compares hold, for the txn and each nested txn that will run, depth first.

    Raises KvError if the allowance is exceeded.

    `allowance` limits the keys and bytes that are read, and `budget` the time between two pauses for the event loop.
    """
    succeeded = True
    for compare in request.compare:
        if not await _holds(reader, compare, allowance, budget):
            succeeded = False
            break

    path = [succeeded]
    branch = request.success if succeeded else request.failure
    for op in branch:
        if op.HasField("request_txn"):
            path += await choose_path(reader, op.request_txn, allowance, budget)
    return path


async def _holds(reader: Reader, compare: Compare, allowance: Allowance | None, budget: Budget) -> bool:
    """Whether the comparison holds for every key of its range (etcd applyCompare)."""
    await budget.pause_if_spent()
    if not compare.range_end:
        kv = reader.get_unexpired(compare.key)
        if kv is None:
            return holds_for_none(compare)
        if allowance is not None:
            # Count only bytes. The number of single-key compares is already limited by the size of a log entry.
            allowance.charge(keys=0, size=len(kv))
        return compares(compare, KeyValue.FromString(kv))

    scan = reader.scan_latest(*range_bounds(compare.key, compare.range_end))
    has_keys = False
    chunk_keys = 1
    expired_until = reader.expired_until()  # 0 if no key has expired
    while not scan.done:
        for row, kv in scan.rows(chunk_keys):
            if allowance is not None:
                # Charge each key separately. Chunk sizes may differ between members, but all members must reach the
                # limit at the same key.
                allowance.charge(keys=1, size=len(kv))
            # Skip expired keys. A row's name is a one-byte prefix followed by the key.
            if expired_until and reader.deadline_of(row[1:], kv) <= expired_until:
                continue
            has_keys = True
            if not compares(compare, KeyValue.FromString(kv)):
                return False
        chunk_keys = min(2 * chunk_keys, _CHUNK_KEYS_MAX)  # start small, since the first key that fails ends the scan
        await budget.pause_if_spent()
    return has_keys or holds_for_none(compare)


def holds_for_none(compare: Compare) -> bool:
    # A missing key has revisions, version and lease 0. It has no value, so any value comparison fails.
    return compare.target != _VALUE and compares(compare, _MISSING_KEY)


def compares(compare: Compare, kv: KeyValue) -> bool:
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
