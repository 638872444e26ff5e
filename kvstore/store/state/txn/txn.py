"""Evaluates transactions, in the same steps as etcd (server/etcdserver/txn/txn.go).

1. The compares of all levels are evaluated on the state before the txn. Their results are its *path*.
2. Appends become puts, and every operation on the path is validated, so that a refused txn changes nothing.
3. The operations are executed. A range sees the changes of the operations before it.

Two limits apply. `cost` bounds what every member must read, and exceeding it refuses the request. `meter` bounds what
this member keeps for the response. A request that exceeds it is still applied, and its caller is told so in an error.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, final

from kvstore import errors
from kvstore.common import levels
from kvstore.common.key_ranges import range_bounds
from kvstore.common.transactions import AnyOp, AnyTxn, appends_in
from kvstore.errors import KvError
from kvstore.store.state.checks import check_op, check_txn
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.entry_cost import EntryCost
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.latest import StoredScan
from kvstore.store.state.mvcc.overlay import add_interval
from kvstore.store.state.mvcc.reader import NOTHING_EXPIRED
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.mvcc.store import Reader
from kvstore.store.state.txn.compared_topics import new_records, write_records
from kvstore.store.state.txn.duplicate_keys import written_key
from kvstore.store.state.txn.execution import Execution, read_range
from kvstore.store.state.txn.plan import (
    charge_put,
    check_against_state,
    check_writes,
    plan_path,
    refuse_revision,
)
from kvstore.store.state.txn.streams import NumberedAppend, number_appends, with_puts

_CHUNK: Final = 256  # keys that are read at once


@final
class AppliedResult:
    """The result of a request. `body` is the encoded response without its header, or b"" if no response is needed."""

    __slots__ = ("body", "revision")

    def __init__(self, revision: int, body: bytes) -> None:
        self.revision = revision  # the revision for the response's header
        self.body = body

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, AppliedResult):
            return False
        return self.revision == other.revision and self.body == other.body

    def __hash__(self) -> int:
        return hash((self.revision, self.body))

    def __repr__(self) -> str:
        return f"AppliedResult({self.revision}, {len(self.body)}B)"


class TxnOutcome(NamedTuple):
    """A txn that has been carried out."""

    succeeded: bool  # whether its compares held; the same on every member
    # The result, or an error if this member cannot send the response. The state must not depend on such an error, since
    # it differs between members.
    result: AppliedResult | KvError
    ops: list[AnyOp]  # the operations that have run; the caller sends the signals among them


async def txn(
    group: WriteGroup,
    request: AnyTxn,
    needs_response: bool,
    check: Callable[[bool, list[AnyOp]], None] | None = None,
    completed_queue: str | None = None,
) -> TxnOutcome:
    """Carry out a txn. If it raises KvError, nothing is changed.

    `check` gets the result of the compares and the operations that will run. It raises KvError if the caller cannot do
    its own part, such as creating tasks or sending signals.

    `completed_queue` is the queue of the task that the txn completes.
    """
    check_txn(request, max_ops=None)  # whether it is well-formed

    # 1. Evaluate the compares.
    cost = group.begin_metered_request()  # what this request may read
    limits_cost = group.feature_level >= levels.ISOLATION
    path = await plan_path(group, request, cost if limits_cost else None)
    succeeded = path.outcomes[0]  # the outermost txn comes first
    ops = path.ops

    # 2. Validate the operations.
    numbered: list[NumberedAppend] = []
    if appends := appends_in(ops):
        numbered = await number_appends(group, appends, cost)
        ops = with_puts(ops, numbered)
    if check is not None:
        check(succeeded, ops)
    records = await new_records(group, request, ops, cost.compares)
    await check_writes(group, ops, cost, completed_queue)

    # 3. Execute them.
    group.txns += 1  # for the metrics
    group.txn_succeeded = succeeded  # for the receipt, if the request has an idempotency key
    _delete_expired(group, ops)
    meter = group.meter(cost.ranges) if needs_response else None
    execution = Execution(group, meter, numbered)
    parts = await execution.run_txn(group, request, iter(path.outcomes))
    write_records(group, records)

    if execution.error is not None:
        detail = " (its compares succeeded)" if succeeded else " (its compares failed)"
        return TxnOutcome(
            succeeded, errors.applied_without_response(group.latest_revision, execution.error, detail), ops
        )
    body = b"".join(parts) if needs_response else b""
    return TxnOutcome(succeeded, AppliedResult(group.latest_revision, body), ops)


async def single(group: WriteGroup, op: AnyOp, needs_response: bool) -> AppliedResult | KvError:
    """Like `txn`, for a request that is a single operation. The response is that operation's response."""
    check_op(op, max_nested_ops=None)
    if op.WhichOneof("request") == "request_append":
        raise errors.MALFORMED.fresh()  # no RPC sends an append outside a txn
    cost = group.begin_metered_request()
    await check_writes(group, [op], cost)
    if group.feature_level >= levels.ISOLATION:
        charge_put(group, op.request_put, cost)  # for any other operation, this is an empty put and costs nothing

    _delete_expired(group, [op])
    meter: Meter | None = None
    if needs_response:
        returns_values = op.request_put.prev_kv or op.request_delete_range.prev_kv
        if returns_values:
            meter = group.meter(allowance=None)
    execution = Execution(group, meter)
    _, body = await execution.run_operation(group, op)
    if execution.error is not None:
        return errors.applied_without_response(group.latest_revision, execution.error)
    return AppliedResult(group.latest_revision, body if needs_response else b"")


def _delete_expired(group: WriteGroup, ops: list[AnyOp]) -> None:
    """Delete the expired keys that the operations will write, so that each write creates its key anew."""
    if group.expired_until() != NOTHING_EXPIRED:
        group.delete_expired([key for key in map(written_key, ops) if key])


def is_read_only(request: AnyTxn) -> bool:
    """Whether both branches only read keys and TTLs. A nested txn always goes through the log."""
    for branch in (request.success, request.failure):
        for op in branch:
            if op.WhichOneof("request") not in ("request_range", "request_time_to_live"):
                return False
    return True


async def read_txn(reader: Reader, request: AnyTxn, meter: Meter) -> AppliedResult:
    """Carry out a read-only txn on a view. Raises KvError."""
    assert is_read_only(request)
    path = await plan_path(reader, request, cost=None)
    check_against_state(reader, path.ops)
    execution = Execution(reader, meter)
    parts = await execution.run_txn(group=None, request=request, path=iter(path.outcomes))
    if execution.error is not None:
        raise execution.error.fresh()
    return AppliedResult(reader.current_revision, b"".join(parts))


async def measure_txn(reader: Reader, request: AnyTxn, cost: EntryCost, meter: Meter) -> None:
    """Measure the txn's cost with a dry run that only reads. Raises KvError if the cost is too high."""
    time_slice = reader.budget()
    deleted: list[bytes] = []  # merged intervals, so that a key in several deletes is counted once
    path = await plan_path(reader, request, cost)
    for op in path.ops:
        if op.HasField("request_range") and refuse_revision(reader, op.request_range.revision) is None:
            await read_range(reader, op.request_range, meter)
        elif op.HasField("request_delete_range") and op.request_delete_range.prev_kv:
            delete = op.request_delete_range
            low, high = range_bounds(delete.key, delete.range_end)
            low_row, high_row = schema.latest_rows(low, high)
            add_interval(deleted, low_row, high_row)
        elif op.HasField("request_put") and op.request_put.prev_kv:
            meter.keep([reader.get_latest(op.request_put.key) or b""])
        await time_slice.pause_if_spent()

    # Measure the previous values that the deletes would return.
    for at in range(0, len(deleted), 2):  # the list is flat: low, high, low, high, ...
        revoked_leases = reader.ended  # their keys may still have rows, which the scan skips
        scan = StoredScan(reader.scan(deleted[at], deleted[at + 1]), revoked_leases)
        while not scan.done:
            meter.keep([kv for _, kv in scan.rows(_CHUNK)])
            await time_slice.pause_if_spent()
