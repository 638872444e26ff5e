"""The content of a log entry: a RequestBatch, which holds the requests as the clients have encoded them.

The member that receives a request wraps it in a Request (`encode_request`). From then on it is forwarded and batched as
bytes, and parsed again only when it is applied.
"""

from enum import IntEnum
from struct import Struct
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from kvstore.pb.command_pb2 import EncodedBatch, RequestBatch
from kvstore.store.state.mvcc.encoding import field
from raft.varint import varint

log = structlog.get_logger(__name__)

FORMAT: Final = 1

# The wire types of protobuf.
_WIRE_VARINT: Final = 0
_WIRE_FIXED64: Final = 1
_WIRE_BYTES: Final = 2


def _field_start(number: int, wire_type: int) -> bytes:
    """Return the bytes with which protobuf begins a field. The messages below are encoded by hand for speed."""
    return varint(number << 3 | wire_type)


# RequestBatch
_FORMAT_FIELD: Final = _field_start(1, _WIRE_VARINT)
_TIME_FIELD: Final = _field_start(2, _WIRE_FIXED64)
_REQUEST_FIELD: Final = _field_start(3, _WIRE_BYTES)

# Request
_MEMBER_FIELD: Final = _field_start(1, _WIRE_FIXED64)
_BOOT_FIELD: Final = _field_start(2, _WIRE_VARINT)
_SEQUENCE_FIELD: Final = _field_start(3, _WIRE_VARINT)
_USER_FIELD: Final = _field_start(4, _WIRE_BYTES)
_AUTH_REVISION_FIELD: Final = _field_start(5, _WIRE_VARINT)
_REQUEST_ID_FIELD: Final = _field_start(6, _WIRE_BYTES)
_IDEMPOTENCY_FIELD: Final = _field_start(7, _WIRE_BYTES)

_FORMAT_HEAD: Final = _FORMAT_FIELD + varint(FORMAT)
_FIXED64: Final = Struct("<Q")
_SFIXED64: Final = Struct("<q")


class Op(IntEnum):
    """The field numbers of Request.op."""

    PUT = 16
    DELETE_RANGE = 17
    TXN = 18
    COMPACTION = 19
    MEMBER_PUBLISH = 20
    LEASE_GRANT = 21
    LEASE_REVOKE = 22
    LEASE_CHECKPOINT = 23
    MEMBER_UPDATE = 24
    ALARM = 25
    DOWNGRADE = 26
    CLUSTER_VERSION = 27
    AUTH_ENABLE = 32
    AUTH_DISABLE = 33
    AUTH_USER_ADD = 34
    AUTH_USER_DELETE = 35
    AUTH_USER_CHANGE_PASSWORD = 36
    AUTH_USER_GRANT_ROLE = 37
    AUTH_USER_REVOKE_ROLE = 38
    AUTH_ROLE_ADD = 39
    AUTH_ROLE_DELETE = 40
    AUTH_ROLE_GRANT_PERMISSION = 41
    AUTH_ROLE_REVOKE_PERMISSION = 42
    AUTHENTICATE = 43
    ACCESS = 47
    TASK = 48
    HISTORY = 49
    ACK = 50
    FEATURE_LEVEL = 51
    TIME = 52
    KEYS = 53
    KEYS_EXPIRY = 54
    QUOTA = 56
    REFUSAL = 60


_OP_FIELDS: Final = {op: _field_start(op, _WIRE_BYTES) for op in Op}


class CommandError(Exception):
    """Bytes that this version cannot apply.

    CommandError
     +- UnknownFormat    written by a newer version: upgrade this member
     +- UnknownRequest   also written by a newer version
     +- MalformedBatch   not a RequestBatch
    """


class UnknownFormat(CommandError):
    pass


class UnknownRequest(CommandError):
    pass


class MalformedBatch(CommandError):
    pass


def encode_head(member: int, boot: int) -> bytes:
    """Encode the prefix that all of a member's requests share until its next restart.

    The prefix ends within the field `sequence`, just before its value.
    """
    return b"".join((_MEMBER_FIELD, _FIXED64.pack(member), _BOOT_FIELD, varint(boot), _SEQUENCE_FIELD))


def encode_request(
    op: Op,
    raw: bytes,
    member: int,
    boot: int,
    sequence: int,
    user: str = "",
    auth_revision: int = 0,
    request_id: str = "",
    tag: bytes = b"",
) -> bytes:
    """Encode a Request.

    `raw` is the encoded message of `op`, which is copied as it is. `boot` increases with each start of the member, and
    `sequence` with each request. `tag` is the idempotency tag (receipts.py), if the request has one.
    """
    return encode_tail(encode_head(member, boot), op, raw, sequence, user, auth_revision, request_id, tag)


def encode_tail(
    head: bytes, op: Op, raw: bytes, sequence: int, user: str, auth_revision: int, request_id: str, tag: bytes = b""
) -> bytes:
    """Append the remaining fields to a `head` from `encode_head`, and return the whole Request."""
    # A fast path for the usual requests. It gives the same bytes as the code below.
    if not (user or auth_revision or request_id):
        if tag:
            size = varint(len(tag))
            return b"".join(
                (head, varint(sequence), _IDEMPOTENCY_FIELD, size, tag, _OP_FIELDS[op], varint(len(raw)), raw)
            )
        return b"".join((head, varint(sequence), _OP_FIELDS[op], varint(len(raw)), raw))

    parts = [head, varint(sequence)]
    if user:
        parts.append(field(_USER_FIELD, user.encode()))
    if auth_revision:
        parts += (_AUTH_REVISION_FIELD, varint(auth_revision))
    if request_id:
        parts.append(field(_REQUEST_ID_FIELD, request_id.encode()))
    if tag:
        parts += (_IDEMPOTENCY_FIELD, varint(len(tag)), tag)
    parts += (_OP_FIELDS[op], varint(len(raw)), raw)
    return b"".join(parts)


def encode_batch(time_ns: int, requests: list[bytes]) -> bytes:
    """Encode the data of an entry. `time_ns` is 0 for a forwarded batch, which has no time yet."""
    parts = [_FORMAT_HEAD]
    if time_ns:
        parts += (_TIME_FIELD, _SFIXED64.pack(time_ns))
    for request in requests:
        parts += (_REQUEST_FIELD, varint(len(request)), request)
    return b"".join(parts)


def decode_batch(data: bytes) -> RequestBatch:
    """Decode an entry's data. Raises UnknownFormat, UnknownRequest or MalformedBatch."""
    batch = decode_batch_unchecked(data)
    for request in batch.requests:
        if request.WhichOneof("op") is None:
            raise UnknownRequest("a request of a type that this member does not know: upgrade this member")
    return batch


def decode_batch_unchecked(data: bytes) -> RequestBatch:
    """Like `decode_batch`, but does not check the types of the requests, since apply does that anyway."""
    try:
        batch = RequestBatch.FromString(data)
    except DecodeError:
        batch = _readable_part(data)
    if batch.format != FORMAT:
        raise UnknownFormat(f"an entry of format {batch.format}, this member knows {FORMAT}: upgrade this member")
    return batch


def _readable_part(data: bytes) -> RequestBatch:
    """Parse a batch, omitting the requests that protobuf cannot parse. No member can have applied those.

    Such requests occur only in old logs: earlier releases accepted txns that were nested too deeply to be read.
    """
    try:
        encoded = EncodedBatch.FromString(data)
    except DecodeError as error:
        states_other_format = data.startswith(_FORMAT_FIELD) and not data.startswith(_FORMAT_HEAD)
        if states_other_format:
            raise UnknownFormat("an entry of a newer format: upgrade this member") from error
        raise MalformedBatch(f"not a request batch: {len(data)} bytes") from error
    readable = [request for request in encoded.requests if is_readable(encode_batch(0, [request]))]
    log.warning("skipped requests that cannot be read", count=len(encoded.requests) - len(readable))
    batch = RequestBatch.FromString(encode_batch(encoded.time, readable))
    batch.format = encoded.format
    return batch


def is_readable(batch: bytes) -> bool:
    try:
        RequestBatch.FromString(batch)
    except DecodeError:
        return False
    return True
