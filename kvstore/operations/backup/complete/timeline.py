"""The files of a shipped log. Everything that uses a bucket blocks, and raises BackupError.

    log/TIMELINE/base/INDEX-REVISION-TIME.db       a complete backup of the state after entry INDEX
    log/TIMELINE/parts/LAST-FIRST-BYTES-TIME.log   the committed entries FIRST to LAST
    log/TIMELINE/alive                             the cluster's newest heartbeat
    log/corrupt-PATH                               marks a file that `kvctl backup verify` has found corrupt

A timeline is one unbroken history of one cluster. Its name is in the replicated state, and a restore removes it. So
clusters never share a folder, not even if they have the same id.

Committed entries are the same on every member, and no backup or part is changed once it is there. So members need no
lock to write to one timeline: parts may overlap, and files of the same name have the same entries. The names alone say
what can be restored. TIME is the cluster time of the file's last entry, in nanoseconds.
"""

import re
import secrets
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from struct import Struct
from typing import Final, NamedTuple, Self, final

from kvstore.operations.backup.complete import codec
from kvstore.operations.backup.complete.archive import Archive
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.drivers import Missing, Transient

FOLDER: Final = "log"  # the destination's subfolder for all timelines
BASES: Final = "base"
PARTS: Final = "parts"
ALIVE: Final = "alive"  # the name of the heartbeat file
IDENTITY: Final = ".kvstore-destination-"  # how the name of the file that identifies a folder begins (identity.py)

# Each file's header states its kind, which the decoder checks.
KIND: Final = "log"  # the kind of a part
_HEARTBEAT_KIND: Final = "alive"

ENTRY_HEAD: Final = Struct(">QBI")  # precedes each entry in a part: term, kind, bytes of data

# Special values of `Heartbeat.time`. A heartbeat may be missing because earlier releases write none.
NO_HEARTBEAT: Final = 0
UNREADABLE_HEARTBEAT: Final = -1

_START_TIME_FORMAT: Final = "%Y-%m-%dT%H-%M-%S.%fZ"
# The start time, the cluster id and a random suffix: "2025-03-01T12-00-00.000000Z-00c0ffee00c0ffee-9f3a".
_TIMELINE: Final = re.compile(
    r"(?P<started>\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{6}Z)-(?P<cluster>[0-9a-f]{16})-[0-9a-f]+", re.ASCII
)
# The groups are the fields of Base and Part, in order: "base/00000000000000000042-17-1740830400000000000.db", and
# "parts/00000000000000000050-43-812-1740830401000000000.log".
_BASE: Final = re.compile(BASES + r"/(\d{20})-(\d+)-(\d+)\.db", re.ASCII)
_PART: Final = re.compile(PARTS + r"/(\d{20})-(\d+)-(\d+)-(\d+)\.log", re.ASCII)


class Base(NamedTuple):
    """A base backup, as its file name describes it."""

    last: int  # the index of its last entry
    revision: int
    time: int
    size: int = 0  # the size of the file

    @property
    def name(self) -> str:
        return f"{BASES}/{self.last:020}-{self.revision}-{self.time}.db"


class Part(NamedTuple):
    """A file with the log entries `first` to `last`, as its name describes it."""

    last: int  # the index of its last entry; this field is first, so that parts sort by it
    first: int  # the index of its first entry
    data_bytes: int  # the size of the entries before compression
    time: int
    size: int = 0  # the size of the file

    @property
    def name(self) -> str:
        return f"{PARTS}/{self.last:020}-{self.first}-{self.data_bytes}-{self.time}.log"


class PartHeader(NamedTuple):
    """The header of a part, which is a file of consecutive log entries.

    An entry's fingerprint is the text TERM/TIME. Two fingerprints for the same index show that two histories have
    diverged, for example because the cluster was cloned. The names of the fields are part of the file format.
    """

    timeline: str
    previous: str  # the fingerprint of the entry before the first one, or "" if the member did not know it
    last: str  # the fingerprint of the last entry
    keys: int | None = None  # approximate number of keys in the cluster; not written by earlier releases
    has_heartbeats: bool = True  # whether the member writes heartbeats too, which earlier releases do not

    def last_term(self) -> int:
        """Return the term of the last entry. Raises ValueError if its fingerprint is invalid."""
        term, _, _ = self.last.partition("/")
        return int(term)


class Heartbeat(NamedTuple):
    """Says that the cluster was running at `time`, and had acknowledged nothing after the log index `entry` by then.

    A heartbeat distinguishes an idle cluster from a cluster that has stopped, or whose log is no longer shipped.
    """

    time: int = NO_HEARTBEAT
    entry: int = 0


class Span(NamedTuple):
    """A period in which any moment can be restored. It runs from the backup `base` to the end of the file `end`."""

    base: Base
    end: Base | Part


def new_name(cluster_id: int, time_ns: int) -> str:
    started = datetime.fromtimestamp(time_ns / 1e9, UTC)
    return f"{started:{_START_TIME_FORMAT}}-{cluster_id:016x}-{secrets.token_hex(2)}"


def is_name(name: str) -> bool:
    return bool(_TIMELINE.fullmatch(name))


def started_at(name: str) -> int:
    """Return the start time in a timeline's name, in nanoseconds, or 0 if `name` is not a timeline name."""
    match = _TIMELINE.fullmatch(name)
    if match is None:
        return 0
    try:
        started = datetime.strptime(match["started"], _START_TIME_FORMAT).replace(tzinfo=UTC)
    except ValueError:
        return 0
    return int(started.timestamp() * 1e9)


def cluster_of(name: str) -> int:
    """Return the cluster id in a timeline's name, or 0 if `name` is not a timeline name."""
    match = _TIMELINE.fullmatch(name)
    return int(match["cluster"], 16) if match else 0


def timeline_names(root: Bucket) -> list[str]:
    """Return the timelines in a destination, the oldest first."""
    return list(filter(is_name, root.subfolders(FOLDER)))


def has_log(root: Bucket) -> bool:
    """Whether a folder holds a shipped log: either in subfolders for its timelines, or directly."""
    return bool(timeline_names(root) or Timeline(root).bases())


def corruption_mark(path: str) -> str:
    """Return the name of the file that marks the destination's file `path` as corrupt."""
    return f"{FOLDER}/corrupt-{path.replace('/', '_')}"


def chain_after(index: int, parts: Iterable[Part]) -> list[Part]:
    """Return the parts that hold the entries after `index`, in order, up to the first gap."""
    chain: list[Part] = []
    # Parts may overlap. Of those that begin at the same entry, take the longest.
    for part in sorted(parts, key=lambda part: (part.first, -part.last)):
        if part.first <= index + 1 <= part.last:
            chain.append(part)
            index = part.last
    return chain


def spans(bases: Sequence[Base], parts: Sequence[Part]) -> list[Span]:
    """Return the periods that these files can restore, oldest first. Log entries are missing between the periods."""
    periods: list[Span] = []
    for base in sorted(bases):
        begins_period = not periods or periods[-1].end.last < base.last
        if begins_period:
            chain = chain_after(base.last, parts)
            periods.append(Span(base, chain[-1] if chain else base))
    return periods


@final
class Timeline:
    """The files of one timeline."""

    def __init__(self, bucket: Bucket, name: str = "") -> None:
        """`name` is the timeline's name, or "" if the folder is not named after a timeline."""
        self.bucket = bucket
        self.name = name

    @classmethod
    def of(cls, root: Bucket, name: str) -> Self:
        """Return the timeline of this name in a destination."""
        return cls(root.sub(f"{FOLDER}/{name}"), name)

    def bases(self) -> list[Base]:
        """Return the base backups, the oldest first."""
        files = self._numbers_of_files(_BASE, BASES)
        return sorted(Base(last, revision, time, size) for last, revision, time, size in files)

    def parts(self, after: int = 0) -> list[Part]:
        """Return the parts that have entries after index `after`, ordered by their last entries."""
        # A name begins with its zero-padded last index, so the listing can skip the earlier parts.
        files = self._numbers_of_files(_PART, PARTS, f"{after + 1:020}")
        return sorted(Part(last, first, data_bytes, time, size) for last, first, data_bytes, time, size in files)

    def _numbers_of_files(self, pattern: re.Pattern[str], folder: str, after: str = "") -> list[list[int]]:
        """Return one list per matching file: the numbers in the file's name, then the file's size."""
        files = []
        for name, size in self.bucket.list(folder, after):
            match = pattern.fullmatch(name)
            if match:
                files.append([*map(int, match.groups()), size])
        return files

    @contextmanager
    def open_base(self, base: Base, encryption_keys: Sequence[bytes] = ()) -> Iterator[Archive]:
        with self.bucket.open(base.name) as file:
            archive = Archive(file, self.bucket.url(base.name), encryption_keys)
            if (archive.header.index, archive.header.revision) != (base.last, base.revision):
                raise archive.decoder.corrupt(f"it holds the state after entry {archive.header.index}")
            yield archive

    @contextmanager
    def open_part(
        self, part: Part, encryption_keys: Sequence[bytes] = ()
    ) -> Iterator[tuple[PartHeader, codec.Decoder]]:
        with self.bucket.open(part.name) as file:
            decoder = codec.Decoder(file, self.bucket.url(part.name), KIND, encryption_keys)
            fields = decoder.header
            if fields.get("name") != part.name:
                raise decoder.corrupt(f"it was written as {fields.get('name')}")
            header = PartHeader(
                timeline=str(fields.get("timeline")),
                previous=str(fields.get("previous")),
                last=str(fields.get("last")),
                keys=fields["keys"] if type(fields.get("keys")) is int else None,
                has_heartbeats=bool(fields.get("has_heartbeats")),
            )
            yield header, decoder

    def heartbeat(self) -> Heartbeat:
        try:
            with self.bucket.open(ALIVE) as file:
                fields = codec.Decoder(file, self.bucket.url(ALIVE), kind=_HEARTBEAT_KIND).header
            return Heartbeat(int(fields["time"]), int(fields["entry"]))
        except Transient:
            raise
        except Missing:
            return Heartbeat()
        except codec.BackupError, LookupError, TypeError, ValueError:
            return Heartbeat(time=UNREADABLE_HEARTBEAT)

    def write_heartbeat(self, heartbeat: Heartbeat) -> None:
        self.bucket.put(ALIVE, b"".join(codec.encode(_HEARTBEAT_KIND, heartbeat._asdict(), pieces=[])))

    def write_part(self, part: Part, header: PartHeader, body: bytes, key: bytes | None) -> Part:
        """Store a part, encrypted with `key` if there is one, and return it with the size of its file."""
        data = b"".join(codec.encode(KIND, {**header._asdict(), "name": part.name}, [body], key))
        self.bucket.put(part.name, data)
        return part._replace(size=len(data))


def body_of(part: Part, decoder: codec.Decoder) -> bytes:
    """Read the log entries of a part.

    A few compressed bytes can expand to gigabytes, so fail if the entries exceed the size given in the file name.
    """
    bytes_left = part.data_bytes + ENTRY_HEAD.size * (part.last - part.first + 1)
    pieces = []
    for piece in decoder.pieces():
        bytes_left -= len(piece)
        if bytes_left < 0:
            raise decoder.corrupt("it holds more than its name says")
        pieces.append(piece)
    return b"".join(pieces)
