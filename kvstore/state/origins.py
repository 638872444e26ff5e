"""Encodes EntryRecords by hand, since every write passes here and protobuf's objects would be slower."""

from struct import Struct
from typing import Final

from kvstore.mvcc.encoding import field
from kvstore.pb.command_pb2 import Request
from raft.varint import varint

_FIXED64: Final = Struct("<Q")
_SFIXED64: Final = Struct("<q")


def encode_author(member: int, user: str) -> bytes:
    """Encode Origin.member and Origin.user."""
    return b"\x19" + _FIXED64.pack(member) + (field(b"\x22", user.encode()) if user else b"")


def encode_origin(revision: bytes, position: int, request: Request) -> bytes:
    """Encode one of EntryRecord.origins. `revision` is already a varint."""
    author = encode_author(request.member, request.user)
    request_id = request.request_id
    if request_id:
        author += field(b"\x2a", request_id.encode())
    return encode_plain_origin(revision, position, author)


def encode_plain_origin(revision: bytes, position: int, author: bytes) -> bytes:
    sub = varint(position)
    size = varint(2 + len(revision) + len(sub) + len(author))
    return b"".join((b"\x22", size, b"\x08", revision, b"\x10", sub, author))


def encode_record(index: int, term: int, time_ns: int, origins: list[bytes]) -> bytes:
    """Encode an EntryRecord, which says when an entry's revisions were created, and by whom."""
    head = b"\x08%b\x10%b\x19%b" % (varint(index), varint(term), _SFIXED64.pack(time_ns))
    return head + b"".join(origins)
