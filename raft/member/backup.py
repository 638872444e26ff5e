"""The format of a backup: a header, a snapshot, the log entries after it, and a checksum.

The entries matter after the loss of a majority. The remaining member may hold an acknowledged command without having
applied it, or without knowing that it is committed.
"""

from hashlib import sha256
from struct import Struct
from typing import Final, NamedTuple, Self

from raft.errors import Corrupt, UnknownFormat
from raft.member.outbox import record, records
from raft.types import Entry, EntryKind, Term

MAGIC: Final = b"raftback"
FORMAT: Final = 1
_HEAD: Final = Struct("<8sIQ")  # magic, format, term
_CHECKSUM_BYTES: Final = sha256().digest_size


class Backup(NamedTuple):
    term: Term  # the current term of the member that made the backup
    snapshot: bytes
    entries: list[Entry]  # their terms are not kept
    checksum: str = ""  # set by `decode`; it tells one backup from another

    def encode(self) -> bytes:
        entries = [record(entry.index, bytes([entry.kind]), entry.data) for entry in self.entries]
        data = b"".join([_HEAD.pack(MAGIC, FORMAT, self.term), record(0, b"", self.snapshot), *entries])
        return data + sha256(data).digest()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Raises Corrupt, UnknownFormat."""
        body, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
        if not body.startswith(MAGIC) or sha256(body).digest() != checksum:
            raise Corrupt("`backup` is corrupt, or is not what `backup()` has returned")
        _, number, term = _HEAD.unpack_from(body)
        if number != FORMAT:
            raise UnknownFormat(f"`backup` has format {number}; this version knows {FORMAT}")
        (_, _, snapshot), *rest = records(body, _HEAD.size)
        entries = [Entry(index, 0, content, EntryKind(kind[0])) for index, kind, content in rest]
        return cls(term, snapshot, entries, checksum.hex())
