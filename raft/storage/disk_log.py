"""The on-disk log. DESIGN.md in this directory describes the whole design.

    0000000000000007.log      0000000000000008.log                      (in a directory of their own, with LOCK)
    |origin|records ........| |origin|records ....|zeros|
                                                  ^ end: the next save goes here

A save is one pwritev into the zeros and one fdatasync. Every change, even a truncation, is a new record after the last
one. Nothing is changed in place, so a crash always leaves a prefix of what was written. recovery.py replays that prefix
at startup, and directory.py manages the files.

A save writes its records in this order: TRUNCATE, STATE, entries. If the commit index came before the truncation, a
crash between the two would commit the entries that were about to be removed. If the entries came before the term, a
log could be newer than its node's term.
"""

import threading
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path
from typing import Final

from raft.errors import Compacted, Corrupt, StorageError
from raft.failpoints import fail
from raft.storage.base import Loaded, state_after_reset
from raft.storage.cache import EntryCache
from raft.storage.directory import SEGMENT_BYTES, LogDirectory, file_name
from raft.storage.file_system import Buffer, FileSystem, OsFileSystem
from raft.storage.record import (
    ENTRY,
    HEAD_SIZE,
    VOTE,
    Origin,
    RecordType,
    encode_head,
    encode_origin,
)
from raft.storage.recovery import Recovery
from raft.storage.segment import Segment, cut_after
from raft.types import NO_NODE, Configuration, Copyable, Entry, HardState, Index, Term

CACHE_BYTES: Final = 16 * 1024 * 1024

# A save that reaches the end of the file appends this many zeros in the same write. Later saves overwrite the zeros, so
# only about one small fsync in a thousand has to store a new file size. That is cheaper than a thread that prefills the
# next segment and competes for the disk (bench/wal_sync.py measures both).
_FILL: Final = memoryview(bytes(256 * 1024))
# A save of at least this size appends only a few zeros, since prefilling for large saves costs more than it saves.
_LARGE_BYTES: Final = 64 * 1024
_PAGE: Final = 4096  # the zeros end on a page boundary, so that the kernel need not read the page before writing it


class DiskLog(Copyable):
    """The implementation of SegmentedStorage.

    It does not inherit from LogStorage, because a compiled class with an uncompiled base accepts weak references but
    never clears them.
    """

    def __init__(
        self,
        path: Path,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        cache_bytes: int = CACHE_BYTES,
        file_system: FileSystem | None = None,
    ) -> None:
        assert 0 < segment_bytes <= 2**31, f"segment_bytes {segment_bytes}: offsets have 32 bits"
        self.written_bytes = 0
        self._path = path
        self._segment_bytes = segment_bytes  # a save that is larger than this gets a segment of its own
        self._directory = LogDirectory(path, file_system if file_system is not None else OsFileSystem(), segment_bytes)
        self._writing = threading.Lock()
        self._broken: StorageError | None = None
        self._segments: list[Segment] = []  # oldest first; empty until the first reset
        self._hard_state = HardState(0, NO_NODE, 0)
        self._compacted: tuple[Index, Term] = (0, 0)  # the log starts after this index and term
        self._configuration = Configuration(())  # in force at _compacted
        self._context = b""
        self._last_index = 0
        self._chain = 0  # the CRC of the last record
        self._batch = 0  # the last segment is durable up to this offset; the next fsync batch begins here
        self._sealed_below = 0  # segments with a lower ID are sealed: they are deleted, not reused
        self._cache = EntryCache(cache_bytes)

    # Reading

    @property
    def first_index(self) -> Index:
        return self._compacted[0] + 1

    @property
    def last_index(self) -> Index:
        return self._last_index

    def term_at(self, index: Index) -> Term:
        compacted_index, compacted_term = self._compacted
        if index == compacted_index:
            return compacted_term
        if index < compacted_index:
            raise Compacted(f"term at {index}: the log starts at {compacted_index + 1}")
        assert index <= self._last_index, f"term at {index}: the log ends at {self._last_index}"
        segment = self._segment_of(index)
        return segment.terms[index - segment.start]

    def entries(self, low: Index, high: Index, bytes_max: float) -> list[Entry]:
        self._check()
        if low < self.first_index:
            raise Compacted(f"entries from {low}: the log starts at {self.first_index}")
        assert high <= self._last_index, f"entries to {high}: the log ends at {self._last_index}"
        found: list[Entry] = []
        size = 0
        index = low
        while index <= high:
            room = int(min(bytes_max, 1e18)) - size
            run = self._cache.run(index, high, room) or self._read(index, high, room)
            for entry in run:
                size += len(entry.data)
                if found and size > bytes_max:
                    return found
                found.append(entry)
            index += len(run)
        return found

    def _read(self, low: Index, high: Index, bytes_max: int) -> list[Entry]:
        segment = self._segment_of(low)
        try:
            return segment.read(low, min(high, segment.last_index), bytes_max)
        except OSError as error:
            raise self._fail(f"read of {segment.path}", error) from error
        except Corrupt as error:
            if low < self.first_index:  # the segment's file was compacted and reused during the read
                raise Compacted(f"entry {low} has just been compacted") from None
            self._broken = error
            raise

    def _segment_of(self, index: Index) -> Segment:
        for segment in reversed(self._segments):
            if segment.start <= index:
                return segment
        raise Compacted(f"entry {index} has just been compacted")

    def bytes_stored(self) -> int:
        return sum([segment.filled for segment in self._segments])

    def bytes_after(self, index: Index) -> int:
        return sum([segment.bytes_after(index) for segment in self._segments])

    # Writing

    def save(self, hard_state: HardState | None, entries: Iterable[Entry], must_sync: object) -> None:
        with self._writing:
            self._check()
            assert self._segments, "reset() starts a log"
            try:
                self._save(hard_state, list(entries), bool(must_sync))
            except OSError as error:
                raise self._fail("save", error) from error

    def _save(self, hard_state: HardState | None, entries: list[Entry], must_sync: bool) -> None:
        self._make_room(3 * HEAD_SIZE + sum([HEAD_SIZE + len(entry.data) for entry in entries]))
        segment = self._segments[-1]
        buffers: list[Buffer] = []
        if entries:
            kept = entries[0].index - 1
            assert self._compacted[0] <= kept <= self._last_index, f"{entries[0]} after {self._last_index}"
            if kept < self._last_index:
                self._append(buffers, RecordType.TRUNCATE, kept, self.term_at(kept))
        if hard_state is not None:
            self._append(buffers, RecordType.STATE, hard_state.commit, hard_state.term, VOTE.pack(hard_state.vote))
        offset = segment.end + sum(map(len, buffers))
        offsets = self._append_entries(buffers, entries, offset)
        self._write(buffers, must_sync)
        if hard_state is not None:
            self._hard_state = hard_state
        if entries:
            self._publish(segment, entries, offsets)

    def _append(self, buffers: list[Buffer], type_: RecordType, index: Index, term: Term, body: bytes = b"") -> None:
        self._chain, head = encode_head(self._chain, self._segments[-1].tag, self._batch, type_, index, term, body)
        buffers.append(head)
        buffers.append(body)

    def _append_entries(self, buffers: list[Buffer], entries: list[Entry], offset: int) -> list[int]:
        """Add headers and data to `buffers` without copying the data, and return the offsets of the records."""
        chain = self._chain
        tag = self._segments[-1].tag
        batch = self._batch
        index = entries[0].index if entries else 0
        offsets: list[int] = []
        for entry in entries:
            data = entry.data
            assert entry.index == index, f"gap in a save: {entry}, not {index}"
            chain, head = encode_head(chain, tag, batch, ENTRY, index, entry.term, data, entry.kind)
            buffers.append(head)
            buffers.append(data)
            offsets.append(offset)
            offset += HEAD_SIZE + len(data)
            index += 1
        self._chain = chain
        return offsets

    def _write(self, buffers: list[Buffer], must_sync: bool) -> None:
        segment = self._segments[-1]
        end = segment.end + sum(map(len, buffers))
        if buffers and end + HEAD_SIZE > segment.filled:
            zeros = self._zeros(segment.end, end)
            buffers.append(zeros)
            segment.filled = end + len(zeros)
        fail("walBeforeWrite")
        if buffers:
            segment.file.pwritev(buffers, segment.end)
            self.written_bytes += end - segment.end
            segment.end = end
        if must_sync and self._batch < end:
            fail("walBeforeSync")
            segment.file.fdatasync()
            self._batch = end
            fail("walAfterSync")

    def _zeros(self, begin: int, end: int) -> memoryview:
        """Return the zeros to write after the range from `begin` to `end`."""
        size = (2 * _PAGE if end - begin >= _LARGE_BYTES else len(_FILL)) - end % _PAGE
        return _FILL[: min(size, max(self._segment_bytes - end, HEAD_SIZE))]

    def _publish(self, segment: Segment, entries: list[Entry], offsets: list[int]) -> None:
        first = entries[0].index
        if first <= self._last_index:
            cut_after(self._segments, first - 1)
            self._cache.cut(first - 1)
        for entry in entries:
            segment.terms.append(entry.term)
            segment.lengths.append(len(entry.data))
        segment.offsets.extend(offsets)
        self._cache.add(entries)
        self._last_index = entries[-1].index

    def _make_room(self, size: int) -> None:
        """Start a new segment when the last one has no room for `size` bytes, unless it is still empty."""
        segment = self._segments[-1]
        if segment.end + size > self._segment_bytes and segment.end != segment.begin:
            self._add_segment()

    def _add_segment(self) -> None:
        segment = self._segments[-1]
        if self._batch < segment.end:
            # Sync this segment first, so that the existence of the next one proves that this one is durable.
            segment.file.fdatasync()
        # A full segment is rarely read. Free its cached pages, so that the next segment need not evict other data.
        segment.file.drop_cache()
        base = (self._last_index, self.term_at(self._last_index))
        # Replace the list instead of appending: compiled code in another thread may rely on the old list's length.
        self._segments = [*self._segments, self._start_segment(is_reset=False, base=base)]

    def _start_segment(self, *, is_reset: bool, base: tuple[Index, Term]) -> Segment:
        """Create a segment. The file gets its final name only after its first record is durable, so an invalid first
        record always means corruption.
        """
        segment_id = self._segments[-1].segment_id + 1 if self._segments else 1
        tag = self._directory.file_system.random_tag()
        origin = Origin(
            segment_id=segment_id,
            tag=tag,
            is_reset=is_reset,
            base_index=base[0],
            base_term=base[1],
            hard_state=self._hard_state,
            compacted_index=self._compacted[0],
            compacted_term=self._compacted[1],
            configuration=self._configuration,
            context=self._context,
        )
        chain, data = encode_origin(origin, self._chain)
        path = self._path / file_name(segment_id)
        temporary, file = self._directory.open_temporary(path)
        zeros = self._zeros(0, len(data))
        file.pwritev([data, zeros], 0)
        file.fdatasync()
        fail("walBeforeSegment")
        self._directory.file_system.rename(temporary, path)
        self._directory.sync()
        fail("walAfterSegment")
        self._chain = chain
        self._batch = len(data)
        return Segment(segment_id, tag, path, file, base[0] + 1, len(data), len(data) + len(zeros))

    def reset(self, index: Index, term: Term, configuration: Configuration, context: bytes = b"") -> None:
        with self._writing:
            self._check()
            self._hard_state = state_after_reset(self._hard_state, index, term)
            self._compacted = (index, term)
            self._configuration = configuration
            self._context = context
            try:
                segment = self._start_segment(is_reset=True, base=(index, term))
                fail("walAfterReset")
                old = self._segments
                self._segments = [segment]
                self._cache.cut(0)
                self._last_index = index
                self._directory.remove([segment.path for segment in old])
            except OSError as error:
                raise self._fail("reset", error) from error

    def compact(self, index: Index, configuration: Configuration, context: bytes = b"") -> None:
        """Release the segments that hold no entry after `index`, if there are any."""
        try:
            with self._writing:
                self._check()
                # A segment can go if the next one begins at `index` + 1 or earlier. The last one always stays.
                pairs = pairwise(self._segments)
                old = [segment.path for segment, following in pairs if following.start <= index + 1]
                is_sealed = self.sealed_index is not None
                # Skip if `index` is not past the previous compaction. An equal index is allowed while sealed segments
                # remain.
                if not old or index < (self._compacted[0] if is_sealed else self.first_index):
                    return
                assert index <= self._last_index, f"compact to {index}: the log ends at {self._last_index}"
                buffers: list[Buffer] = []
                term = self.term_at(index)
                self._append(buffers, RecordType.COMPACT, index, term, configuration.pack() + context)
                self._write(buffers, must_sync=True)
                self._configuration = configuration
                self._context = context
                self._compacted = (index, term)
                self._segments = self._segments[len(old) :]
                self._cache.compact(index)
            fail("walBeforeRemove")
            # Removing files may be slow, so it happens outside the lock, where it does not delay a save.
            if is_sealed:
                self._directory.remove(old)
            else:
                self._directory.retire(old)
        except OSError as error:
            raise self._fail("compact", error) from error

    def seal(self) -> None:
        """Continue the log in a newly created file, because a reused file would still hold old entries at its end.

        Do not call this during a `compact`.
        """
        with self._writing:
            self._check()
            try:
                self._directory.remove_spares()
                self._add_segment()
            except OSError as error:
                raise self._fail("seal", error) from error
            self._sealed_below = self._segments[-1].segment_id

    @property
    def sealed_index(self) -> Index | None:
        segments = self._segments
        if not segments or segments[0].segment_id >= self._sealed_below:
            return None
        return min([segment.start for segment in segments if segment.segment_id >= self._sealed_below]) - 1

    def close(self) -> None:
        if self._broken is None:
            self._broken = StorageError(f"{self._path} is closed")
        for segment in self._segments:
            segment.file.close()
        self._directory.unlock()

    def _check(self) -> None:
        if self._broken is not None:
            raise type(self._broken)(*self._broken.args)

    def _fail(self, what: str, error: OSError) -> StorageError:
        """Mark the storage as failed. After a failed write or fsync, only recovery can tell what the disk holds."""
        self._broken = StorageError(f"{self._path}: {what} failed: {error}")
        return self._broken

    # Startup

    def load(self) -> Loaded:
        recovery = Recovery(self._directory)
        try:
            self._load(recovery)
        except OSError as error:
            self.close()
            raise self._fail("load", error) from error
        except StorageError as error:
            self._broken = error
            self.close()
            raise
        changes = [entry for entry in recovery.changes if entry.index >= self.first_index]
        return Loaded(self._hard_state, self._configuration, changes, self._context)

    def _load(self, recovery: Recovery) -> None:
        self._directory.lock()
        self._segments = recovery.segments  # set before the recovery, so that close() finds the segments if it fails
        recovery.run()
        self._hard_state = recovery.hard_state
        self._compacted = recovery.compacted
        self._configuration = recovery.configuration
        self._context = recovery.context
        self._last_index = recovery.last_index
        self._chain = recovery.chain
        self._batch = recovery.batch
        self._clamp_commit()
        self._directory.remove_unused([segment.path for segment in self._segments])

    def _clamp_commit(self) -> None:
        """Lower the commit index if it is beyond the log, which happens if a crash loses the last entries (S-49).

        The lower index must be saved. Otherwise the next start would treat new entries up to the old index as
        committed.
        """
        state = self._hard_state
        if state.commit > self._last_index:
            self._save(HardState(state.term, state.vote, self._last_index), [], must_sync=True)
