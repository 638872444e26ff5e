"""Snapshots: the state of a state machine at one index, sent to a member that needs compacted entries.

    leader                                                      follower
    StateMachine.take_snapshot() -> SnapshotReader
      | header: position, configuration, files with checksums ->  StateMachine.incoming() -> SnapshotWriter
      |        <- how much of each file is there already          begin
      | pieces of the files, in order ------------------------->  write, write, ... finish (verified, durable)
      |                                                           StateMachine.install_snapshot
      |        <- done                                            the log is reset to start after it

A snapshot is a list of files, such as a database checkpoint or a single file of bytes. The files use a separate
connection, so that heartbeats do not queue behind them, and are read and written in threads.

An interrupted transfer can resume: the receiver keeps what it has, the leader keeps the snapshot open for a while, and
`begin` returns the offsets to resume from. When another snapshot begins, the incomplete one is discarded.
"""

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, final

from raft.errors import RaftError
from raft.storage.base import Loaded, LogStorage, state_after_reset
from raft.types import Index, NodeId, SnapshotMeta, Term

PIECE_BYTES: Final = 64 * 1024  # the unit of reading, sending and writing; a piece takes 0.5 ms of the event loop


class SnapshotFailed(RaftError):
    """A transfer has failed: the receiver refused it, the connection was lost, or a checksum was wrong."""


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """One file of a snapshot."""

    name: str  # letters, digits, "-", "_" and "."; no leading dot, so it is never a path
    size: int  # bytes
    sha256: str  # the hash of the file's content, in hex


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """The first message of a transfer."""

    meta: SnapshotMeta
    sender: NodeId
    term: Term  # the term in which the sender is the leader
    files: list[SnapshotFile]

    @property
    def size(self) -> int:
        return sum([file.size for file in self.files])


def pieces(files: list[SnapshotFile], offsets: list[int], size: int) -> Iterator[tuple[int, int, int]]:
    """Yield the remaining pieces as (index of the file, offset, length), each at most `size` bytes long."""
    for position, (file, start) in enumerate(zip(files, offsets, strict=True)):
        for offset in range(start, file.size, size):
            yield position, offset, min(size, file.size - offset)


class SnapshotReader(ABC):
    """A snapshot that is open for sending. It does not change until it is closed, whatever is applied meanwhile."""

    index: Index
    term: Term
    files: list[SnapshotFile]

    @abstractmethod
    def read(self, name: str, offset: int, size: int) -> bytes:
        """Return exactly this range, which lies within the file. Called in a thread; may block or raise OSError."""

    @abstractmethod
    def close(self) -> None:
        """Release the snapshot. Called once, after the last `read`."""


class SnapshotWriter(ABC):
    """Stores an incoming snapshot. Its methods are called sequentially in a thread, and may block.

    The caller has checked that names are not paths, that sizes and offsets are consistent, and that each file arrives
    without gaps. It has not checked the free disk space. All methods may raise OSError and SnapshotFailed.
    """

    @abstractmethod
    def begin(self, meta: SnapshotMeta, files: list[SnapshotFile]) -> dict[str, int]:
        """Return how many bytes of each file an earlier attempt has stored, and remove any other snapshot."""

    @abstractmethod
    def write(self, name: str, offset: int, data: bytes) -> None: ...

    @abstractmethod
    def finish(self) -> None:
        """Verify the checksum of every file and make them durable. Raises SnapshotFailed."""

    @abstractmethod
    def discard(self) -> None:
        """Remove the snapshot, which is no longer needed."""


@dataclass(frozen=True, slots=True)
class ReceivedSnapshot:
    """A complete and verified snapshot, for StateMachine.install_snapshot."""

    meta: SnapshotMeta
    writer: SnapshotWriter  # the writer that StateMachine.incoming returned


class SnapshotArrival(ABC):
    """One incoming transfer. Its methods are called one after the other."""

    offsets: list[int]  # for each file of the header, how many bytes are here already

    @abstractmethod
    async def write(self, file: int, offset: int, data: bytes) -> None:
        """Store a piece of the file with this index. Raises SnapshotFailed, which aborts the transfer."""

    @abstractmethod
    async def finish(self) -> None:
        """Called after the last piece. Returns once the snapshot is installed. Raises SnapshotFailed."""

    @abstractmethod
    def abandon(self) -> None:
        """Give up the transfer, but keep the received bytes for the next attempt. Does nothing after `finish`."""


class SnapshotReceiver(ABC):
    """The interface through which a transport passes an incoming snapshot to the node."""

    @abstractmethod
    async def begin(self, header: SnapshotHeader) -> SnapshotArrival:
        """Begin a transfer and abort any older one. Raises SnapshotFailed if the snapshot is not needed."""


@final
class MemorySnapshot(SnapshotReader):
    """The snapshot of a small state, in memory."""

    NAME: Final = "state"

    def __init__(self, index: Index, term: Term, state: bytes) -> None:
        self.index = index
        self.term = term
        self.files = [SnapshotFile(self.NAME, len(state), hashlib.sha256(state).hexdigest())]
        self._state = state

    def read(self, name: str, offset: int, size: int) -> bytes:
        return self._state[offset : offset + size]

    def close(self) -> None:
        self._state = b""


@final
class MemoryWriter(SnapshotWriter):
    """Receives a MemorySnapshot. It can be used for several transfers, one after the other."""

    def __init__(self, bytes_max: int = 64 * 1024 * 1024) -> None:
        self._bytes_max = bytes_max
        self._wanted: tuple[SnapshotMeta, SnapshotFile] | None = None
        self._state = bytearray()

    @property
    def state(self) -> bytes:
        return bytes(self._state)

    def begin(self, meta: SnapshotMeta, files: list[SnapshotFile]) -> dict[str, int]:
        if len(files) != 1 or files[0].size > self._bytes_max:
            raise SnapshotFailed(f"a state of one file and at most {self._bytes_max} bytes is expected")
        if self._wanted != (meta, files[0]):
            self._wanted = (meta, files[0])
            self._state.clear()
        return {files[0].name: len(self._state)}

    def write(self, name: str, offset: int, data: bytes) -> None:
        assert offset == len(self._state), f"gap: {offset} after {len(self._state)}"
        self._state += data

    def finish(self) -> None:
        assert self._wanted is not None, "finish() before begin()"
        if hashlib.sha256(self._state).hexdigest() != self._wanted[1].sha256:
            raise SnapshotFailed("the checksum of the state is wrong")

    def discard(self) -> None:
        self._wanted = None
        self._state.clear()


def repair_log(storage: LogStorage, loaded: Loaded, installed: SnapshotMeta) -> Loaded:
    """Reset the log to start after the snapshot `installed`, if a crash has prevented that reset.

    After such a crash the state is ahead of the log or has a different history (scenarios S-22, S-25). Pass the result
    of storage.load() as `loaded`, and use the returned value instead. Raises StorageError.
    """
    index = installed.index
    if index < storage.first_index - 1:
        return loaded  # the log has been compacted beyond the snapshot, so the reset did happen
    if index <= storage.last_index and storage.term_at(index) == installed.term:
        return loaded
    storage.reset(index, installed.term, installed.configuration, installed.context)
    state = state_after_reset(loaded.hard_state, index, installed.term)
    return Loaded(state, installed.configuration, [], installed.context)
