"""Read a log directory for inspection, without repairing, locking or writing anything.

Recovery (recovery.py) reads the same records, but truncates a torn tail and refuses corruption, as a member must. Here
both are reported in `problems`, so that an operator can see how much of a broken log is valid. The data of an entry is
read only on request.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from zlib import crc32

from raft.storage.directory import file_name
from raft.storage.record import (
    FORMATS,
    HEAD,
    HEAD_SIZE,
    KINDS,
    PREFIX,
    VOTE,
    Malformed,
    OriginRead,
    RecordType,
    decode_configuration,
    decode_format,
    decode_origin,
    find_later_batch,
)
from raft.types import Configuration, Entry, EntryKind, HardState, Index, Term


@dataclass(frozen=True, slots=True)
class Record:
    """A record and its location. The first record of a segment is its origin: SEGMENT or RESET."""

    path: Path
    offset: int
    type: RecordType
    index: Index
    term: Term
    kind: EntryKind  # only meaningful in an ENTRY record
    body: bytes


@dataclass(slots=True)
class LogImage:
    """The result of `read_log`. The fields hold what a member would find at its start."""

    path: Path
    segments: list[Path] = field(default_factory=list)  # in use, oldest first
    problems: list[str] = field(default_factory=list)
    hard_state: HardState = field(default_factory=lambda: HardState(0, 0, 0))
    compacted_index: Index = 0
    compacted_term: Term = 0
    configuration: Configuration = field(default_factory=lambda: Configuration(()))  # in force at compacted_index
    context: bytes = b""
    last_index: Index = 0
    last_term: Term = 0
    # Each entry's file, offset, length, term and kind, in ascending order of index
    _places: dict[Index, tuple[Path, int, int, Term, int]] = field(default_factory=dict)

    @property
    def first_index(self) -> Index:
        return self.compacted_index + 1

    def entries(self, low: Index, high: Index) -> Iterator[Entry]:
        """The entries of the log from `low` to `high`, as far as they exist. Raises OSError."""
        low = max(low, self.first_index)
        high = min(high, self.last_index)
        for index in [index for index in self._places if low <= index <= high]:
            path, offset, length, term, kind = self._places[index]
            with path.open("rb") as file:
                file.seek(offset)
                yield Entry(index, term, file.read(length), EntryKind(kind))

    def records(self) -> Iterator[Record]:
        """Every good record in the order of writing, including entries that were overwritten later."""
        for path in self.segments:
            data = path.read_bytes()
            read = decode_origin(data)
            yield _origin_record(path, data, read)
            with suppress(Malformed):  # `problems` already reports the malformed record
                yield from _records(path, data, read)

    def _take(self, record: Record) -> None:
        """Apply a record, as recovery does."""
        if record.type is RecordType.ENTRY:
            place = (record.path, record.offset + HEAD_SIZE, len(record.body), record.term, int(record.kind))
            self._places[record.index] = place
            self.last_index = record.index
            self.last_term = record.term
        elif record.type is RecordType.STATE:
            self.hard_state = HardState(record.term, VOTE.unpack(record.body)[0], record.index)
        elif record.type is RecordType.TRUNCATE:
            self._cut(record.index, record.term)
        elif record.type is RecordType.COMPACT:
            self.compacted_index = record.index
            self.compacted_term = record.term
            self.configuration, self.context = decode_configuration(record.body)

    def _begin(self, read: OriginRead) -> None:
        origin = read.origin
        self.hard_state = origin.hard_state
        self.compacted_index = origin.compacted_index
        self.compacted_term = origin.compacted_term
        self.configuration = origin.configuration
        self.context = origin.context
        self._cut(origin.base_index, origin.base_term)

    def _cut(self, index: Index, term: Term) -> None:
        while self._places and next(reversed(self._places)) > index:
            self._places.popitem()
        self.last_index = index
        self.last_term = term


def read_log(path: Path) -> LogImage:
    """Read a log directory. Raises OSError; everything that is wrong in the files is in `problems`."""
    image = LogImage(path)
    try:
        files = sorted(file for file in path.iterdir() if file.suffix == ".log")  # `glob` would hide a disk error
    except FileNotFoundError:
        files = []
    origins = _origins(image, files)
    chain: int | None = None
    for file, read in origins:
        if chain is not None and (read.previous, read.origin.base_index) != (chain, image.last_index):
            image.problems.append(f"{file.name}: does not continue the segment before it")
        data = file.read_bytes()
        image.segments.append(file)
        image._begin(read)
        chain = read.crc
        end = read.end
        try:
            for record in _records(file, data, read):
                image._take(record)
                end = record.offset + HEAD_SIZE + len(record.body)
                chain = int(HEAD.unpack_from(data, record.offset)[0])
        except Malformed as error:
            image.problems.append(f"{file.name}: corrupt at byte {end}, or written by a later version: {error}")
        else:
            _look_behind(image, file, data, end, read, is_last=file == origins[-1][0])
    if image.compacted_index > image.last_index:
        image.problems.append(f"it ends at entry {image.last_index}, but is compacted up to {image.compacted_index}")
    elif image.first_index <= image.last_index and image.first_index not in image._places:
        image.problems.append(f"entries from {image.first_index} on are missing")
    return image


def _origins(image: LogImage, files: list[Path]) -> list[tuple[Path, OriginRead]]:
    """Return the first record of each segment in use. Segments before a RESET or a gap in the IDs are not in use."""
    found: list[tuple[Path, OriginRead]] = []
    for file in reversed(files):
        try:
            with file.open("rb") as opened:
                data = opened.read(PREFIX.size + HEAD_SIZE + 1024 * 1024)
            number = decode_format(data)
            if number not in FORMATS:
                image.problems.append(f"{file.name}: format {number}; this version knows {FORMATS}")
                break
            read = decode_origin(data)
        except Malformed as error:
            image.problems.append(f"{file.name}: {error}")
            break
        if file.name != file_name(read.origin.segment_id):
            image.problems.append(f"{file.name}: this is segment {read.origin.segment_id}")
        if found and read.origin.segment_id != found[-1][1].origin.segment_id - 1:
            image.problems.append(f"{file.name}: left over from before a gap")
            break
        found.append((file, read))
        if read.origin.is_reset:
            break
    found.reverse()
    return found


def _origin_record(path: Path, data: bytes, read: OriginRead) -> Record:
    origin = read.origin
    type_ = RecordType.RESET if origin.is_reset else RecordType.SEGMENT
    body = data[PREFIX.size + HEAD_SIZE : read.end]
    return Record(path, PREFIX.size, type_, origin.base_index, origin.base_term, EntryKind.NOOP, body)


def _records(path: Path, data: bytes, read: OriginRead) -> Iterator[Record]:
    """Yield records up to the first invalid one. Raises Malformed if recovery would reject an intact record."""
    offset = read.end
    chain = read.crc
    tag = read.origin.tag
    last = read.origin.base_index
    while offset + HEAD_SIZE <= len(data):
        crc, previous, found_tag, _, length, type_, kind, _, index, term = HEAD.unpack_from(data, offset)
        stop = offset + HEAD_SIZE + length
        whole = previous == chain and found_tag == tag and stop <= len(data)
        if not whole or crc32(memoryview(data)[offset + 4 : stop]) != crc:
            return
        body = data[offset + HEAD_SIZE : stop]
        kind = kind if type_ == RecordType.ENTRY else EntryKind.NOOP
        is_next_entry = type_ == RecordType.ENTRY and kind in KINDS and index == last + 1
        if is_next_entry or (type_ == RecordType.TRUNCATE and index < last):
            last = index
        elif type_ == RecordType.COMPACT and index <= last:
            decode_configuration(body)
        elif type_ != RecordType.STATE or length != VOTE.size:
            raise Malformed(f"a record of type {type_}, kind {kind} and index {index} after entry {last}")
        yield Record(path, offset, RecordType(type_), index, term, EntryKind(kind), body)
        chain = crc
        offset = stop


def _look_behind(image: LogImage, file: Path, data: bytes, end: int, read: OriginRead, *, is_last: bool) -> None:
    """Classify what follows the last valid record: zeros, the rest of a torn write, or corruption.

    In a reused file, the zeros are followed by records of an earlier segment, which have a different tag.
    """
    if not any(data[end : end + HEAD_SIZE]) and data.find(read.origin.tag.to_bytes(8, "little"), end) < 0:
        return
    later = find_later_batch(data, end, read.origin.tag)
    if later is not None or not is_last:
        image.problems.append(f"{file.name}: corrupt at byte {end}: records of later writes follow")
    else:
        image.problems.append(f"{file.name}: torn at byte {end}: a write that was never acknowledged")
