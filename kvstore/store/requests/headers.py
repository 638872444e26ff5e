"""The ResponseHeader that begins each response, encoded by hand because only its revision changes."""

from typing import Final, final

from raft.varint import varint

# The protobuf tags of the header in a response, and of the header's fields.
_HEADER: Final = b"\x0a"
_CLUSTER_ID: Final = b"\x08"
_MEMBER_ID: Final = b"\x10"
_REVISION: Final = b"\x18"
_RAFT_TERM: Final = b"\x20"

_VARINT_BYTES_MAX: Final = 10


@final
class Headers:
    def __init__(self, cluster_id: int, member_id: int, term: int) -> None:
        self._ids = _CLUSTER_ID + varint(cluster_id) + _MEMBER_ID + varint(member_id) + _REVISION
        self.set_term(term)

    def set_term(self, term: int) -> None:
        self._after = _RAFT_TERM + varint(term)
        size = len(self._ids) + len(self._after)
        # The header's bytes before the revision, indexed by the length of the revision's varint.
        self._before = [_HEADER + varint(size + width) + self._ids for width in range(_VARINT_BYTES_MAX + 1)]

    def encode(self, revision: int) -> bytes:
        """Encode the header as field 1 of a response, to which the caller appends the encoded body."""
        number = varint(revision)
        return self._before[len(number)] + number + self._after
