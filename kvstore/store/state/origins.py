"""Encodes EntryRecords by hand, since every write passes here and protobuf's objects would be slower.

An EntryRecord has an *origin* for each revision that a log entry has created: the position of the request in the entry,
the member that received the request, and its user.
"""

from struct import Struct
from typing import Final

from kvstore.store.state.mvcc.encoding import field
from raft.varint import varint

_FIXED64: Final = Struct("<Q")
_SFIXED64: Final = Struct("<q")

_ORIGIN_TAG: Final = b"\x22"  # the protobuf tag of EntryRecord.origins
# The tags of the fields of Origin.
_REVISION_TAG: Final = b"\x08"
_POSITION_TAG: Final = b"\x10"
_MEMBER_TAG: Final = b"\x19"
_USER_TAG: Final = b"\x22"
_REQUEST_ID_TAG: Final = b"\x2a"


def encode_origin(revision: bytes, position: int, member: int, user: str, request_id: str) -> bytes:
    """Encode one of EntryRecord.origins. `revision` is already a varint."""
    origin = b"".join((_REVISION_TAG, revision, _POSITION_TAG, varint(position), _MEMBER_TAG, _FIXED64.pack(member)))
    if user:
        origin += field(_USER_TAG, user.encode())
    if request_id:
        origin += field(_REQUEST_ID_TAG, request_id.encode())
    return field(_ORIGIN_TAG, origin)


def encode_record(index: int, term: int, time_ns: int, origins: list[bytes]) -> bytes:
    """Encode an EntryRecord, which says when an entry's revisions were created, and by whom."""
    # The fields `index`, `term` and `time`, each after its tag.
    head = b"\x08%b\x10%b\x19%b" % (varint(index), varint(term), _SFIXED64.pack(time_ns))
    return head + b"".join(origins)
