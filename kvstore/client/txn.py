"""Builders for the comparisons and operations of a transaction.

    result = await client.txn(
        when=[txn.value("lock").equals("me"), txn.version("job").greater(0)],
        then=[txn.put("job", "done"), txn.delete("lock")],
        otherwise=[txn.get("lock")],
    )

`value`, `version`, `create_revision`, `mod_revision` and `lease` select what to compare. Call `equals`, `not_equals`,
`greater` or `less` on the result to obtain the comparison. For a range, every key must satisfy it.
All comparisons in `when` must hold. Python's `and`, `or`, `not` and `if` raise `TypeError` for a comparison.

Transactions can be nested. All changes of a transaction have the same revision.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from numbers import Integral
from typing import Any, Final, Literal, NoReturn, TypeAlias, TypedDict, Unpack, overload

from kvstore.client.durations import ChangedData, Duration, InvalidOption, duration_ms
from kvstore.client.task_ids import check_name
from kvstore.client.types import Bytes, key_range, to_bytes
from kvstore.common.queues import topics
from kvstore.common.transactions import AnyTxn, all_ops
from kvstore.pb import keys_pb2, rpc_pb2
from kvstore.pb.tasks_pb2 import Task

Request: TypeAlias = rpc_pb2.RangeRequest | rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest | rpc_pb2.TxnRequest
# `AnyRequest` adds the operations on TTLs, counters, streams and workflows, which etcd does not have.
AnyRequest: TypeAlias = (
    Request
    | keys_pb2.KeysPutRequest
    | keys_pb2.IncrementRequest
    | keys_pb2.ExpireRequest
    | keys_pb2.TimeToLiveRequest
    | keys_pb2.SignalRequest
    | keys_pb2.AppendRequest
    | keys_pb2.KeysTxnRequest
)
Operation: TypeAlias = AnyRequest | Task  # tasks are allowed only in the `then` of the outermost transaction
SortBy: TypeAlias = Literal["key", "version", "create", "mod", "value"]
Order: TypeAlias = Literal["none", "ascend", "descend"]

# Gets each `ChangedData` of a task or a signal before it is raised. A workflow's run stops there instead.
_on_changed_data: ContextVar[Callable[[ChangedData], None] | None] = ContextVar("kvstore changed data", default=None)


class GetOptions(TypedDict, total=False):
    prefix: bool
    from_key: bool
    revision: int  # 0: the current revision
    limit: int  # 0: no limit
    sort_by: SortBy
    order: Order
    keys_only: bool
    count_only: bool
    serializable: bool  # read the member's local state, which may be stale
    min_mod_revision: int
    max_mod_revision: int
    min_create_revision: int
    max_create_revision: int


class PutOptions(TypedDict, total=False):
    lease: int
    prev_kv: bool
    ignore_value: bool
    ignore_lease: bool


class DeleteOptions(TypedDict, total=False):
    prefix: bool
    from_key: bool
    prev_kv: bool


def get(
    key: Bytes,
    range_end: Bytes | None = None,
    *,
    prefix: bool = False,
    from_key: bool = False,
    revision: int = 0,
    limit: int = 0,
    sort_by: SortBy = "key",
    order: Order = "none",
    keys_only: bool = False,
    count_only: bool = False,
    serializable: bool = False,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
) -> rpc_pb2.RangeRequest:
    """Build an operation that reads a key or a range. The arguments are those of `Client.get`."""
    first, end = key_range(key, range_end, prefix, from_key)
    return rpc_pb2.RangeRequest(
        key=first,
        range_end=end,
        revision=revision,
        limit=limit,
        sort_target=rpc_pb2.RangeRequest.SortTarget.Value(sort_by.upper()),
        sort_order=rpc_pb2.RangeRequest.SortOrder.Value(order.upper()),
        keys_only=keys_only,
        count_only=count_only,
        serializable=serializable,
        min_mod_revision=min_mod_revision,
        max_mod_revision=max_mod_revision,
        min_create_revision=min_create_revision,
        max_create_revision=max_create_revision,
    )


@overload
def put(key: Bytes, value: Bytes = b"", *, ttl: None = None, **options: Unpack[PutOptions]) -> rpc_pb2.PutRequest: ...
@overload
def put(key: Bytes, value: Bytes = b"", *, ttl: Duration, **options: Unpack[PutOptions]) -> keys_pb2.KeysPutRequest: ...
@overload
def put(
    key: Bytes,
    value: Bytes = b"",
    *,
    ttl: Duration | None = None,
    keep_ttl: bool = False,
    **options: Unpack[PutOptions],
) -> rpc_pb2.PutRequest | keys_pb2.KeysPutRequest: ...
def put(
    key: Bytes,
    value: Bytes = b"",
    *,
    lease: int = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
    ttl: Duration | None = None,
    keep_ttl: bool = False,
) -> rpc_pb2.PutRequest | keys_pb2.KeysPutRequest:
    """Build an operation that writes a key. The arguments are those of `Client.put`."""
    if keep_ttl and ttl is not None:
        raise InvalidOption("give either ttl or keep_ttl")
    is_etcd_compatible = ttl is None and not keep_ttl
    request_class = rpc_pb2.PutRequest if is_etcd_compatible else keys_pb2.KeysPutRequest
    request = request_class(
        key=to_bytes(key),
        value=to_bytes(value),
        lease=lease,
        prev_kv=prev_kv,
        ignore_value=ignore_value,
        ignore_lease=ignore_lease,
    )
    if isinstance(request, keys_pb2.KeysPutRequest):
        request.ttl_ms = _ttl_ms(ttl)
        request.keep_ttl = keep_ttl
    return request


def increment(
    key: Bytes, by: int = 1, *, minimum: int | None = None, maximum: int | None = None, ttl: Duration | None = None
) -> keys_pb2.IncrementRequest:
    """Build an operation that adds to a counter. The arguments are those of `Client.increment`."""
    return keys_pb2.IncrementRequest(
        key=to_bytes(key),
        by=_int64("by", by),
        minimum=None if minimum is None else _int64("minimum", minimum),
        maximum=None if maximum is None else _int64("maximum", maximum),
        ttl_ms=_ttl_ms(ttl),
    )


def expire(key: Bytes, ttl: Duration | None) -> keys_pb2.ExpireRequest:
    """Build an operation that sets, renews or removes a key's TTL. The arguments are those of `Client.expire`."""
    return keys_pb2.ExpireRequest(key=to_bytes(key), ttl_ms=_ttl_ms(ttl), persist=ttl is None)


def ttl(key: Bytes) -> keys_pb2.TimeToLiveRequest:
    """Build an operation that reads the time that a key has left."""
    return keys_pb2.TimeToLiveRequest(key=to_bytes(key))


def _ttl_ms(ttl: Duration | None) -> int:
    """Convert a TTL. In a request, 0 means no TTL, so a TTL of 0 is refused."""
    if ttl is None:
        return 0
    with suppress(InvalidOption):
        if milliseconds := duration_ms("ttl", ttl):
            return milliseconds
    raise InvalidOption(f"ttl must be a number of seconds or a timedelta, above 0 and up to 100 years, not {ttl!r}")


def _int64(option: str, number: object) -> int:
    if isinstance(number, bool) or not isinstance(number, Integral) or not -(2**63) <= int(number) < 2**63:
        raise InvalidOption(f"{option} must be an integer of at most 64 bits, not {number!r}")
    return int(number)


def message(
    topic: str, value: Bytes, *, key: Bytes = b"", headers: Mapping[str, str] | None = None
) -> rpc_pb2.PutRequest:
    """Build an operation that publishes a message. A transaction can publish one message per topic and key."""
    store_key, body = _encode_message(topic, value, key, headers)
    return rpc_pb2.PutRequest(key=store_key, value=body)


def _encode_message(topic: str, value: Bytes, key: Bytes, headers: Mapping[str, str] | None) -> tuple[bytes, bytes]:
    """Return the key and the value under which a message is stored."""
    headers = dict(headers) if headers else {}
    for name, text in headers.items():
        if not isinstance(text, str):  # consumers would misread non-string headers as part of the body
            raise InvalidOption(f"the header {name!r} must be a str, not {type(text).__name__}")
    body = topics.encode(_message_part("value", value), headers)
    return topics.topic_key(topic, _message_part("key", key)), body


def append(stream: Bytes, *events: Bytes, expected: int | None = None) -> keys_pb2.AppendRequest:
    """Build an operation that appends events to a stream. The arguments are those of `Client.append`.

    If the stream's version is not `expected`, the whole transaction raises `VersionConflict` and commits nothing. Each
    event counts as one operation of the transaction.

    Its result has the new `version`. The stream's *version key* is "kvstore/streams/STREAM". These rules apply:

    - Several appends to one stream continue each other. An append without events only checks and returns the version.

    - The version key counts as no operation. Another write or a deletion of it, or of a new event's key, raises
    `DuplicateKey`. Earlier events may be deleted.

    - After `change.append`, `change.get` refuses the keys of that stream.

    - The user needs `readwrite` on the prefix "STREAM/" and on the version key.

    - A stream's name has 1 to 1,024 bytes, and lies outside "kvstore/topics/" and "kvstore/subscriptions/". Its version
    stays below 10^12.

    - The search for the last event counts towards the limit on comparisons. It reads about 40 events at most, and those
    other keys that sort between the version and "STREAM/0001".
    """
    if not isinstance(stream, str | bytes):
        raise InvalidOption(f"stream must be a str, not {type(stream).__name__}")
    for event in events:
        if not isinstance(event, str | bytes):
            raise InvalidOption(f"each event must be an argument that is str or bytes, not {type(event).__name__}")
    return keys_pb2.AppendRequest(
        stream=to_bytes(stream),
        events=[to_bytes(event) for event in events],
        expected=None if expected is None else _int64("expected", expected),
    )


def submit(task: Task) -> Task:
    """Build an operation that submits a task, such as `send_invoice.task(7)`, unless its id or unique key is taken."""
    if not isinstance(task, Task):
        raise InvalidOption(f"expected a task, such as send_invoice.task(7), not {task!r:.200}")
    return task


def signal(run_id: str, name: str, value: object = None, *, kind: Any = None) -> keys_pb2.SignalRequest:
    """Build an operation that sends a signal to a workflow run. `value` may have any type that a task's argument may.

    kind: the type that the run waits for. It is needed for a dict whose keys are numbers, which raises `InvalidOption`
        otherwise, and for a union whose members look alike as JSON.
    """
    from kvstore.common import codec

    if not isinstance(run_id, str):
        raise InvalidOption(f"a run's id must be a str, not {type(run_id).__name__}")
    check_name("a signal", name)
    try:
        data = codec.dump_untyped(value, kind)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidOption(f"the value of the signal {name} must be JSON-serializable: {error}") from None
    if change := codec.change_of(value, kind):
        _refuse_changed_data(f"the value of the signal {name} {change}")
    return keys_pb2.SignalRequest(id=run_id, name=name, data=data)


def _refuse_changed_data(problem: str) -> NoReturn:
    error = ChangedData(problem)
    if callback := _on_changed_data.get():
        callback(error)
    raise error


def _message_part(what: str, data: object) -> bytes:
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytearray | memoryview):
        return bytes(data)
    raise InvalidOption(f"a message's {what} must be str or bytes, not {type(data).__name__}")


def delete(
    key: Bytes,
    range_end: Bytes | None = None,
    *,
    prefix: bool = False,
    from_key: bool = False,
    prev_kv: bool = False,
) -> rpc_pb2.DeleteRangeRequest:
    """Build an operation that deletes a key or a range. The arguments are those of `Client.delete`."""
    first, end = key_range(key, range_end, prefix, from_key)
    return rpc_pb2.DeleteRangeRequest(key=first, range_end=end, prev_kv=prev_kv)


@overload
def txn(
    when: Sequence[rpc_pb2.Compare] = (), then: Sequence[Request] = (), otherwise: Sequence[Request] = ()
) -> rpc_pb2.TxnRequest: ...
@overload
def txn(
    when: Sequence[rpc_pb2.Compare] = (), then: Sequence[AnyRequest] = (), otherwise: Sequence[AnyRequest] = ()
) -> rpc_pb2.TxnRequest | keys_pb2.KeysTxnRequest: ...
def txn(
    when: Sequence[rpc_pb2.Compare] = (), then: Sequence[AnyRequest] = (), otherwise: Sequence[AnyRequest] = ()
) -> rpc_pb2.TxnRequest | keys_pb2.KeysTxnRequest:
    """Build a nested transaction. The arguments are those of `Client.txn`."""
    then = list(then)
    otherwise = list(otherwise)
    is_etcd_compatible = all(isinstance(op, Request) for op in (*then, *otherwise))
    request_class = rpc_pb2.TxnRequest if is_etcd_compatible else keys_pb2.KeysTxnRequest
    request = request_class(compare=when)
    for branch, operations in ((request.success, then), (request.failure, otherwise)):
        for operation in operations:
            _set_operation(branch.add(), operation)
    return request


def _set_operation(op: rpc_pb2.RequestOp | keys_pb2.KeysOp, operation: Operation) -> None:
    if type(operation) not in _FIELDS:
        if isinstance(operation, Task):
            raise InvalidOption("a task can be submitted only in the `then` of the outermost transaction")
        raise InvalidOption(f"a {type(operation).__name__} is not an operation of a transaction")
    field = getattr(op, _FIELDS[type(operation)])
    field.SetInParent()  # selects this kind of operation even if it is empty
    if field.DESCRIPTOR is operation.DESCRIPTOR:
        field.CopyFrom(operation)
    else:  # each of etcd's messages has the same encoding as its counterpart in the Keys service
        field.MergeFromString(operation.SerializeToString())


def reads_only(request: AnyTxn) -> bool:
    """Return whether a transaction is read-only in all its branches, including nested ones."""
    return all(op.WhichOneof("request") in ("request_range", "request_time_to_live") for op in all_ops(request))


_FIELDS: Final[dict[type, str]] = {
    rpc_pb2.RangeRequest: "request_range",
    rpc_pb2.PutRequest: "request_put",
    rpc_pb2.DeleteRangeRequest: "request_delete_range",
    rpc_pb2.TxnRequest: "request_txn",
    keys_pb2.KeysPutRequest: "request_put",
    keys_pb2.KeysTxnRequest: "request_txn",
    keys_pb2.IncrementRequest: "request_increment",
    keys_pb2.ExpireRequest: "request_expire",
    keys_pb2.TimeToLiveRequest: "request_time_to_live",
    keys_pb2.SignalRequest: "request_signal",
    keys_pb2.AppendRequest: "request_append",
}

_NumberField: TypeAlias = Literal["version", "create_revision", "mod_revision", "lease"]
_TARGETS: Final[dict[_NumberField, rpc_pb2.Compare.CompareTarget.ValueType]] = {
    "version": rpc_pb2.Compare.VERSION,
    "create_revision": rpc_pb2.Compare.CREATE,
    "mod_revision": rpc_pb2.Compare.MOD,
    "lease": rpc_pb2.Compare.LEASE,
}


def _refuse_truth(_compare: rpc_pb2.Compare) -> NoReturn:
    raise TypeError(
        "only the cluster can evaluate a comparison: write when=[a, b] instead of `a and b`, "
        "a nested transaction in `otherwise` instead of `a or b`, and `a is not None` instead of `if a`"
    )


# Otherwise `a and b` would drop `a`. Protobuf allows no subclass, and this class belongs to kvstore's own pool.
rpc_pb2.Compare.__bool__ = _refuse_truth  # type: ignore[attr-defined]


class _Comparable:
    """Refuses Python's operators. Without this, `==` would return False instead of a comparison."""

    __slots__ = ()
    __hash__ = object.__hash__

    def __bool__(self) -> NoReturn:
        raise TypeError("write a comparison, such as .equals(x), and pass it in when=[...]")

    def __eq__(self, other: object) -> NoReturn:
        raise TypeError("write .equals(x) instead of == x")

    def __ne__(self, other: object) -> NoReturn:
        raise TypeError("write .not_equals(x) instead of != x")

    def __gt__(self, other: object) -> NoReturn:
        raise TypeError("write .greater(x) instead of > x; a transaction has no >=")

    def __lt__(self, other: object) -> NoReturn:
        raise TypeError("write .less(x) instead of < x; a transaction has no <=")

    __ge__ = __gt__
    __le__ = __lt__


@dataclass(frozen=True, slots=True, eq=False)
class _Number(_Comparable):
    """A numeric field of a key (0 if the key does not exist). For a range, every key must satisfy the comparison."""

    field: _NumberField
    key: bytes
    range_end: bytes

    def _is(self, result: rpc_pb2.Compare.CompareResult.ValueType, number: int) -> rpc_pb2.Compare:
        compare = rpc_pb2.Compare(result=result, target=_TARGETS[self.field], key=self.key, range_end=self.range_end)
        setattr(compare, self.field, number)
        return compare

    def equals(self, number: int) -> rpc_pb2.Compare:
        return self._is(rpc_pb2.Compare.EQUAL, number)

    def not_equals(self, number: int) -> rpc_pb2.Compare:
        return self._is(rpc_pb2.Compare.NOT_EQUAL, number)

    def greater(self, number: int) -> rpc_pb2.Compare:
        return self._is(rpc_pb2.Compare.GREATER, number)

    def less(self, number: int) -> rpc_pb2.Compare:
        return self._is(rpc_pb2.Compare.LESS, number)


@dataclass(frozen=True, slots=True, eq=False)
class _Value(_Comparable):
    """The value of a key, or of every key of a range. If there is no such key, the comparison is false."""

    key: bytes
    range_end: bytes

    def _is(self, result: rpc_pb2.Compare.CompareResult.ValueType, data: Bytes) -> rpc_pb2.Compare:
        return rpc_pb2.Compare(
            result=result,
            target=rpc_pb2.Compare.VALUE,
            key=self.key,
            range_end=self.range_end,
            value=to_bytes(data),
        )

    def equals(self, data: Bytes) -> rpc_pb2.Compare:
        return self._is(rpc_pb2.Compare.EQUAL, data)

    def not_equals(self, data: Bytes) -> rpc_pb2.Compare:
        return self._is(rpc_pb2.Compare.NOT_EQUAL, data)

    def greater(self, data: Bytes) -> rpc_pb2.Compare:
        return self._is(rpc_pb2.Compare.GREATER, data)

    def less(self, data: Bytes) -> rpc_pb2.Compare:
        return self._is(rpc_pb2.Compare.LESS, data)


def value(key: Bytes, range_end: Bytes | None = None, *, prefix: bool = False) -> _Value:
    """Compare a key's value. Every comparison is false if the key does not exist."""
    return _Value(*key_range(key, range_end, prefix, from_key=False))


def version(key: Bytes, range_end: Bytes | None = None, *, prefix: bool = False) -> _Number:
    """Compare a key's version: the number of writes since it was created, or 0 if it does not exist."""
    return _Number("version", *key_range(key, range_end, prefix, from_key=False))


def create_revision(key: Bytes, range_end: Bytes | None = None, *, prefix: bool = False) -> _Number:
    """Compare the revision that created a key, which is 0 if the key does not exist."""
    return _Number("create_revision", *key_range(key, range_end, prefix, from_key=False))


def mod_revision(key: Bytes, range_end: Bytes | None = None, *, prefix: bool = False) -> _Number:
    """Compare the revision that last modified a key, which is 0 if the key does not exist."""
    return _Number("mod_revision", *key_range(key, range_end, prefix, from_key=False))


def lease(key: Bytes, range_end: Bytes | None = None, *, prefix: bool = False) -> _Number:
    """Compare the id of a key's lease, which is 0 if it has none."""
    return _Number("lease", *key_range(key, range_end, prefix, from_key=False))
