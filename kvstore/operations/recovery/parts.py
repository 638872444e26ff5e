"""Encodes and reads a *part*: a file of consecutive entries of a shipped log (backup/complete/timeline.py).

The body of a part has, for each entry, an ENTRY_HEAD (term, kind, size of the data) followed by the data.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvstore.operations.backup.complete.codec import BackupError
from kvstore.operations.backup.complete.timeline import ENTRY_HEAD, Part, PartHeader, Timeline, body_of
from kvstore.operations.recovery.replay import entry_time
from kvstore.store.state.mvcc.store import MvccStore
from raft.errors import Compacted
from raft.storage.base import LogStorage
from raft.storage.record import KINDS
from raft.types import Entry, EntryKind

READ_BYTES: Final = 256 << 10  # bytes of entries that are read in one turn of the event loop


class Contents(NamedTuple):
    header: PartHeader
    entries: list[Entry]
    is_encrypted: bool


def fingerprint(entry: Entry) -> str:
    """Return a text that tells this entry from one at the same index in a copy of the cluster."""
    return f"{entry.term}/{entry_time(entry)}"


def applied_entries(storage: LogStorage, store: MvccStore, low: int, high: int, size: int = READ_BYTES) -> list[Entry]:
    """Return applied entries from `low` to `high`, up to `size` bytes. Returns [] if the log no longer has them."""
    try:
        # During a snapshot install, the log's entries below the applied index may be uncommitted, so return none.
        if store.applied_index > storage.last_index or storage.term_at(store.applied_index) != store.applied_term:
            return []
        return storage.entries(low, high, min(size, READ_BYTES))
    except Compacted:
        return []


def encode_entries(entries: list[Entry]) -> bytes:
    pieces = []
    for entry in entries:
        pieces.append(ENTRY_HEAD.pack(entry.term, entry.kind, len(entry.data)))
        pieces.append(entry.data)
    return b"".join(pieces)


def read_part(timeline: Timeline, part: Part, keys: Sequence[bytes]) -> Contents:
    """Download and decode the entries of a part. Blocks. Raises BackupError."""
    with timeline.open_part(part, keys) as (header, decoder):
        body = body_of(part, decoder)

    entries: list[Entry] = []
    offset = 0
    while offset + ENTRY_HEAD.size <= len(body):
        term, kind, size = ENTRY_HEAD.unpack_from(body, offset)
        if kind not in KINDS:
            raise BackupError(f"{decoder.name} has an entry of the unknown kind {kind}; use a newer version")
        data_start = offset + ENTRY_HEAD.size
        offset = data_start + size
        index = part.first + len(entries)
        entries.append(Entry(index, term, body[data_start:offset], EntryKind(kind)))

    if offset != len(body) or len(entries) != part.last - part.first + 1:
        raise decoder.corrupt(f"it does not hold the entries {part.first} to {part.last}")
    return Contents(header, entries, decoder.is_encrypted)
