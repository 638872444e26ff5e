"""The plain values that the core, the log and the driver exchange.

A position in the log is written `index@term` in traces and tests. The first entry has index 1; an empty log ends
at 0.
"""

from collections.abc import Iterable
from enum import IntEnum
from struct import Struct
from typing import Final, TypeAlias

from raft.values import Bytes, as_bytes, state_of

NodeId: TypeAlias = int  # 64 bits, never 0
Term: TypeAlias = int
Index: TypeAlias = int

NO_NODE: Final = 0  # "no vote", "no leader"
INDEX_MAX: Final = 2**63 - 1
MEMBERS_MAX: Final = 100_000  # maximum number of voters or learners; a larger count indicates corruption

_COUNTS: Final = Struct("<III")  # voters, learners, outgoing voters of a Configuration


class Role(IntEnum):
    """The role of a node in its term (thesis 3.3; 9.6 for the pre-candidate)."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class EntryKind(IntEnum):
    """The type of an entry: a command for the state machine, a no-op, or a Configuration."""

    COMMAND = 0
    NOOP = 1
    CONFIGURATION = 2


class Copyable:
    """A base class that makes `copy` and `pickle` work the same for compiled and uncompiled subclasses."""

    __slots__ = ()

    def __getstate__(self) -> object:
        return state_of(self)


class Entry(Copyable):
    """An entry of the replicated log. It must not be modified, as the log, transport and state machine share it."""

    __slots__ = ("data", "index", "kind", "term")

    def __init__(self, index: Index, term: Term, data: Bytes, kind: EntryKind | int = EntryKind.COMMAND) -> None:
        self.index = index
        self.term = term
        self.data: bytes = data if isinstance(data, bytes) else as_bytes(data)
        self.kind: EntryKind = kind if isinstance(kind, EntryKind) else EntryKind(kind)

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, Entry)
            and self.index == other.index
            and self.term == other.term
            and self.kind == other.kind
            and self.data == other.data
        )

    def __hash__(self) -> int:
        return hash((self.index, self.term))

    def __repr__(self) -> str:
        return f"Entry({self.index}@{self.term} {self.kind.name} {len(self.data)}B)"


class HardState(Copyable):
    """The state besides the log that must survive a crash (Figure 3.1, "persistent state")."""

    __slots__ = ("commit", "term", "vote")

    def __init__(self, term: Term, vote: NodeId, commit: Index) -> None:
        self.term = term
        self.vote = vote  # whom we voted for in this term, or NO_NODE
        self.commit = commit  # needs no fsync of its own, because a value that is too low is harmless

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, HardState)
            and self.term == other.term
            and self.vote == other.vote
            and self.commit == other.commit
        )

    def __hash__(self) -> int:
        return hash((self.term, self.vote, self.commit))

    def __repr__(self) -> str:
        return f"HardState(term={self.term} vote={self.vote:x} commit={self.commit})"


class Configuration(Copyable):
    """The members of a cluster (thesis 4). `voters_outgoing` holds the old voters during joint consensus (4.3)."""

    __slots__ = ("_members", "learners", "voters", "voters_outgoing")

    def __init__(
        self,
        voters: Iterable[NodeId],
        learners: Iterable[NodeId] = (),
        voters_outgoing: Iterable[NodeId] = (),
    ) -> None:
        self.voters = tuple(sorted(voters))
        self.learners = tuple(sorted(learners))
        self.voters_outgoing = tuple(sorted(voters_outgoing))
        self._members = tuple(sorted({*self.voters, *self.learners, *self.voters_outgoing}))

    def members(self) -> tuple[NodeId, ...]:
        """Return the sorted IDs of all voters and learners."""
        return self._members

    def pack(self) -> bytes:
        """Serialize the configuration as three counts followed by the IDs. The caller adds a format number."""
        groups = (self.voters, self.learners, self.voters_outgoing)
        ids = [node_id for group in groups for node_id in group]
        return _COUNTS.pack(*[len(group) for group in groups]) + Struct(f"<{len(ids)}Q").pack(*ids)

    @staticmethod
    def unpack(data: Bytes) -> tuple[Configuration, bytes]:
        """Return the configuration and the bytes after it. Raises ValueError. The IDs are not validated."""
        data = as_bytes(data)
        if len(data) < _COUNTS.size:
            raise ValueError(f"a configuration of {len(data)} bytes")
        voters, learners, outgoing = _COUNTS.unpack_from(data)
        count = voters + learners + outgoing
        end = _COUNTS.size + 8 * count
        if max(voters, learners, outgoing) > MEMBERS_MAX or len(data) < end:
            raise ValueError(f"a configuration of {voters}, {learners} and {outgoing} members in {len(data)} bytes")
        ids = Struct(f"<{count}Q").unpack_from(data, _COUNTS.size)
        return Configuration(ids[:voters], ids[voters : voters + learners], ids[voters + learners :]), data[end:]

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, Configuration)
            and self.voters == other.voters
            and self.learners == other.learners
            and self.voters_outgoing == other.voters_outgoing
        )

    def __hash__(self) -> int:
        return hash((self.voters, self.learners, self.voters_outgoing))

    def __repr__(self) -> str:
        return f"Configuration(voters={self.voters} learners={self.learners} outgoing={self.voters_outgoing})"


class ConfigurationChange(Copyable):
    """A requested membership change (thesis 4.1). If the voters change, a joint configuration comes first (4.3)."""

    __slots__ = ("context", "learners", "removed", "voters")

    def __init__(
        self,
        voters: Iterable[NodeId] = (),
        learners: Iterable[NodeId] = (),
        removed: Iterable[NodeId] = (),
        context: Bytes = b"",
    ) -> None:
        self.voters = tuple(voters)  # nodes that become voters: new members, or promoted learners
        self.learners = tuple(learners)  # nodes that become learners: new members, or demoted voters
        self.removed = tuple(removed)  # voters and learners that leave
        self.context = as_bytes(context)  # application data stored with the entry, such as peer addresses

    def __repr__(self) -> str:
        return f"ConfigurationChange(voters={self.voters} learners={self.learners} removed={self.removed})"


class SnapshotMeta(Copyable):
    """The part of the log that a snapshot covers: everything up to index@term (thesis 5.1)."""

    __slots__ = ("configuration", "context", "index", "term")

    def __init__(self, index: Index, term: Term, configuration: Configuration, context: Bytes = b"") -> None:
        self.index = index
        self.term = term
        self.configuration = configuration  # in force at `index`
        self.context = as_bytes(context)  # the application data that is stored with `configuration`

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, SnapshotMeta)
            and self.index == other.index
            and self.term == other.term
            and self.configuration == other.configuration
            and self.context == other.context
        )

    def __hash__(self) -> int:
        return hash((self.index, self.term))

    def __repr__(self) -> str:
        return f"SnapshotMeta({self.index}@{self.term} {self.configuration})"


class ReadState(Copyable):
    """A confirmed read round. The reads that were requested under `context` may run once `index` is applied."""

    __slots__ = ("context", "index")

    def __init__(self, context: int, index: Index) -> None:
        self.context = context
        self.index = index

    def __repr__(self) -> str:
        return f"ReadState({self.context} at {self.index})"
