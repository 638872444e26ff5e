"""The evaluator of all transactions (common/transactions.py). It changes the state and encodes the response body.

A response body is the encoded response without its header, which the service puts before it. The headers of nested
responses hold only the revision, and that of a nested TxnResponse is empty (etcd apply.go, newTxnResp).

A txn runs as in etcd (server/etcdserver/txn/txn.go). First the compares of all levels are evaluated on the state before
the txn; they choose the path. Then every operation on the path is validated. Only after that is the first one executed,
so a refused txn changes nothing. A range in the txn sees the changes of the operations before it.

What a request may cost is limited by mvcc/entry_cost.py. If only its response is too costly, the request is applied as
on every other member, and its caller gets an error that says so.

Terms:

    path       whether the compares hold, for the txn and then for each nested txn that runs
    cost       limits what every member reads for the request; exceeding it refuses the request
    meter      limits what this member reads and keeps for the response; exceeding it drops only the response
    budget     a time slice; when it is spent, the evaluator pauses so that the event loop can serve others
    responds   whether the response must be built
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple, final

from kvstore import errors
from kvstore.common.key_ranges import range_bounds
from kvstore.common.transactions import AnyOp, AnyPut, AnyTxn
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.mvcc.deletes import delete_keys
from kvstore.mvcc.encoding import KVS_TAG, PREV_KVS_TAG, RESPONSES_TAG, field, key_of, range_response
from kvstore.mvcc.entry_cost import EntryCost
from kvstore.mvcc.latest import StoredScan
from kvstore.mvcc.overlay import add_interval
from kvstore.mvcc.reads.meter import Meter
from kvstore.mvcc.reads.range import range_, range_point
from kvstore.mvcc.slices import Budget
from kvstore.mvcc.store import Reader
from kvstore.mvcc.transaction import WriteGroup
from kvstore.mvcc.ttls import MILLISECOND, NEVER
from kvstore.pb.keys_pb2 import KeysOp, KeysPutRequest
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest
from kvstore.state import txn_quotas
from kvstore.state.checks import check_op, check_txn, single_key
from kvstore.state.compares import choose_path
from kvstore.state.counters import increment, new_values
from kvstore.state.duplicate_keys import written_key
from kvstore.state.expiry import expire, time_to_live
from raft.varint import varint

_CHUNK: Final = 256
_OPEN_END: Final = b"\0"  # the range_end that means "all keys from `key` on"

SUCCEEDED: Final = b"\x10\x01"  # TxnResponse.succeeded = true
_EMPTY_HEADER: Final = b"\x0a\x00"
_HEADER_TAG: Final = b"\x0a"
_REVISION_TAG: Final = b"\x18"  # the protobuf tag of ResponseHeader.revision
_DELETED_TAG: Final = b"\x10"  # the protobuf tag of DeleteRangeResponse.deleted

# Tags of ResponseOp.response
_RESPONSE_RANGE: Final = b"\x0a"
RESPONSE_PUT: Final = b"\x12"
RESPONSE_DELETE: Final = b"\x1a"
_RESPONSE_TXN: Final = b"\x22"
_RESPONSE_INCREMENT: Final = b"\x2a"
_RESPONSE_EXPIRE: Final = b"\x32"
_RESPONSE_TIME_TO_LIVE: Final = b"\x3a"
_RESPONSE_SIGNAL: Final = b"\x42"


@final
class AppliedResult:
    """The result of a request. `body` is b"" if no response is needed."""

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


# -- put ---------------------------------------------------------------------------------------------


def refuse_put(reader: Reader, request: AnyPut) -> KvError | None:
    """Return why the state does not allow a put, or None. As in etcd, the lease is checked before the key."""
    if request.lease and not reader.has_lease(request.lease):
        return errors.LEASE_NOT_FOUND
    needs_key = request.ignore_value or request.ignore_lease
    if needs_key and reader.get_unexpired(request.key) is None:
        return errors.KEY_NOT_FOUND
    return None


def _charge_put(reader: Reader, request: AnyPut, cost: EntryCost) -> None:
    """Add to `cost` the size of the stored value, if ignore_value or ignore_lease needs it. Raises KvError."""
    if request.ignore_value:
        cost.copies.charge(keys=0, size=len(reader.get_latest(request.key) or b""))
    elif request.ignore_lease:
        cost.compares.charge(keys=0, size=len(reader.get_latest(request.key) or b""))


def put_key(group: WriteGroup, request: AnyPut) -> bytes | None:
    """Write the key, and return its previous encoded KeyValue, or None if the key is new."""
    key = request.key
    prev = group.get_latest(key)
    value = request.value
    lease = request.lease
    if request.ignore_value or request.ignore_lease:
        assert prev is not None, "refuse_put lets ignore_* pass only on a live key"
        before = KeyValue.FromString(prev)
        if request.ignore_value:
            value = before.value
        if request.ignore_lease:
            lease = before.lease

    deadline = NEVER
    keeps_ttl = False
    if isinstance(request, KeysPutRequest):
        if request.ttl_ms:
            deadline = group.entry_time + request.ttl_ms * MILLISECOND
        else:
            keeps_ttl = request.keep_ttl and group.feature_level >= schema.LEVEL_TRANSACTIONS
    if keeps_ttl and prev is not None:
        deadline = group.deadline_of(key, prev)

    group.put(key, value, lease, prev)
    if deadline != NEVER:
        group.set_ttl(key, deadline, kept=keeps_ttl)
    return prev


def _encode_kvs(tag: bytes, kvs: list[bytes], front: bytes = b"") -> bytes:
    """Encode a repeated field of KeyValues, after the bytes `front`."""
    parts = [front]
    for kv in kvs:
        parts += (tag, varint(len(kv)), kv)
    return b"".join(parts)


# -- txn ---------------------------------------------------------------------------------------------


def is_read_only(request: AnyTxn) -> bool:
    """Whether both branches only read keys and TTLs. A nested txn always goes through the log."""
    for branch in (request.success, request.failure):
        for op in branch:
            if op.WhichOneof("request") not in ("request_range", "request_time_to_live"):
                return False
    return True


def _on_path(request: AnyTxn, path: Iterator[bool]) -> Iterator[AnyOp]:
    """The operations that will run, nested ones included."""
    branch = request.success if next(path) else request.failure
    for op in branch:
        if op.HasField("request_txn"):
            yield from _on_path(op.request_txn, path)
        else:
            yield op


def _check_path(reader: Reader, ops: list[AnyOp]) -> None:
    """Raise the first error among the operations that will run, before anything is changed (etcd checkTxn).

    A put may follow an open-ended delete of its key. With ignore_value or ignore_lease, that put needs the deleted key
    and is refused here. etcd lacks this check, and crashes.
    """
    deleted_from: bytes | None = None  # the txn has so far deleted all keys from this one on
    for op in ops:
        refused = None
        if op.HasField("request_put"):
            put = op.request_put
            refused = refuse_put(reader, put)
            if refused is None and deleted_from is not None:
                needs_key = put.ignore_value or put.ignore_lease
                if needs_key and put.key >= deleted_from:
                    refused = errors.KEY_NOT_FOUND
        elif op.HasField("request_delete_range"):
            delete = op.request_delete_range
            if delete.range_end == _OPEN_END:
                deleted_from = delete.key if deleted_from is None else min(deleted_from, delete.key)
        elif op.HasField("request_range"):
            refused = _refuse_revision(reader, op.request_range.revision)
        if refused is not None:
            raise refused.fresh()


def _refuse_revision(reader: Reader, revision: int) -> KvError | None:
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


class TxnOutcome(NamedTuple):
    """A txn that has been carried out."""

    succeeded: bool  # whether its compares held; the same on every member
    # The result, or an error if this member cannot send the response. The state must not depend on such an error, since
    # it differs between members.
    result: AppliedResult | KvError
    ops: list[AnyOp]  # the operations that have run; the caller sends the signals among them


async def _plan(reader: Reader, request: AnyTxn, cost: EntryCost | None) -> list[bool]:
    """Choose the txn's branches, and add the reads that they need on every member to `cost`. Raises KvError."""
    budget = reader.budget()
    allowance = None if cost is None else cost.compares
    path = await choose_path(reader, request, allowance, budget)
    if cost is not None:
        for op in _on_path(request, iter(path)):
            if op.HasField("request_put"):
                _charge_put(reader, op.request_put, cost)
            elif key := single_key(op):
                cost.compares.charge(keys=0, size=len(reader.get_latest(key) or b""))
            await budget.pause_if_spent()
    return path


async def _check_writes(
    group: WriteGroup, ops: list[AnyOp], cost: EntryCost, completed_queue: str | None = None
) -> None:
    """Raise KvError if the state does not allow one of the operations that will run."""
    _check_path(group, ops)
    # All operations of a txn have one type: etcd's, or KeysOp, which adds increments and TTLs.
    may_increment = len(ops) > 0 and isinstance(ops[0], KeysOp)
    counters = new_values(group, ops) if may_increment else {}
    if group.quotas is not None:
        await txn_quotas.check_txn(group, ops, counters, cost.compares, completed_queue)


def _delete_expired(group: WriteGroup, ops: list[AnyOp]) -> None:
    """Delete the expired keys that the operations will write, so that each write creates its key anew."""
    if group.expired_until():
        group.delete_expired([key for key in map(written_key, ops) if key])


async def single(group: WriteGroup, op: AnyOp, responds: bool) -> AppliedResult | KvError:
    """Like `txn`, for a request that is a single operation. The response is that operation's response."""
    check_op(op, max_nested_ops=None)
    cost = group.begin_metered_request()
    await _check_writes(group, [op], cost)
    if group.feature_level >= schema.LEVEL_ISOLATION:
        _charge_put(group, op.request_put, cost)

    _delete_expired(group, [op])
    meter: Meter | None = None
    if responds:
        returns_values = op.request_put.prev_kv or op.request_delete_range.prev_kv
        if returns_values:
            meter = group.meter(allowance=None)
    execution = _Execution(group, meter)
    _, body = await execution.operation(group, op)
    if execution.error is not None:
        return errors.applied_without_response(group.latest_revision, execution.error)
    return AppliedResult(group.latest_revision, body if responds else b"")


async def txn(
    group: WriteGroup,
    request: AnyTxn,
    responds: bool,
    check: Callable[[bool, list[AnyOp]], None] | None = None,
    completed_queue: str | None = None,
) -> TxnOutcome:
    """Carry out a txn. If it raises KvError, nothing is changed.

    `check` gets the result of the compares and the operations that will run. It raises KvError if the caller cannot do
    its own part, such as creating tasks or sending signals.

    `completed_queue` is the queue of the task that the txn completes.
    """
    check_txn(request, max_ops=None)
    cost = group.begin_metered_request()
    limits_cost = group.feature_level >= schema.LEVEL_ISOLATION
    path = await _plan(group, request, cost if limits_cost else None)
    succeeded = path[0]
    ops = list(_on_path(request, iter(path)))
    if check is not None:
        check(succeeded, ops)
    await _check_writes(group, ops, cost, completed_queue)

    group.txns += 1
    group.txn_succeeded = succeeded
    _delete_expired(group, ops)
    meter = group.meter(cost.ranges) if responds else None
    execution = _Execution(group, meter)
    parts = await execution.txn(group, request, iter(path))

    if execution.error is not None:
        detail = " (its compares succeeded)" if succeeded else " (its compares failed)"
        return TxnOutcome(
            succeeded, errors.applied_without_response(group.latest_revision, execution.error, detail), ops
        )
    body = b"".join(parts) if responds else b""
    return TxnOutcome(succeeded, AppliedResult(group.latest_revision, body), ops)


async def measure_txn(reader: Reader, request: AnyTxn, cost: EntryCost, meter: Meter) -> None:
    """Measure the txn's cost with a dry run that only reads. Raises KvError if the cost is too high."""
    budget = reader.budget()
    deleted: list[bytes] = []  # merged intervals, so that a key in several deletes is counted once
    path = await _plan(reader, request, cost)
    for op in _on_path(request, iter(path)):
        if op.HasField("request_range") and _refuse_revision(reader, op.request_range.revision) is None:
            await range_(reader, op.request_range, meter)
        elif op.request_delete_range.prev_kv:
            delete = op.request_delete_range
            add_interval(deleted, *schema.latest_rows(*range_bounds(delete.key, delete.range_end)))
        elif op.request_put.prev_kv:
            meter.keep([reader.get_latest(op.request_put.key) or b""])
        await budget.pause_if_spent()

    for at in range(0, len(deleted), 2):  # the list is flat: low, high, low, high, ...
        scan = StoredScan(reader.scan(deleted[at], deleted[at + 1]), reader.ended)
        while not scan.done:
            meter.keep([kv for _, kv in scan.rows(_CHUNK)])
            await budget.pause_if_spent()


async def read_txn(reader: Reader, request: AnyTxn, meter: Meter) -> AppliedResult:
    """Carry out a read-only txn on a view. Raises KvError."""
    assert is_read_only(request)
    path = await _plan(reader, request, cost=None)
    _check_path(reader, list(_on_path(request, iter(path))))
    execution = _Execution(reader, meter)
    parts = await execution.txn(None, request, iter(path))
    if execution.error is not None:
        raise execution.error.fresh()
    return AppliedResult(reader.current_revision, b"".join(parts))


@final
class _Execution:
    """Carries out one request's operations. A response that grows too costly is dropped, but the writes continue."""

    def __init__(self, reader: Reader, meter: Meter | None) -> None:
        """`meter` is None if no caller on this member waits for the response."""
        self._reader = reader
        self._meter = meter
        self.error: KvError | None = None  # why there is no response

    def _drop_response(self, meter: Meter, error: KvError) -> None:
        meter.release()
        self._meter = None
        self.error = error.fresh()

    def _keep(self, kept: list[bytes], kvs: list[bytes]) -> None:
        """Add KeyValues to `kept` for the response, or give up the response if they are too costly."""
        if self._meter is not None:
            try:
                self._meter.keep(kvs)
                kept += kvs
            except KvError as error:
                self._drop_response(self._meter, error)
                kept.clear()

    def put(self, group: WriteGroup, request: AnyPut) -> bytes:
        prev = put_key(group, request)
        prevs: list[bytes] = []
        if request.prev_kv and prev is not None:
            self._keep(prevs, [prev])
        return _encode_kvs(KVS_TAG, prevs)

    async def delete(self, group: WriteGroup, request: DeleteRangeRequest) -> bytes:
        prevs: list[bytes] = []
        group.deletes += 1
        if request.range_end:
            low, high = range_bounds(request.key, request.range_end)
            deleted = await self._delete_range(group, low, high, prevs if request.prev_kv else None)
        else:
            prev = group.get_unexpired(request.key)
            deleted = 0
            if prev is not None:
                deleted = 1
                group.delete(request.key, prev)
                if request.prev_kv:
                    self._keep(prevs, [prev])
        count_field = _DELETED_TAG + varint(deleted) if deleted else b""
        return _encode_kvs(PREV_KVS_TAG, prevs, count_field)

    async def _delete_range(self, group: WriteGroup, low: bytes, high: bytes | None, prevs: list[bytes] | None) -> int:
        """Delete a range. Expired keys are deleted too, but the response neither counts nor returns them."""
        expired_until = group.expired_until()
        if not expired_until:  # no key has expired
            keep = None if prevs is None else partial(self._keep, prevs)
            return await delete_keys(group, low, high, keep)

        counts: list[int] = []

        def keep_unexpired(kvs: list[bytes]) -> None:
            unexpired = [kv for kv in kvs if group.deadline_of(key_of(kv), kv) > expired_until]
            counts.append(len(unexpired))
            if prevs is not None:
                self._keep(prevs, unexpired)

        await delete_keys(group, low, high, keep_unexpired)
        return sum(counts)

    async def _range(self, group: WriteGroup | None, request: RangeRequest) -> bytes:
        if self._meter is None:
            return b""
        if group is not None and request.revision > 0:
            # Reads of past revisions bypass the write group, so write its pending rows to RocksDB first.
            await group.spill(group.budget())
        try:
            # A plain get, as after a failed compare-and-swap, needs no scan
            if request == RangeRequest(key=request.key):
                result = range_point(self._reader, request.key)
                self._meter.examine(result.count, sum(map(len, result.kvs)))
                self._meter.keep(result.kvs)
            else:
                result = await range_(self._reader, request, self._meter)
        except KvError as error:
            self._drop_response(self._meter, error)
            return b""
        return range_response(b"", result.kvs, result.count, result.more)

    async def operation(self, group: WriteGroup | None, op: AnyOp) -> tuple[bytes, bytes]:  # noqa: PLR0911
        """Carry out an operation other than a nested txn. Returns its tag in a ResponseOp, and its response body."""
        kind = op.WhichOneof("request")
        if kind == "request_range":
            body = await self._range(group, op.request_range)  # mypyc cannot compile an await inside a tuple
            return _RESPONSE_RANGE, body
        if isinstance(op, KeysOp) and kind == "request_time_to_live":
            return _RESPONSE_TIME_TO_LIVE, time_to_live(self._reader, op.request_time_to_live.key)

        assert group is not None, "a txn that writes runs in a group"
        if kind == "request_put":
            return RESPONSE_PUT, self.put(group, op.request_put)
        if isinstance(op, KeysOp) and kind == "request_increment":
            return _RESPONSE_INCREMENT, increment(group, op.request_increment)
        if isinstance(op, KeysOp) and kind == "request_expire":
            return _RESPONSE_EXPIRE, expire(group, op.request_expire)
        if kind == "request_signal":
            return _RESPONSE_SIGNAL, b""  # the caller sends the signals after the txn
        body = await self.delete(group, op.request_delete_range)
        return RESPONSE_DELETE, body

    async def txn(
        self, group: WriteGroup | None, request: AnyTxn, path: Iterator[bool], budget: Budget | None = None
    ) -> list[bytes]:
        """Carry out one level of a txn. Returns its TxnResponse without the header, in parts to avoid copies.

        `group` is None for a read-only txn.
        """
        budget = budget or self._reader.budget()
        succeeded = next(path)
        parts = [SUCCEEDED] if succeeded else []
        branch = request.success if succeeded else request.failure
        for op in branch:
            if op.HasField("request_txn"):
                tag = _RESPONSE_TXN
                body = await self.txn(group, op.request_txn, path, budget)
            else:
                tag, response = await self.operation(group, op)
                body = [response]

            if self._meter is None:
                parts.clear()
            else:
                header = _EMPTY_HEADER if tag == _RESPONSE_TXN else nested_header(self._reader.latest_revision)
                # Two nested fields, each with a tag and a length: TxnResponse.responses, and the arm of its ResponseOp.
                size = len(header) + sum(map(len, body))
                head = tag + varint(size)
                parts += (RESPONSES_TAG, varint(len(head) + size), head, header, *body)
            await budget.pause_if_spent()
        return parts


def nested_header(revision: int) -> bytes:
    return field(_HEADER_TAG, _REVISION_TAG + varint(revision))
