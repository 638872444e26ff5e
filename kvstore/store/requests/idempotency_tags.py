"""Makes the idempotency tag of a call, which goes into the log with its request (state/receipts.py).

    tag = digest of the request + generation + idempotency key

The digest distinguishes a retry from a different request with the same key. The *generation* is the time bucket of a
key that begins with a timestamp, and OPAQUE for any other key.
"""

import re
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final

from kvstore.common.idempotency import BAD_KEY, IDEMPOTENCY_KEY, KEY_LENGTH_MAX
from kvstore.common.transactions import all_ops, txn_of
from kvstore.pb.keys_pb2 import ExpireRequest, IncrementRequest, KeysOp, KeysPutRequest, KeysTxnRequest
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.pb.tasks_pb2 import TaskSubmitRequest
from kvstore.rpc.server.base import Caller
from kvstore.store.state.command import Op
from kvstore.store.state.receipts import DIGEST_BYTES, OPAQUE, generation_of

_TIMESTAMP: Final = re.compile(r"@(?P<milliseconds>[0-9a-f]{12})\.")  # the start of a key like "@019b76daa800.x7"
_TIMESTAMP_LENGTH: Final = 14  # the length of that start
_new_digest: Final = blake2b(digest_size=DIGEST_BYTES).copy  # copying an empty hash is faster than creating one
# The message type of each kind of write, keyed by the `method` argument of `idempotency_tag_of`. The byte after
# Op.KEYS is the protobuf tag of the request's field in a KeysOp.
_MESSAGES: Final[dict[bytes, Any]] = {
    bytes([Op.PUT]): PutRequest,
    bytes([Op.DELETE_RANGE]): DeleteRangeRequest,
    bytes([Op.TXN]): TxnRequest,
    bytes([Op.KEYS, 0x12]): KeysPutRequest,
    bytes([Op.KEYS, 0x22]): KeysTxnRequest,
    bytes([Op.KEYS, 0x2A]): IncrementRequest,
    bytes([Op.KEYS, 0x32]): ExpireRequest,
    b"submit": TaskSubmitRequest,
}


def idempotency_tag_of(caller: Caller, method: bytes, request: bytes) -> bytes:
    """Return the idempotency tag, or b"" if the call has no idempotency key. Raises KvError.

    `method` identifies the RPC, since two RPCs can have identical request bytes. No `method` may be a prefix of
    another. `request` must be the bytes that the client sent, because fields that a member fills in differ between
    attempts. It must not contain a password.
    """
    key = caller.text(IDEMPOTENCY_KEY)
    if not key:
        return b""
    if len(key) > KEY_LENGTH_MAX or not (key.isascii() and key.isprintable()):
        raise BAD_KEY.fresh()

    digest = _new_digest()
    generation = _generation(key[:_TIMESTAMP_LENGTH])
    # A timestamped key is reused only by the client that generated it, which resends identical bytes. Other keys may be
    # reused by a different client with a different encoding, so their requests are normalised before hashing.
    if generation == OPAQUE and method in _MESSAGES:
        digest.update(_canonical(method, request))
    else:
        digest.update(method + request)
    return digest.digest() + generation + key.encode()


def part_tag(tag: bytes, position: int) -> bytes:
    """Return the tag for one of several requests that a call puts into the log, or b"" if the call has no tag.

    The first part has the call's own tag, so that the reuse of a key is detected. No key has the separator's byte.
    """
    if not tag or position == 0:
        return tag
    return b"%b\x01%d" % (tag, position)


def _canonical(method: bytes, raw: bytes) -> bytes:
    """Encode the method and the request as our Python client would. `raw` must be a valid request.

    A retry from another client, which may encode the request differently, then has the same digest.
    """
    request = _MESSAGES[method].FromString(raw)
    if isinstance(request, IncrementRequest):
        _set_default_amount(request)
    for op in all_ops(txn_of(request)):
        if isinstance(op, KeysOp) and op.HasField("request_increment"):
            _set_default_amount(op.request_increment)
    if isinstance(request, TaskSubmitRequest):
        _clear_traces(request)

    encoded: bytes = request.SerializeToString()
    if isinstance(request, KeysTxnRequest) and _is_etcd_txn(encoded):
        method = bytes([Op.TXN])  # the same txn has the same digest through either RPC
    return method + encoded


def _set_default_amount(increment: IncrementRequest) -> None:
    if not increment.HasField("by"):
        increment.by = 1


def _clear_traces(submission: TaskSubmitRequest) -> None:
    """Remove the trace contexts, because a repeated submission may be part of another trace."""
    for task in submission.tasks:
        task.ClearField("trace_context")
        if task.HasField("on_failure"):
            task.on_failure.ClearField("trace_context")


def _is_etcd_txn(raw: bytes) -> bool:
    """Whether an encoded KeysTxnRequest uses only the fields of etcd's TxnRequest."""
    txn = TxnRequest.FromString(raw)
    txn.DiscardUnknownFields()
    return txn.ByteSize() == len(raw)


@lru_cache(maxsize=256)
def _generation(start: str) -> bytes:
    """Return the generation (a time bucket, see state/receipts.py) of the idempotency keys that begin with `start`.

    The result is cached because, under load, many keys begin with the same millisecond.
    """
    timestamp = _TIMESTAMP.fullmatch(start)
    if timestamp is None:
        return OPAQUE
    return generation_of(int(timestamp["milliseconds"], 16))
