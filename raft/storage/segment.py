"""Segment: one file of the log, and an in-memory index of the entries in it.

The index takes 16 bytes per entry. A truncation changes only the index; the removed entries' records stay in the file.
The loop may read while a save runs in a thread: the save extends the index only after its fsync, and removes only
entries that no reader requests.
"""

from array import array
from pathlib import Path
from typing import Final, final
from zlib import crc32

from raft.errors import Corrupt
from raft.storage.file_system import File
from raft.storage.record import ENTRY, HEAD, HEAD_SIZE
from raft.types import Entry, EntryKind, Index

_GAP_MAX: Final = 4096  # read across gaps of up to this many bytes between entries, to avoid a second read


def corrupt_log(path: Path, offset: int, what: str) -> Corrupt:
    return Corrupt(
        f"{path}: {what} at byte {offset}. The Raft log is corrupt: acknowledged entries cannot be read, so this "
        "member must not rejoin. If the other members have a quorum, remove it from the cluster and add it again with "
        "an empty directory. Otherwise keep this directory, which may hold the only copy of the data"
    )


@final
class Segment:
    __slots__ = ("begin", "end", "file", "filled", "lengths", "offsets", "path", "segment_id", "start", "tag", "terms")

    def __init__(self, segment_id: int, tag: int, path: Path, file: File, start: Index, end: int, filled: int) -> None:
        self.segment_id = segment_id
        self.tag = tag
        self.path = path
        self.file = file
        self.start = start  # the index of the first entry; in an empty segment, of the next entry to come
        self.begin = end  # the offset of the second record; the first is the segment's header (Origin)
        self.end = end  # the offset for the next record
        self.filled = filled  # the end of the zeros after `end`; a reused file has old content beyond it
        self.terms = array("Q")  # item i of each array describes entry start + i
        self.offsets = array("I")
        self.lengths = array("I")

    @property
    def last_index(self) -> Index:
        return self.start + len(self.terms) - 1

    def cut(self, index: Index) -> None:
        """Forget the entries after `index`. Their records stay in the file."""
        keep = max(index + 1 - self.start, 0)
        del self.terms[keep:], self.offsets[keep:], self.lengths[keep:]
        self.start = min(self.start, index + 1)

    def bytes_after(self, index: Index) -> int:
        """Return the size of the records after entry `index`, or of all entry records if index < start."""
        following = index + 1 - self.start
        if following >= len(self.offsets) or not self.offsets:
            return 0
        return self.end - (self.offsets[following] if following > 0 else self.begin)

    def read(self, low: Index, high: Index, bytes_max: int) -> list[Entry]:
        """Return entries from `low` up to `high`: at least one, and as many as fit in `bytes_max` and in one pread."""
        offsets = self.offsets
        lengths = self.lengths
        i = low - self.start
        begin = offsets[i]
        end = begin + HEAD_SIZE + lengths[i]
        size = lengths[i]
        for j in range(i + 1, high - self.start + 1):
            size += lengths[j]
            if size > bytes_max or offsets[j] - end > _GAP_MAX:
                high = self.start + j - 1
                break
            end = offsets[j] + HEAD_SIZE + lengths[j]
        data = self.file.pread(end - begin, begin)
        return [self._decode(data, begin, index) for index in range(low, high + 1)]

    def _decode(self, data: bytes, begin: int, index: Index) -> Entry:
        i = index - self.start
        offset = self.offsets[i]
        start = offset - begin
        stop = start + HEAD_SIZE + self.lengths[i]
        if stop > len(data):
            raise corrupt_log(self.path, offset, f"entry {index} is truncated")
        crc, _, tag, _, length, type_, kind, _, found_index, term = HEAD.unpack_from(data, start)
        if (
            crc32(memoryview(data)[start + 4 : stop]) != crc
            or (tag, length, type_, found_index) != (self.tag, self.lengths[i], ENTRY, index)
            or term != self.terms[i]
        ):
            raise corrupt_log(self.path, offset, f"entry {index} is not what was written")
        return Entry(index, term, data[start + HEAD_SIZE : stop], EntryKind(kind))


def cut_after(segments: list[Segment], index: Index) -> None:
    """Make the segments forget the entries after `index`."""
    for segment in reversed(segments):
        segment.cut(index)
        if segment.start <= index:
            break
