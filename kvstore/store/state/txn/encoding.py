"""Encodes the parts of a TxnResponse by hand, so that stored KeyValues are copied into it without being parsed.

A protobuf field is a tag, a length and the content. The response of each operation lies within two fields:

    TxnResponse.responses { ResponseOp.response_put { header, body } }

Its header holds only the revision, and that of a nested TxnResponse is empty (etcd apply.go, newTxnResp).
"""

from functools import lru_cache
from typing import Final

from kvstore.store.state.mvcc.encoding import PREV_KVS_TAG, RESPONSES_TAG, field
from raft.varint import varint

SUCCEEDED: Final = b"\x10\x01"  # TxnResponse.succeeded = true
_EMPTY_HEADER: Final = b"\x0a\x00"
_HEADER_TAG: Final = b"\x0a"
_REVISION_TAG: Final = b"\x18"  # the protobuf tag of ResponseHeader.revision
_DELETED_TAG: Final = b"\x10"  # the protobuf tag of DeleteRangeResponse.deleted

# Tags of ResponseOp.response
RESPONSE_RANGE: Final = b"\x0a"
RESPONSE_PUT: Final = b"\x12"
RESPONSE_DELETE: Final = b"\x1a"
RESPONSE_TXN: Final = b"\x22"
RESPONSE_INCREMENT: Final = b"\x2a"
RESPONSE_EXPIRE: Final = b"\x32"
RESPONSE_TIME_TO_LIVE: Final = b"\x3a"
RESPONSE_SIGNAL: Final = b"\x42"
RESPONSE_APPEND: Final = b"\x4a"


def nested_header(revision: int) -> bytes:
    return field(_HEADER_TAG, _REVISION_TAG + varint(revision))


def append_response(parts: list[bytes], tag: bytes, body: list[bytes], revision: int) -> None:
    """Append the response of one operation to the parts of a TxnResponse."""
    parts.append(_before_body(tag, sum(map(len, body)), revision))
    parts += body


@lru_cache(maxsize=64)  # the operations of a txn share their revision, and often the size of their response
def _before_body(tag: bytes, body_size: int, revision: int) -> bytes:
    header = _EMPTY_HEADER if tag == RESPONSE_TXN else nested_header(revision)
    size = len(header) + body_size
    tag_and_length = tag + varint(size)
    return RESPONSES_TAG + varint(len(tag_and_length) + size) + tag_and_length + header


def delete_response(deleted: int, prev_kvs: list[bytes]) -> bytes:
    """Encode the body of a DeleteRangeResponse."""
    parts = [_DELETED_TAG, varint(deleted)] if deleted else []
    for kv in prev_kvs:
        parts += (PREV_KVS_TAG, varint(len(kv)), kv)
    return b"".join(parts)
