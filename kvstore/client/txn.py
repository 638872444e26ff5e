"""Builders for the comparisons and operations of a transaction.

    result = await client.txn(
        when=[txn.value("lock").equals("me"), txn.version("job").greater(0)],
        then=[txn.put("job", "done"), txn.delete("lock")],
        otherwise=[txn.get("lock")],
    )

`value`, `version`, `create_revision`, `mod_revision` and `lease` select what to compare. Call `equals`, `not_equals`,
`greater` or `less` on the result to obtain the comparison. For a range, every key must satisfy it.

Transactions can be nested. All changes of a transaction have the same revision.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, TypedDict

from kvstore.client.durations import InvalidOption
from kvstore.client.types import Bytes, key_range, to_bytes
from kvstore.common import topics
from kvstore.pb import rpc_pb2

Request: TypeAlias = rpc_pb2.RangeRequest | rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest | rpc_pb2.TxnRequest
SortBy: TypeAlias = Literal["key", "version", "create", "mod", "value"]
Order: TypeAlias = Literal["none", "ascend", "descend"]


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


def put(
    key: Bytes,
    value: Bytes = b"",
    *,
    lease: int = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
) -> rpc_pb2.PutRequest:
    """Build an operation that writes a key. The arguments are those of `Client.put`."""
    return rpc_pb2.PutRequest(
        key=to_bytes(key),
        value=to_bytes(value),
        lease=lease,
        prev_kv=prev_kv,
        ignore_value=ignore_value,
        ignore_lease=ignore_lease,
    )


def message(
    topic: str, value: Bytes, *, key: Bytes = b"", headers: Mapping[str, str] | None = None
) -> rpc_pb2.PutRequest:
    """Build an operation that publishes a message. A transaction can publish one message per topic and key."""
    headers = dict(headers) if headers else {}
    for name, text in headers.items():
        if not isinstance(text, str):  # consumers would take the headers for a part of the body
            raise InvalidOption(f"the header {name!r} must be a str, not {type(text).__name__}")
    body = topics.encode(_message_part("value", value), headers)
    return rpc_pb2.PutRequest(key=topics.topic_key(topic, _message_part("key", key)), value=body)


def _message_part(what: str, data: object) -> bytes:
    if isinstance(data, str | bytes):
        return to_bytes(data)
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


def txn(
    when: Sequence[rpc_pb2.Compare] = (), then: Sequence[Request] = (), otherwise: Sequence[Request] = ()
) -> rpc_pb2.TxnRequest:
    """Build a nested transaction. The arguments are those of `Client.txn`."""
    return rpc_pb2.TxnRequest(
        compare=when, success=[_operation(op) for op in then], failure=[_operation(op) for op in otherwise]
    )


def reads_only(request: rpc_pb2.TxnRequest) -> bool:
    """Return whether a transaction is read-only in all its branches, including nested ones."""
    return all(
        op.HasField("request_range") or (op.HasField("request_txn") and reads_only(op.request_txn))
        for op in (*request.success, *request.failure)
    )


def _operation(request: Request) -> rpc_pb2.RequestOp:
    if isinstance(request, rpc_pb2.RangeRequest):
        return rpc_pb2.RequestOp(request_range=request)
    if isinstance(request, rpc_pb2.PutRequest):
        return rpc_pb2.RequestOp(request_put=request)
    if isinstance(request, rpc_pb2.DeleteRangeRequest):
        return rpc_pb2.RequestOp(request_delete_range=request)
    return rpc_pb2.RequestOp(request_txn=request)


_NumberField: TypeAlias = Literal["version", "create_revision", "mod_revision", "lease"]
_TARGETS: Final[dict[_NumberField, "rpc_pb2.Compare.CompareTarget.ValueType"]] = {
    "version": rpc_pb2.Compare.VERSION,
    "create_revision": rpc_pb2.Compare.CREATE,
    "mod_revision": rpc_pb2.Compare.MOD,
    "lease": rpc_pb2.Compare.LEASE,
}


@dataclass(frozen=True, slots=True)
class _Number:
    """A number that a key has (0 if there is no such key). For a range, every key must satisfy the comparison."""

    field: _NumberField
    key: bytes
    range_end: bytes

    def _is(self, result: "rpc_pb2.Compare.CompareResult.ValueType", number: int) -> rpc_pb2.Compare:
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


@dataclass(frozen=True, slots=True)
class _Value:
    """The value of a key, or of every key of a range. If there is no such key, the comparison is false."""

    key: bytes
    range_end: bytes

    def _is(self, result: "rpc_pb2.Compare.CompareResult.ValueType", data: Bytes) -> rpc_pb2.Compare:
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
    return _Value(*key_range(key, range_end, prefix, False))


def version(key: Bytes, range_end: Bytes | None = None, *, prefix: bool = False) -> _Number:
    """Compare a key's version: the number of writes since it was created, or 0 if it does not exist."""
    return _Number("version", *key_range(key, range_end, prefix, False))


def create_revision(key: Bytes, range_end: Bytes | None = None, *, prefix: bool = False) -> _Number:
    """Compare the revision that created a key, which is 0 if the key does not exist."""
    return _Number("create_revision", *key_range(key, range_end, prefix, False))


def mod_revision(key: Bytes, range_end: Bytes | None = None, *, prefix: bool = False) -> _Number:
    """Compare the revision that last modified a key, which is 0 if the key does not exist."""
    return _Number("mod_revision", *key_range(key, range_end, prefix, False))


def lease(key: Bytes, range_end: Bytes | None = None, *, prefix: bool = False) -> _Number:
    """Compare the id of a key's lease, which is 0 if it has none."""
    return _Number("lease", *key_range(key, range_end, prefix, False))
