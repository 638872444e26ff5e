"""Registers: the state machine of the simulation.

A command writes a register, either always or only if it holds a certain value (compare-and-set). It carries the number
of its operation, so that it takes effect only once if the network has repeated a forwarded proposal. `state_hash`
covers every command, result and change of members in order, so equal hashes at an index mean equal histories.
"""

from struct import Struct
from typing import Final, final
from zlib import crc32

from raft.core.membership import decode_configuration
from raft.types import Configuration, Entry, EntryKind, Index, SnapshotMeta, Term

_COMMAND: Final = Struct("<IIIi")  # operation, register, value, expected
_ANY: Final = -1  # as the expected value, makes the write unconditional


def encode_command(operation: int, register: int, value: int, expected: int | None, size: int) -> bytes:
    """Encode a command, padded with zeros to `size` bytes."""
    return _COMMAND.pack(operation, register, value, _ANY if expected is None else expected).ljust(size, b"\0")


def operation_of(data: bytes) -> int:
    return int(_COMMAND.unpack_from(data)[0])


@final
class Registers:
    """The state of the state machine. All fields are updated together, and flushed to disk together."""

    __slots__ = (
        "applied_index",
        "applied_term",
        "configuration",
        "context",
        "duplicates",
        "installed",
        "results",
        "state_hash",
        "values",
    )

    def __init__(self, configuration: Configuration) -> None:
        self.applied_index: Index = 0
        self.applied_term: Term = 0
        self.configuration = configuration  # the newest configuration that was applied
        self.context = b""  # the context of that configuration's entry
        self.installed: SnapshotMeta | None = None  # the last snapshot that was installed
        self.state_hash = 0
        self.values: dict[int, int] = {}  # register -> value; 0 where nothing was written
        self.results: dict[int, int] = {}  # by operation number: the register's previous value
        self.duplicates = 0

    def copy(self) -> Registers:
        """Return a copy, for example to keep as the state on disk."""
        other = Registers(self.configuration)
        other.applied_index = self.applied_index
        other.applied_term = self.applied_term
        other.context = self.context
        other.installed = self.installed
        other.state_hash = self.state_hash
        other.values = dict(self.values)
        other.results = dict(self.results)
        return other

    def snapshot(self) -> SnapshotMeta:
        """Describes the present state as a snapshot."""
        return SnapshotMeta(self.applied_index, self.applied_term, self.configuration, self.context)

    def apply(self, entry: Entry) -> None:
        assert entry.index == self.applied_index + 1, f"applies {entry} after {self.applied_index}"
        self.applied_index = entry.index
        self.applied_term = entry.term
        if entry.kind is EntryKind.CONFIGURATION:
            self.configuration, self.context = decode_configuration(entry.data)
            self.state_hash = crc32(entry.data, self.state_hash)
        if entry.kind is not EntryKind.COMMAND:
            return
        operation, register, value, expected = _COMMAND.unpack_from(entry.data)
        if operation in self.results:
            self.duplicates += 1
            return
        before = self.values.get(register, 0)
        self.results[operation] = before
        if expected in (_ANY, before):
            self.values[register] = value
        self.state_hash = crc32(entry.data, self.state_hash ^ before)
