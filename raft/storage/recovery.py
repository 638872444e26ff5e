"""Crash recovery: replay the segments of a log directory and truncate a torn write at the end.

Every change to the log is a new record after the last one, so a crash always leaves a prefix of what was written.
Recovery replays that prefix from the oldest segment on. Compacted entries are left out only afterwards, so that an
overwritten entry cannot reappear (scenario S-23).
"""

from pathlib import Path
from typing import final
from zlib import crc32

from raft.errors import UnknownFormat
from raft.storage.directory import LOG_SUFFIX, LogDirectory, file_name
from raft.storage.record import (
    ENTRY,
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
    origin_size,
)
from raft.storage.segment import Segment, corrupt_log, cut_after
from raft.types import NO_NODE, Configuration, Entry, EntryKind, HardState, Index, Term


@final
class Recovery:
    """Recovers a log directory. After `run`, the attributes describe the log as it is on disk."""

    def __init__(self, directory: LogDirectory) -> None:
        self._directory = directory
        self.segments: list[Segment] = []  # oldest first; the caller closes them, even if `run` fails
        self.hard_state = HardState(0, NO_NODE, 0)
        self.compacted: tuple[Index, Term] = (0, 0)  # the log starts after this position
        self.configuration = Configuration(())  # in force at `compacted`
        self.context = b""
        self.changes: list[Entry] = []  # the CONFIGURATION entries, including compacted ones
        self.last_index = 0
        self.chain = 0  # the checksum of the last record
        self.batch = 0  # the offset up to which the last segment is durable

    def run(self) -> None:
        """Replay the segments and repair a torn write. Raises Corrupt, UnknownFormat or OSError."""
        data = b""
        for segment, read in self._open_needed():
            data = self._replay(segment, read)
        if self.segments:
            oldest = self.segments[0]
            if self.compacted[0] < oldest.start - 1:
                raise corrupt_log(oldest.path, 0, f"the segments with the entries before {oldest.start} are missing")
            if self.compacted[0] > self.last_index:
                what = f"the log ends at entry {self.last_index}, but is compacted up to {self.compacted[0]}"
                raise corrupt_log(self.segments[-1].path, self.segments[-1].end, what)
            self._repair(self.segments[-1], data)

    def _open_needed(self) -> list[tuple[Segment, OriginRead]]:
        """Open the segments since the last RESET or gap, and return them oldest first."""
        needed: list[tuple[Segment, OriginRead]] = []
        for name in reversed(self._directory.names(LOG_SUFFIX)):
            if needed and name != file_name(needed[-1][0].segment_id - 1):
                break
            segment, read = self._open_segment(self._directory.path / name)
            needed.append((segment, read))
            if read.origin.is_reset:
                break
        needed.reverse()
        return needed

    def _open_segment(self, path: Path) -> tuple[Segment, OriginRead]:
        file = self._directory.file_system.open(path)
        try:
            start = file.pread(PREFIX.size + HEAD_SIZE, 0)
            format_ = decode_format(start)
            if format_ not in FORMATS:
                raise UnknownFormat(f"{path} has format {format_}; this version knows {FORMATS}")
            read = decode_origin(file.pread(origin_size(start), 0))
        except Malformed as error:
            raise corrupt_log(path, 0, str(error)) from error
        origin = read.origin
        if path.name != file_name(origin.segment_id):
            raise corrupt_log(path, 0, f"this is segment {origin.segment_id}")
        return Segment(origin.segment_id, origin.tag, path, file, origin.base_index + 1, read.end, file.size()), read

    def _replay(self, segment: Segment, read: OriginRead) -> bytes:
        """Replay the records of a segment and return the content of its file."""
        origin = read.origin
        if self.segments and read.previous != self.chain:
            before = self.segments[-1]
            raise corrupt_log(before.path, before.end, f"a bad record (segment {origin.segment_id} follows)")
        if self.segments and origin.base_index != self.last_index:
            raise corrupt_log(segment.path, 0, f"a segment after entry {origin.base_index}, not {self.last_index},")
        self.segments.append(segment)
        self.hard_state = origin.hard_state
        self.compacted = (origin.compacted_index, origin.compacted_term)
        self.configuration = origin.configuration
        self.context = origin.context
        self.last_index = origin.base_index
        self.chain = read.crc
        data = segment.file.pread(segment.filled, 0)
        self._scan(segment, data)
        return data

    def _scan(self, segment: Segment, data: bytes) -> None:
        """Replay records up to the first invalid one, and set `segment.end` and `batch` accordingly."""
        offset = batch = segment.begin
        tag = segment.tag
        chain = self.chain
        view = memoryview(data)
        size = len(data)
        unpack = HEAD.unpack_from
        terms = segment.terms
        offsets = segment.offsets
        lengths = segment.lengths
        while offset + HEAD_SIZE <= size:
            crc, previous, found_tag, found_batch, length, type_, kind, _, index, term = unpack(data, offset)
            stop = offset + HEAD_SIZE + length
            if previous != chain or found_tag != tag or stop > size or crc32(view[offset + 4 : stop]) != crc:
                break
            if type_ != ENTRY:
                self._replay_other(segment.path, offset, type_, index, term, data[offset + HEAD_SIZE : stop])
            elif kind in KINDS:
                if index != self.last_index + 1:
                    raise corrupt_log(segment.path, offset, f"entry {index} behind entry {self.last_index}")
                self.last_index = index
                terms.append(term)
                offsets.append(offset)
                lengths.append(length)
                if kind == EntryKind.CONFIGURATION:
                    self.changes.append(Entry(index, term, data[offset + HEAD_SIZE : stop], EntryKind.CONFIGURATION))
            else:
                raise UnknownFormat(
                    f"{segment.path}: entry of kind {kind} at byte {offset}: written by a later version"
                )
            chain = crc
            batch = found_batch
            offset = stop
        self.chain = chain
        self.batch = batch
        segment.end = offset

    def _replay_other(self, path: Path, offset: int, type_: int, index: Index, term: Term, body: bytes) -> None:
        if type_ == RecordType.STATE and len(body) == VOTE.size:
            self.hard_state = HardState(term, VOTE.unpack(body)[0], index)
        elif type_ == RecordType.TRUNCATE and index < self.last_index:
            cut_after(self.segments, index)
            self.last_index = index
            self.changes = [entry for entry in self.changes if entry.index <= index]
        elif type_ == RecordType.COMPACT and index <= self.last_index:
            self.compacted = (index, term)
            try:
                self.configuration, self.context = decode_configuration(body)
            except Malformed as error:
                raise corrupt_log(path, offset, str(error)) from error
        else:
            raise UnknownFormat(f"{path}: record of type {type_} at byte {offset}: written by a later version")

    def _repair(self, segment: Segment, data: bytes) -> None:
        """Truncate a torn write and make everything before it durable. Raises Corrupt if it is not a torn write."""
        later = find_later_batch(data, segment.end, segment.tag)
        if later is not None:
            raise corrupt_log(segment.path, segment.end, f"a bad record (byte {later} was written by a later fsync)")
        segment.file.truncate(segment.end)
        segment.filled = segment.end
        # Write the last batch again before syncing. After a failed fsync Linux marks the pages as clean although the
        # disk never got them, so another fsync alone would succeed without writing them.
        segment.file.pwritev([memoryview(data)[self.batch : segment.end]], self.batch)
        segment.file.fdatasync()
        self._directory.sync()
        self.batch = segment.end
