"""Carries out the operations of a txn that has passed all checks, and builds its response.

Every member makes the writes, but only the member on which the caller waits builds a response. There, a Meter limits
what is read and kept for it. If the response grows too costly, it is dropped, and the writes continue.
"""

from collections.abc import Iterator, Sequence
from typing import Final, final

from kvstore.common import levels
from kvstore.common.key_ranges import range_bounds
from kvstore.common.transactions import AnyOp, AnyPut, AnyTxn
from kvstore.errors import KvError
from kvstore.pb.keys_pb2 import AppendResponse, KeysOp, KeysPutRequest
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest
from kvstore.store.state.counters import increment
from kvstore.store.state.expiry import expire, time_to_live
from kvstore.store.state.mvcc.deletes import delete_keys
from kvstore.store.state.mvcc.encoding import KVS_TAG, field, key_of, range_response
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.mvcc.reads.range import range_, range_point
from kvstore.store.state.mvcc.reads.range_result import RangeResult
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import Reader
from kvstore.store.state.mvcc.ttls import MILLISECOND, NEVER
from kvstore.store.state.txn.encoding import (
    RESPONSE_APPEND,
    RESPONSE_DELETE,
    RESPONSE_EXPIRE,
    RESPONSE_INCREMENT,
    RESPONSE_PUT,
    RESPONSE_RANGE,
    RESPONSE_SIGNAL,
    RESPONSE_TIME_TO_LIVE,
    RESPONSE_TXN,
    SUCCEEDED,
    append_response,
    delete_response,
)
from kvstore.store.state.txn.streams import NumberedAppend

_KEY_TAG: Final = b"\x0a"  # RangeRequest.key


def put_key(group: WriteGroup, request: AnyPut) -> bytes | None:
    """Write the key, and return its previous encoded KeyValue, or None if the key is new."""
    key = request.key
    prev = group.get_latest(key)
    value = request.value
    lease = request.lease
    if request.ignore_value or request.ignore_lease:
        assert prev is not None, "check_against_state lets ignore_* pass only on a live key"
        before = KeyValue.FromString(prev)
        if request.ignore_value:
            value = before.value
        if request.ignore_lease:
            lease = before.lease

    deadline = NEVER
    keeps_ttl = False
    if isinstance(request, KeysPutRequest):  # unlike etcd's put, kvstore's own may have a TTL
        if request.ttl_ms:
            deadline = group.entry_time + request.ttl_ms * MILLISECOND
        elif request.keep_ttl and prev is not None and group.feature_level >= levels.TRANSACTIONS:
            keeps_ttl = True
            deadline = group.deadline_of(key, prev)

    group.put(key, value, lease, prev)
    if deadline != NEVER:
        group.set_ttl(key, deadline, kept=keeps_ttl)
    return prev


async def read_range(reader: Reader, request: RangeRequest, meter: Meter) -> RangeResult:
    """Read a range of a txn. Raises KvError."""
    key = request.key
    has_options = request.SerializeToString() != field(_KEY_TAG, key)
    if has_options:
        return await range_(reader, request, meter)
    result = range_point(reader, key)  # a plain get, as after a failed compare-and-swap, needs no scan
    meter.examine(result.count, sum(map(len, result.kvs)))
    meter.keep(result.kvs)
    return result


@final
class _DeletedKeys:
    """Counts the unexpired keys that a range delete removes, and collects them if the response returns them."""

    def __init__(self, execution: Execution, group: WriteGroup, returns_prev: bool) -> None:
        self._execution = execution
        self._group = group
        self._returns_prev = returns_prev
        self.expired_until = group.expired_until()  # 0 if no key has expired
        self.count = 0
        self.prev_kvs: list[bytes] = []

    def add(self, kvs: list[bytes]) -> None:
        if self.expired_until:
            kvs = [kv for kv in kvs if self._group.deadline_of(key_of(kv), kv) > self.expired_until]
        self.count += len(kvs)
        if self._returns_prev and self._execution.reserve(kvs):
            self.prev_kvs.extend(kvs)
        else:
            self.prev_kvs.clear()  # frees the memory of a dropped response


@final
class Execution:
    """Carries out one request's operations."""

    def __init__(self, reader: Reader, meter: Meter | None, appends: Sequence[NumberedAppend] = ()) -> None:
        """`meter` is None if no caller on this member waits for the response. `appends` are in the txn's order."""
        self._appends = iter(appends)
        self._reader = reader
        self._response_meter = meter  # None whenever no response is being built, also after it was dropped
        self.error: KvError | None = None  # why there is no response

    def _drop_response(self, meter: Meter, error: KvError) -> None:
        meter.release()
        self._response_meter = None
        self.error = error.fresh()

    def reserve(self, kvs: list[bytes]) -> bool:
        """Reserve memory for KeyValues, and return whether they go into the response."""
        if self._response_meter is None:
            return False
        try:
            self._response_meter.keep(kvs)
        except KvError as error:
            self._drop_response(self._response_meter, error)
            return False
        return True

    def _put(self, group: WriteGroup, request: AnyPut) -> bytes:
        prev = put_key(group, request)
        if request.prev_kv and prev is not None and self.reserve([prev]):
            return field(KVS_TAG, prev)
        return b""

    def _append(self, group: WriteGroup) -> bytes:
        append = next(self._appends)
        for op in append.puts:
            put_key(group, op.request_put)
        return AppendResponse(version=append.version).SerializeToString()

    def _delete_key(self, group: WriteGroup, request: DeleteRangeRequest) -> bytes:
        prev = group.get_unexpired(request.key)
        if prev is None:
            return b""
        group.delete(request.key, prev)
        returns_prev = request.prev_kv and self.reserve([prev])
        return delete_response(deleted=1, prev_kvs=[prev] if returns_prev else [])

    async def _delete_range(self, group: WriteGroup, request: DeleteRangeRequest) -> bytes:
        """Delete a range. Expired keys are deleted too, but the response neither counts nor returns them."""
        low, high = range_bounds(request.key, request.range_end)
        deleted = _DeletedKeys(self, group, request.prev_kv)
        must_examine_keys = request.prev_kv or deleted.expired_until != 0  # to return them, or to skip expired ones
        if must_examine_keys:
            await delete_keys(group, low, high, deleted.add)
            return delete_response(deleted.count, deleted.prev_kvs)
        count = await delete_keys(group, low, high, None)
        return delete_response(count, prev_kvs=[])

    async def _range(self, group: WriteGroup | None, request: RangeRequest) -> bytes:
        if self._response_meter is None:
            return b""
        if group is not None and request.revision > 0:
            # Reads of past revisions bypass the write group, so write its pending rows to RocksDB first.
            await group.spill(group.budget())
        try:
            result = await read_range(self._reader, request, self._response_meter)
        except KvError as error:
            self._drop_response(self._response_meter, error)
            return b""
        no_header = b""  # `append_response` adds it
        return range_response(no_header, result.kvs, result.count, result.more)

    async def run_operation(self, group: WriteGroup | None, op: AnyOp) -> tuple[bytes, bytes]:  # noqa: PLR0911
        """Carry out an operation other than a nested txn. Returns its tag in a ResponseOp, and its response body."""
        kind = op.WhichOneof("request")
        if kind == "request_range":
            body = await self._range(group, op.request_range)  # mypyc cannot compile an await inside a tuple
            return RESPONSE_RANGE, body
        # Only a KeysOp has the kinds that etcd lacks. The `isinstance` tests tell that to the type checker.
        if kind == "request_time_to_live" and isinstance(op, KeysOp):
            return RESPONSE_TIME_TO_LIVE, time_to_live(self._reader, op.request_time_to_live.key)

        assert group is not None, "a txn that writes runs in a group"
        if kind == "request_put":
            return RESPONSE_PUT, self._put(group, op.request_put)
        if isinstance(op, KeysOp) and kind == "request_increment":
            return RESPONSE_INCREMENT, increment(group, op.request_increment)
        if isinstance(op, KeysOp) and kind == "request_expire":
            return RESPONSE_EXPIRE, expire(group, op.request_expire)
        if kind == "request_append":
            return RESPONSE_APPEND, self._append(group)
        if kind == "request_signal":
            return RESPONSE_SIGNAL, b""  # the caller sends the signals after the txn

        delete = op.request_delete_range  # the only kind that is left
        group.deletes += 1  # for the metrics
        if not delete.range_end:
            return RESPONSE_DELETE, self._delete_key(group, delete)
        body = await self._delete_range(group, delete)
        return RESPONSE_DELETE, body

    async def run_txn(
        self, group: WriteGroup | None, request: AnyTxn, path: Iterator[bool], budget: Budget | None = None
    ) -> list[bytes]:
        """Carry out one level of a txn. Returns its TxnResponse without the header, in parts to avoid copies.

        `group` is None for a read-only txn. `path` yields whether the compares hold, for each txn as it is reached.
        `budget` is the time slice after which the event loop may serve others.
        """
        budget = budget or self._reader.budget()
        succeeded = next(path)
        parts = [SUCCEEDED] if succeeded else []
        branch = request.success if succeeded else request.failure
        for op in branch[:]:
            if group is not None and op.HasField("request_put"):  # the most common operation never pauses
                tag = RESPONSE_PUT
                body = [self._put(group, op.request_put)]
            elif op.HasField("request_txn"):
                tag = RESPONSE_TXN
                body = await self.run_txn(group, op.request_txn, path, budget)
            else:
                tag, response = await self.run_operation(group, op)
                body = [response]

            builds_response = self._response_meter is not None
            if builds_response:
                append_response(parts, tag, body, self._reader.latest_revision)
            else:
                parts.clear()
            if budget.spent():
                await budget.pause()
        return parts
