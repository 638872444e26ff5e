"""Decides which operations of a txn will run, and whether the state allows them. Nothing is written here.

A txn's *path* says whether the compares hold, first for the txn itself and then for each nested txn that runs. For
example, [True, False] takes the txn's success branch, and the failure branch of the txn that is nested in it.

An EntryCost limits what every member must read to apply one request. Its `compares` covers all reads that decide the
request's effect, and so also those for puts and quotas. Its `copies` covers the values that are written again.
"""

from typing import Final

from kvstore import errors
from kvstore.common.transactions import AnyOp, AnyPut, AnyTxn
from kvstore.errors import KvError
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.store.state.checks import single_key
from kvstore.store.state.counters import new_values
from kvstore.store.state.mvcc.entry_cost import EntryCost
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.store import Reader
from kvstore.store.state.txn import quotas
from kvstore.store.state.txn.compares import Path, choose_path

_OPEN_END: Final = b"\0"  # the range_end that means "all keys from `key` on"


async def plan_path(reader: Reader, request: AnyTxn, cost: EntryCost | None) -> Path:
    """Choose the txn's branches, and add the reads that they need on every member to `cost`. Raises KvError.

    `cost` is None where no limit applies: for a read-only txn outside the log, and at old feature levels.
    """
    time_slice = reader.budget()
    read_limit = None if cost is None else cost.compares
    path = Path()
    await choose_path(reader, request, path, read_limit, time_slice)
    if cost is None:
        return path

    for op in path.ops:
        put = op.request_put  # empty for any other operation
        if put.ignore_value or put.ignore_lease:
            charge_put(reader, put, cost)
        elif isinstance(op, KeysOp) and (key := single_key(op)):  # an increment, or an operation on a TTL
            stored = reader.get_latest(key) or b""
            cost.compares.charge(keys=0, size=len(stored))  # no range is scanned, so only the bytes count
        else:
            continue
        await time_slice.pause_if_spent()
    return path


def charge_put(reader: Reader, request: AnyPut, cost: EntryCost) -> None:
    """Add to `cost` the size of the stored value, if ignore_value or ignore_lease needs it. Raises KvError."""
    if request.ignore_value or request.ignore_lease:
        stored = reader.get_latest(request.key) or b""
        limit = cost.copies if request.ignore_value else cost.compares
        limit.charge(keys=0, size=len(stored))


async def check_writes(
    group: WriteGroup, ops: list[AnyOp], cost: EntryCost, completed_queue: str | None = None
) -> None:
    """Check a txn that may write: as `check_against_state` does, and also its increments and quotas. Raises KvError.

    `completed_queue` is the queue of the task that the txn completes, if any, which the quotas take into account.
    """
    check_against_state(group, ops)
    # All operations of a txn have one type: etcd's, or KeysOp, which adds increments and TTLs.
    may_increment = len(ops) > 0 and isinstance(ops[0], KeysOp)
    counters = new_values(group, ops) if may_increment else {}
    if group.quotas is not None:
        await quotas.check_txn(group, ops, counters, cost.compares, completed_queue)


def check_against_state(reader: Reader, ops: list[AnyOp]) -> None:
    """Raise KvError for the first operation that needs a missing lease, key or revision (etcd checkTxn)."""
    deleted_from: bytes | None = None  # the txn has so far deleted all keys from this one on
    known_lease = 0  # the puts of a txn mostly share their lease
    for op in ops:
        if op.HasField("request_put"):
            put = op.request_put
            if put.lease and put.lease != known_lease:  # as in etcd, the lease is checked before the key
                if not reader.has_lease(put.lease):
                    raise errors.LEASE_NOT_FOUND.fresh()
                known_lease = put.lease
            if put.ignore_value or put.ignore_lease:
                is_deleted = deleted_from is not None and put.key >= deleted_from  # etcd lacks this check, and crashes
                if is_deleted or reader.get_unexpired(put.key) is None:
                    raise errors.KEY_NOT_FOUND.fresh()
        elif op.HasField("request_delete_range"):
            delete = op.request_delete_range
            # A put after any other delete of its key has already been refused as a duplicate key.
            if delete.range_end == _OPEN_END:
                deleted_from = delete.key if deleted_from is None else min(deleted_from, delete.key)
        elif op.HasField("request_range") and (refused := refuse_revision(reader, op.request_range.revision)):
            raise refused.fresh()


def refuse_revision(reader: Reader, revision: int) -> KvError | None:
    """Return the error for an invalid revision of a range in a txn, or None (etcd checkRange).

    Unlike in a plain Range, a negative revision is compared with the compact revision. Before the first compaction,
    the compact revision is -1 in etcd and 0 here.
    """
    if revision > reader.current_revision:
        return errors.FUTURE_REVISION
    oldest = reader.compact_revision or -1
    if revision and revision < oldest:
        return errors.COMPACTED
    return None
