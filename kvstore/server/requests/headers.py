"""The ResponseHeader that begins each response, encoded by hand because only its revision changes."""

from typing import final

from raft.varint import varint


@final
class Headers:
    def __init__(self, cluster_id: int, member_id: int, term: int) -> None:
        self._ids = b"\x08" + varint(cluster_id) + b"\x10" + varint(member_id) + b"\x18"
        self.set_term(term)

    def set_term(self, term: int) -> None:
        self._after = b"\x20" + varint(term)
        size = len(self._ids) + len(self._after)
        # The header's bytes before the revision, indexed by the length of the revision's varint.
        self._before = [b"\x0a" + varint(size + width) + self._ids for width in range(11)]

    def encode(self, revision: int) -> bytes:
        """Encode the header as field 1 of a response, to which the caller appends the encoded body."""
        number = varint(revision)
        return self._before[len(number)] + number + self._after
