"""The shortcuts of apply: faster ways to the same state and results as the general path (`RequestApplier.apply`).

A shortcut applies only a request that succeeds. It leaves every other request, such as one that its user may not make,
to the general path and changes nothing. So only the general path reports errors, and it never calls a shortcut.

A shortcut stays only if it saves at least 3 % of the members' CPU time on its workload. The table shows the CPU time
for applying one request in the compiled build. The gain is the saved share of the total CPU time of three members.

    shortcut              workload                                without    with   gain
    _put_plain            puts, of which a tenth have an option     25 us   16 us    7 %
    _try_compare_and_set  puts of keys that must not exist          47 us   22 us   18 %
    _try_single_key       increments                                30 us   16 us   14 %
    try_submit            submissions, 20 at a time                 91 us   46 us   20 %
    try_complete          completions, 20 at a time                 59 us   37 us    9 %
    try_complete          steps of 20 workflows                     59 us   36 us   11 %

A shortcut returns None to leave a request to the general path.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.auth.requests import refuse_op, refuse_put, refuse_txn
from kvstore.auth.table import Identity
from kvstore.common.transactions import AnyPut
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Request
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Compare, TxnRequest
from kvstore.store.state.checks import check_op, check_range
from kvstore.store.state.counters import increment
from kvstore.store.state.mvcc.encoding import RESPONSES_TAG, field
from kvstore.store.state.mvcc.entry_cost import SHARE_BYTES
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.mvcc.reader import NOTHING_EXPIRED
from kvstore.store.state.queues import Queues
from kvstore.store.state.txn.compared_topics import is_first_comparison
from kvstore.store.state.txn.compares import holds_for_key, holds_for_missing_key
from kvstore.store.state.txn.duplicate_keys import written_key
from kvstore.store.state.txn.encoding import RESPONSE_DELETE, RESPONSE_PUT, SUCCEEDED, nested_header
from kvstore.store.state.txn.execution import put_key
from kvstore.store.state.txn.txn import AppliedResult

_DELETED_ONE: Final = b"\x10\x01"  # DeleteRangeResponse.deleted = 1
_NO_RESULT: Final = AppliedResult(0, b"")  # for requests whose client is on another member


def try_request(group: WriteGroup, queues: Queues, request: Request, needs_response: bool) -> AppliedResult | None:
    """Apply a request in at most one revision of its own, or return None. Do not call this while an alarm is active."""
    table = group.auth.table
    who = Identity(request.user, request.auth_revision) if table.enabled else None  # None: authentication is off
    try:
        if request.HasField("put"):
            put = request.put
            is_allowed = who is None or refuse_put(table, who, put) is None
            if is_allowed and _is_plain(group, put):
                return _put_plain(group, put.key, put.value, needs_response)
        elif request.HasField("task"):
            return queues.try_shortcut(group, request.task, who)  # which checks the permissions
        elif request.HasField("txn"):
            is_allowed = who is None or refuse_txn(table, who, request.txn) is None
            if is_allowed:
                return _try_txn(group, request.txn, needs_response)
        elif request.HasField("keys"):
            op = request.keys
            is_allowed = who is None or refuse_op(table, who, op) is None
            if is_allowed:
                return _try_single_key(group, op)
    except KvError:
        pass  # the general path raises the same error
    return None


def _has_quota(group: WriteGroup, key: bytes) -> bool:
    return group.quotas is not None and bool(group.quotas.covering(key))


def _is_plain(group: WriteGroup, put: AnyPut) -> bool:
    """Whether a put has a key, but neither a quota nor any of etcd's options."""
    if put.lease or put.prev_kv or put.ignore_value or put.ignore_lease:
        return False
    key = put.key
    return bool(key) and not _has_quota(group, key)


def _put_plain(group: WriteGroup, key: bytes, value: bytes, needs_response: bool) -> AppliedResult:
    revision = group.put_plain(key, value)
    return AppliedResult(revision, b"") if needs_response else _NO_RESULT


def _try_txn(group: WriteGroup, request: TxnRequest, needs_response: bool) -> AppliedResult | None:
    """Apply a txn that puts or deletes one key if its compares hold, and otherwise only reads."""
    success = request.success
    if len(success) != 1:
        return None
    for failure_op in request.failure[:]:  # a slice is much faster to iterate than protobuf's container
        if not failure_op.HasField("request_range"):
            return None
        check_range(failure_op.request_range)  # raises if it is invalid, which leaves the shortcut

    put = success[0].request_put  # for any other operation, this is an empty put, which is not plain
    if _is_plain(group, put):
        return _try_compare_and_set(group, request.compare[:], put.key, put.value, needs_response)
    delete = success[0].request_delete_range
    deletes_one_key = bool(delete.key) and not delete.range_end
    if not deletes_one_key or delete.prev_kv:
        return None
    return _try_compare_and_set(group, request.compare[:], delete.key, value=None, needs_response=needs_response)


def _try_compare_and_set(
    group: WriteGroup, conditions: Sequence[Compare], key: bytes, value: bytes | None, needs_response: bool
) -> AppliedResult | None:
    """Put the key, or delete it if `value` is None, provided that all compares are of single keys and hold."""
    bytes_read = 0
    parsed_kv: KeyValue | None = None  # the KeyValue of `key`, if the last compare has parsed it; the put reuses it
    for compare in conditions:
        compared_key = compare.key
        if not compared_key or compare.range_end or is_first_comparison(group, compared_key):
            return None
        encoded_kv = group.get_unexpired(compared_key)
        if encoded_kv is None:
            parsed_kv = None
            holds = holds_for_missing_key(compare)
        else:
            bytes_read += len(encoded_kv)
            if bytes_read > SHARE_BYTES:
                return None  # the general path limits the cost of large reads
            kv = KeyValue.FromString(encoded_kv)
            parsed_kv = kv if compared_key == key else None
            holds = holds_for_key(compare, kv)
        if not holds:
            return None

    group.txns += 1  # for the metrics
    group.txn_succeeded = True  # for the receipt, if the request has an idempotency key
    if value is None:
        response_tag = RESPONSE_DELETE
        body = _delete(group, key)
    else:
        group.put_plain(key, value, parsed_kv)
        response_tag = RESPONSE_PUT
        body = b""

    if not needs_response:
        return _NO_RESULT
    # Encode a successful TxnResponse with the response of its one operation.
    response = field(response_tag, nested_header(group.current_revision) + body)
    return AppliedResult(group.current_revision, SUCCEEDED + field(RESPONSES_TAG, response))


def _delete(group: WriteGroup, key: bytes) -> bytes:
    """Delete a key in a revision of its own, and return the body of the response."""
    group.deletes += 1  # for the metrics
    encoded_kv = group.get_unexpired(key)
    if encoded_kv is not None:
        group.delete(key, encoded_kv)
    has_changed = group.end_request()
    return _DELETED_ONE if has_changed else b""


def _try_single_key(group: WriteGroup, op: KeysOp) -> AppliedResult | None:
    """Apply an increment, or a put whose only option is a TTL."""
    key = written_key(op)
    if not key:
        return None  # it is neither a put nor an increment
    is_put = op.HasField("request_put")
    is_simple = _is_plain(group, op.request_put) if is_put else not _has_quota(group, key)
    if not is_simple:
        return None

    may_have_expired = group.expired_until() != NOTHING_EXPIRED
    if may_have_expired and group.get_unexpired(key) != group.get_latest(key):
        return None  # the key is still stored but has expired, so it must be deleted first

    check_op(op, max_nested_ops=None)
    if is_put:
        put_key(group, op.request_put)
        body = b""
    else:
        body = increment(group, op.request_increment)
    group.end_request()  # closes the revision
    return AppliedResult(group.current_revision, body)
