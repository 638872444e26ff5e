"""StateMachine, which applications implement, and SmallStateMachine, a base class for states that fit in memory."""

import hashlib
from abc import ABC, abstractmethod
from pathlib import Path
from struct import Struct
from typing import Final

from raft.core.membership import decode_configuration, encode_configuration
from raft.errors import ConfigError, Corrupt, MalformedMessage, UnknownFormat
from raft.snapshot import MemorySnapshot, MemoryWriter, ReceivedSnapshot, SnapshotReader, SnapshotWriter
from raft.storage.file_system import FileSystem, OsFileSystem
from raft.storage.small_files import read_file, replace_file
from raft.types import Entry, EntryKind, Index, SnapshotMeta, Term

MAGIC: Final = b"raftstat"
FORMAT: Final = 1
# The file's header: magic, format, size of the configuration, applied index and term, and index and term of the last
# installed snapshot.
_HEAD: Final = Struct("<8sIIQQQQ")
_DIGEST: Final = hashlib.sha256


class StateMachine(ABC):
    """Applies the entries of the log. It must be deterministic, so that all members reach the same state."""

    @property
    @abstractmethod
    def applied_index(self) -> Index:
        """The index of the last applied entry, initially 0. It is read at startup and after each apply."""

    @abstractmethod
    async def apply(self, entries: list[Entry]) -> None:
        """Apply entries, which arrive in order and without gaps. Entries other than COMMAND only advance applied_index.

        This may yield to the event loop. After an exception the state is unknown, so the node stops.
        """

    # The following methods support snapshots (raft/snapshot.py), which are needed if the log is compacted before every
    # member has it, or if members join later. SmallStateMachine implements them for a small state.

    @property
    def installed(self) -> SnapshotMeta | None:
        """The snapshot that was installed last. A state that survives restarts must persist this.

        After a crash between `install_snapshot` and the log reset, the next start needs it to finish the installation
        (raft.snapshot.repair_log).
        """
        return None

    async def take_snapshot(self) -> SnapshotReader:
        """Take a snapshot of the state, at `applied_index` or later.

        This may be called while an `apply` is suspended, and must not delay it for long. If it raises, the error is
        logged and the call is retried later.
        """
        raise ConfigError(f"{type(self).__name__} has no snapshots, but a member needs one")

    def incoming(self) -> SnapshotWriter:
        """Return the writer for an incoming snapshot. Called on the loop for each transfer, one at a time."""
        raise ConfigError(f"{type(self).__name__} accepts no snapshots, but this member needs one")

    async def install_snapshot(self, snapshot: ReceivedSnapshot) -> None:
        """Replace the whole state with the snapshot, durably and atomically.

        Afterwards applied_index must equal snapshot.meta.index. No apply runs concurrently. An exception stops the
        node.
        """
        raise ConfigError(f"{type(self).__name__} accepts no snapshots, but this member needs one")


class FileStateMachine(StateMachine):
    """Keeps a state that fits in memory in one file, and takes and installs its snapshots.

    A subclass implements `apply`, which must set `_applied` and `_term` after each entry.
    """

    def __init__(self, path: Path, *, state_bytes_max: int = 64 * 1024 * 1024, file_system: FileSystem | None = None):
        self._path = path
        self._file_system = file_system if file_system is not None else OsFileSystem()
        self._writer = MemoryWriter(state_bytes_max)
        self._applied: Index = 0
        self._term: Term = 0  # the term of the entry at _applied
        self._installed: SnapshotMeta | None = None
        self._load()

    @abstractmethod
    def dump(self) -> bytes:
        """Serialize the whole state."""

    @abstractmethod
    def restore(self, state: bytes) -> None:
        """Replace the state with the result of a `dump` on this or another member."""

    def save(self) -> Index:
        """Write the state to its file, durably. Returns the index to call Node.compact with."""
        self._store(self.dump())
        return self._applied

    # StateMachine

    @property
    def applied_index(self) -> Index:
        return self._applied

    @property
    def installed(self) -> SnapshotMeta | None:
        return self._installed

    async def take_snapshot(self) -> SnapshotReader:
        return MemorySnapshot(self._applied, self._term, self.dump())

    def incoming(self) -> SnapshotWriter:
        return self._writer

    async def install_snapshot(self, snapshot: ReceivedSnapshot) -> None:
        state = self._writer.state
        self._writer.discard()
        self._installed = snapshot.meta
        self._applied = snapshot.meta.index
        self._term = snapshot.meta.term
        self._store(state)
        self.restore(state)

    # The file

    def _store(self, state: bytes) -> None:
        meta = self._installed
        configuration = b"" if meta is None else encode_configuration(meta.configuration, meta.context)
        position = (0, 0) if meta is None else (meta.index, meta.term)
        head = _HEAD.pack(MAGIC, FORMAT, len(configuration), self._applied, self._term, *position)
        data = head + configuration + state
        replace_file(self._file_system, self._path, [data, _DIGEST(data).digest()])

    def _load(self) -> None:
        if saved := self._read():
            self._applied, self._term, self._installed, state = saved
            self.restore(state)

    def _read(self) -> tuple[Index, Term, SnapshotMeta | None, bytes] | None:
        """Return the applied index and term, the installed snapshot and the state that the file holds, if it exists."""
        data = read_file(self._file_system, self._path)
        if data is None:
            return None
        end = len(data) - _DIGEST().digest_size
        if end < _HEAD.size or _DIGEST(data[:end]).digest() != data[end:]:
            raise Corrupt(f"{self._path} is corrupt: remove this member, and add it again with an empty directory")
        magic, number, length, applied, applied_term, index, term = _HEAD.unpack_from(data)
        if magic != MAGIC or number != FORMAT:
            raise UnknownFormat(f"{self._path} has format {number}; this version knows {FORMAT}")
        begin = _HEAD.size + length
        installed = None
        if length:
            try:
                configuration, context = decode_configuration(data[_HEAD.size : begin])
            except MalformedMessage as error:
                raise Corrupt(f"{self._path}: {error}") from error
            installed = SnapshotMeta(index, term, configuration, context)
        return applied, applied_term, installed, data[begin:end]


class SmallStateMachine(FileStateMachine):
    """A state machine whose whole state can be serialized to bytes, with snapshot support.

        class Counter(SmallStateMachine):
            value = 0

            def command(self, data: bytes) -> None:
                self.value += int(data)

            def dump(self) -> bytes:
                return b"%d" % self.value

            def restore(self, state: bytes) -> None:
                self.value = int(state)

    The state lives in memory. `save` writes it atomically to the file `path` and returns the index up to which the log
    is no longer needed, so an occasional `await node.compact(machine.save())` keeps the log short. At startup the file
    is read and the rest of the log is applied.

    Implement StateMachine yourself for a state of many megabytes, because `save` and each snapshot block the event loop
    while they write all of it. The directory of `path` must exist. Raises StorageError.
    """

    @abstractmethod
    def command(self, data: bytes) -> None:
        """Apply one proposal. Must be deterministic; an exception stops the node."""

    async def apply(self, entries: list[Entry]) -> None:
        for entry in entries:
            if entry.kind is EntryKind.COMMAND:
                self.command(entry.data)
            self._applied = entry.index
            self._term = entry.term
