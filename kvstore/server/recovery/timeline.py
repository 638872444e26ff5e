"""The files of a shipped log. Everything here blocks, and raises BackupError.

    log/TIMELINE/base/INDEX-REVISION-TIME.db       a complete backup of the state after entry INDEX
    log/TIMELINE/parts/LAST-FIRST-BYTES-TIME.log   the committed entries FIRST to LAST

A timeline is one unbroken history of one cluster. Its name is in the replicated state, and a restore removes it. So
clusters never share a folder, not even if they have the same id.

Committed entries are the same on every member, and no file is changed once it is there. So members need no lock to
write to one timeline: parts may overlap, and files of the same name have the same entries. The names alone say what
can be restored. TIME is the cluster time of the file's last entry, in nanoseconds.
"""

import re
import secrets
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple, Self, final
from urllib.parse import unquote, urlsplit

from kvstore.backup import archive, codec
from kvstore.backup.bucket import TIMEOUT, Bucket, BucketError
from kvstore.server.recovery.replay import entry_time
from raft.storage.record import KINDS
from raft.types import Entry, EntryKind

FOLDER: Final = "log"
BASES: Final = "base"
PARTS: Final = "parts"
KIND: Final = "log"

_STARTED: Final = "%Y-%m-%dT%H-%M-%S.%fZ"
_TIMELINE: Final = re.compile(r"(\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{6}Z)-[0-9a-f]{16}-[0-9a-f]+", re.ASCII)
_BASE: Final = re.compile(BASES + r"/(\d{20})-(\d+)-(\d+)\.db", re.ASCII)
_PART: Final = re.compile(PARTS + r"/(\d{20})-(\d+)-(\d+)-(\d+)\.log", re.ASCII)
_ENTRY_HEAD: Final = Struct(">QBI")  # term, kind, bytes of data


class Base(NamedTuple):
    last: int  # the index of its last entry
    revision: int
    time: int
    size: int = 0  # of the file

    @property
    def name(self) -> str:
        return f"{BASES}/{self.last:020}-{self.revision}-{self.time}.db"


class Part(NamedTuple):
    last: int
    first: int
    data_bytes: int  # of its entries before compression
    time: int
    size: int = 0  # of the file

    @property
    def name(self) -> str:
        return f"{PARTS}/{self.last:020}-{self.first}-{self.data_bytes}-{self.time}.log"


class Contents(NamedTuple):
    timeline: str
    previous: str  # the fingerprint of the entry before the first one, or "" if the member did not know it
    entries: list[Entry]
    is_encrypted: bool


def fingerprint(entry: Entry) -> str:
    """Tell apart entries of the same index in histories that have diverged, as those of a copied machine do."""
    return f"{entry.term}/{entry_time(entry)}"


def new_name(cluster_id: int, time_ns: int) -> str:
    return f"{datetime.fromtimestamp(time_ns / 1e9, UTC):{_STARTED}}-{cluster_id:016x}-{secrets.token_hex(2)}"


def started_at(name: str) -> int:
    """Return when the timeline of this name began, in nanoseconds."""
    return int(datetime.strptime(name.partition("Z")[0] + "Z+0000", _STARTED + "%z").timestamp() * 1e9)


def bucket_at(location: str | Path) -> Bucket:
    """Treat a file:// URL as a folder, whose subfolders are created and whose files are synced to disk."""
    is_file_url = isinstance(location, str) and location.startswith("file://")
    return Bucket(Path(unquote(urlsplit(str(location)).path)) if is_file_url else location)


def timeline_names(root: Bucket) -> list[str]:
    """Return the timelines in a backup folder, the oldest first."""
    return [name for name in root.subfolders(FOLDER) if _TIMELINE.fullmatch(name)]


def chain_after(index: int, parts: Iterable[Part]) -> list[Part]:
    """Select the parts that continue after entry `index`, up to the first missing entry."""
    chain: list[Part] = []
    for part in sorted(parts, key=lambda part: (part.first, -part.last)):
        if part.first <= index + 1 <= part.last:
            chain.append(part)
            index = part.last
    return chain


def last_restorable(base: Base, parts: Iterable[Part]) -> int:
    """Return the last entry that a base backup and an unbroken chain of parts reach."""
    chain = chain_after(base.last, parts)
    return chain[-1].last if chain else base.last


def _up_to(size: int, decoder: codec.Decoder) -> Iterator[bytes]:
    for piece in decoder.pieces():
        size -= len(piece)
        if size < 0:
            raise decoder.corrupt("it holds more than its name says")
        yield piece


@final
class Timeline:
    """The files of one timeline."""

    def __init__(self, bucket: Bucket) -> None:
        self.bucket = bucket

    @classmethod
    def of(cls, root: Bucket, name: str, timeout: timedelta = TIMEOUT) -> Self:
        """Return the timeline of this name in a backup folder. `timeout` applies to each request."""
        return cls(Bucket(root.url(f"{FOLDER}/{name}"), timeout))

    def bases(self) -> list[Base]:
        """Return the base backups, the oldest first."""
        return sorted(Base(*numbers) for numbers in self._list(_BASE, BASES))

    def parts(self, after: int = 0) -> list[Part]:
        """Return the parts that have entries after the given one, ordered by their last entries."""
        return sorted(Part(*numbers) for numbers in self._list(_PART, PARTS, f"{after + 1:020}"))

    def _list(self, pattern: re.Pattern[str], folder: str, after: str = "") -> list[list[int]]:
        """Return the numbers in each matching file's name, followed by its size."""
        files = [(pattern.fullmatch(name), size) for name, size in self.bucket.list(folder, after)]
        return [[*map(int, found.groups()), size] for found, size in files if found]

    def last_index(self, known: int) -> int:
        """Return the last entry in any file. `known` is an earlier result or 0, and saves listing older parts."""
        if not known or not (parts := self.parts(known)):
            known = max([known, *(base.last for base in self.bases())])
            parts = self.parts(known)
        return parts[-1].last if parts else known

    def write(self, part: Part, contents: Contents, key: bytes | None) -> None:
        entries = contents.entries
        header = {
            "timeline": contents.timeline,
            "name": part.name,
            "previous": contents.previous,
            "last": fingerprint(entries[-1]),
        }
        pieces = [piece for one in entries for piece in (_ENTRY_HEAD.pack(one.term, one.kind, len(one.data)), one.data)]
        self.bucket.put(part.name, b"".join(codec.encode(KIND, header, [b"".join(pieces)], key)))

    def check(self, part: Part) -> str:
        """Verify the checksums of a part, which needs no key. Returns the fingerprint of its last entry."""
        with self.bucket.open(part.name) as file:
            decoder = codec.Decoder(file, self.bucket.url(part.name), KIND)
            for _ in decoder.blocks():
                pass
        return str(decoder.header.get("last"))

    def fits_key(self, file: Base | Part, key: bytes | None) -> bool:
        """Whether a file's beginning is intact, and was written with this key or, for None, without one."""
        try:
            with self.bucket.open(file.name) as opened:
                kind = KIND if isinstance(file, Part) else archive.KIND
                decoder = codec.Decoder(opened, self.bucket.url(file.name), kind, key)
                next(decoder.pieces(), None)
        except BucketError:
            raise
        except codec.BackupError:
            return False
        return decoder.is_encrypted == (key is not None)

    def read(self, part: Part, key: bytes | None) -> Contents:
        with self.bucket.open(part.name) as file:
            decoder = codec.Decoder(file, self.bucket.url(part.name), KIND, key)
            header = decoder.header
            if header.get("name") != part.name:
                raise decoder.corrupt(f"it was written as {header.get('name')}")
            # A few compressed bytes can stand for gigabytes, so no more is read than the name announces.
            size = part.data_bytes + _ENTRY_HEAD.size * (part.last - part.first + 1)
            body = b"".join(_up_to(size, decoder))
        entries: list[Entry] = []
        at = 0
        while at + _ENTRY_HEAD.size <= len(body):
            term, kind, size = _ENTRY_HEAD.unpack_from(body, at)
            if kind not in KINDS:
                raise codec.BackupError(f"{decoder.name} has an entry of the unknown kind {kind}; use a newer version")
            at += _ENTRY_HEAD.size + size
            entries.append(Entry(part.first + len(entries), term, body[at - size : at], EntryKind(kind)))
        if at != len(body) or len(entries) != part.last - part.first + 1:
            raise decoder.corrupt(f"it does not hold the entries {part.first} to {part.last}")
        return Contents(str(header.get("timeline")), str(header.get("previous")), entries, decoder.is_encrypted)
