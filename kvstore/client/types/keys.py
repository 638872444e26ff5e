"""The results of reading and writing keys."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from kvstore.client.types.drafts import draft_class

if TYPE_CHECKING:
    from kvstore.pb import kv_pb2, rpc_pb2


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a response."""

    cluster_id: int
    member_id: int  # the member that served the request
    revision: int  # that member's revision at the time
    raft_term: int

    @classmethod
    def of(cls, message: rpc_pb2.ResponseHeader) -> Header:
        return cls(message.cluster_id, message.member_id, message.revision, message.raft_term)


@dataclass(frozen=True, slots=True)
class KeyValue:
    """A key with its value and metadata."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    erased: bool = field(default=False, repr=False)  # True if this past value was erased; `value` is then empty

    @classmethod
    def of(cls, message: kv_pb2.KeyValue) -> KeyValue:
        kv = _KeyValueDraft()
        kv.key = message.key
        kv.value = message.value
        kv.create_revision = message.create_revision
        kv.mod_revision = message.mod_revision
        kv.version = message.version
        kv.lease = message.lease
        kv.erased = message.erased
        kv.__class__ = KeyValue
        return kv  # type: ignore[no-any-return]


_KeyValueDraft: Final = draft_class(KeyValue)


@dataclass(frozen=True, slots=True)
class GetResult:
    """The result of `Client.get`. It is true if it has a key, or with `count_only` if it has counted one."""

    header: Header
    kvs: tuple[KeyValue, ...]
    more: bool  # the limit truncated the result
    count: int  # the number of keys in the range, regardless of the limit
    _is_count_only: bool = field(default=False, repr=False, compare=False)

    def __bool__(self) -> bool:
        # `count` also includes the keys that a filter by revision has left out.
        return self.count > 0 if self._is_count_only else bool(self.kvs)

    @property
    def value(self) -> bytes | None:
        """The value of the first key, or None if no key matched."""
        return self.kvs[0].value if self.kvs else None

    @classmethod
    def of(cls, message: rpc_pb2.RangeResponse, is_count_only: bool = False) -> GetResult:
        kvs = tuple(map(KeyValue.of, message.kvs))  # the objects of a slice would keep the garbage collector busy
        return cls(Header.of(message.header), kvs, message.more, message.count, is_count_only)


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of `Client.put`."""

    header: Header
    prev_kv: KeyValue | None

    @classmethod
    def of(cls, message: rpc_pb2.PutResponse) -> PutResult:
        prev_kv = KeyValue.of(message.prev_kv) if message.HasField("prev_kv") else None
        return cls(Header.of(message.header), prev_kv)


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of `Client.delete`. It is true if a key was deleted."""

    header: Header
    deleted: int
    prev_kvs: tuple[KeyValue, ...]

    def __bool__(self) -> bool:
        return self.deleted > 0

    @classmethod
    def of(cls, message: rpc_pb2.DeleteRangeResponse) -> DeleteResult:
        return cls(Header.of(message.header), message.deleted, tuple(KeyValue.of(kv) for kv in message.prev_kvs))


@dataclass(frozen=True, slots=True)
class CompactResult:
    """The result of `Client.compact`."""

    header: Header


@dataclass(frozen=True, slots=True)
class FolderSize:
    """The size of the keys that begin with a folder's name, or of a single key."""

    name: bytes
    keys: int
    size: int  # the bytes of the keys and their current values
