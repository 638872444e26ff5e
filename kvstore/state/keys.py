"""Applies the requests of the Keys service that are not txns: a put with a TTL, a renewal or an increment."""

from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.keys_pb2 import KeysExpiry, KeysOp
from kvstore.state.checks import check_op
from kvstore.state.counters import apply_increment
from kvstore.state.expiry import delete_expired, expire
from kvstore.state.txn import AppliedResult, put, refuse_put


def apply_single_key(group: WriteGroup, op: KeysOp, answer: bool) -> AppliedResult:
    """Apply an operation that is not a txn. Raises KvError if it is refused."""
    check_op(op, None)
    if op.HasField("request_increment"):
        body = apply_increment(group, op.request_increment)
    elif op.HasField("request_expire"):
        body = expire(group, op.request_expire)
    else:
        assert op.HasField("request_put"), "no member proposes any other operation outside a txn"
        refused = refuse_put(group, op.request_put)
        if refused is not None:
            raise refused.fresh()
        body = put(group, op.request_put, answer)
    return AppliedResult(group.latest_revision, body)


def try_single_key(group: WriteGroup, op: KeysOp, answer: bool) -> AppliedResult | None:
    """The fast path, which also closes the revision. If it returns None or raises KvError, nothing is changed."""
    if op.HasField("request_txn") or op.request_put.prev_kv:  # a response with a value may fail after the change
        return None
    result = apply_single_key(group, op, answer)
    group.end_request()
    return result


def apply_expiry(group: WriteGroup, request: KeysExpiry) -> AppliedResult:
    delete_expired(group, request)
    return AppliedResult(group.latest_revision, b"")
