"""The parts of a LangGraph checkpoint, and their encoding with msgpack.

A *thread* is a conversation, a *namespace* one of its graphs or subgraphs, and a *channel* a field of a graph's state.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias

from ormsgpack import packb, unpackb

from kvstore.contrib.key_paths import folder

Serialized: TypeAlias = tuple[str, bytes]  # a type and data, from LangGraph's serializer

SUMMARY_METADATA_BYTES: Final = 4096
_INVERTED: Final = bytes(range(255, -1, -1))  # a table that translates each byte B to 255 - B


class Address(NamedTuple):
    thread: str
    namespace: str
    id: str

    @property
    def path(self) -> bytes:
        return folder(self.thread, self.namespace) + encode_id(self.id) + b"/"


class State(NamedTuple):
    checkpoint: Serialized
    metadata: Serialized
    parent: str | None  # the id of the previous checkpoint
    run: str | None
    stored_channels: Sequence[str]  # those whose values are in this checkpoint
    replayed_channels: Sequence[str]  # LangGraph's delta channels, rebuilt from the writes of ancestor checkpoints

    def encode(self) -> bytes:
        return packb(tuple(self))

    @staticmethod
    def decode(value: bytes) -> State:
        return State(*_restore_tuples(unpackb(value)))

    def summary(self) -> Summary:
        _type, metadata = self.metadata
        is_small = len(metadata) <= SUMMARY_METADATA_BYTES
        return Summary(self.metadata if is_small else None, self.run)


class Summary(NamedTuple):
    """What an index entry says of a checkpoint, so that a search need not read the checkpoint itself."""

    metadata: Serialized | None  # None if it is too large to repeat in the indexes
    run: str | None

    def encode(self) -> bytes:
        return packb(tuple(self))

    @staticmethod
    def decode(value: bytes) -> Summary:
        return Summary(*_restore_tuples(unpackb(value)))


class Write(NamedTuple):
    """A value that one of the graph's tasks has written to a channel since the checkpoint."""

    task_path: str
    task: str
    position: int  # negative for errors, interrupts and the like
    channel: str
    value: Serialized


class Saved(NamedTuple):
    address: Address
    state: State
    writes: list[Write]  # in the order in which LangGraph applies them


@dataclass(frozen=True)
class Query:
    """Filters for finding checkpoints. A field that is None matches everything."""

    thread: str | None = None
    namespace: str | None = None
    id: str | None = None
    before: str | None = None
    limit: int | None = None
    accepts: Callable[[Serialized], bool] | None = None  # a test of the metadata

    def matches_address(self, address: Address) -> bool:
        if self.before is not None and address.id >= self.before:
            return False
        return self.namespace in (None, address.namespace) and self.id in (None, address.id)

    def matches_metadata(self, metadata: Serialized) -> bool:
        return self.accepts is None or self.accepts(metadata)


def encode_id(id_: str) -> bytes:
    """Encode an id so that greater ids sort first. The final tilde makes "ab" sort before its prefix "a"."""
    return id_.encode().translate(_INVERTED).hex().encode() + b"~"


def decode_id(encoded: bytes) -> str:
    return bytes.fromhex(encoded.removesuffix(b"~").decode()).translate(_INVERTED).decode()


def _restore_tuples(decoded: list[Any]) -> list[Any]:
    """Restore the tuples among decoded fields, because msgpack has only lists."""
    return [tuple(field) if isinstance(field, list) else field for field in decoded]


def encode_writes(writes: Sequence[Write]) -> bytes:
    return packb([tuple(write) for write in writes])


def decode_writes(value: bytes | None) -> list[Write]:
    return [Write(*_restore_tuples(write)) for write in unpackb(value)] if value else []
