"""The interfaces that the core calls. They must be deterministic, so that a seed replays a whole run."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field

from raft.types import Configuration, Entry, HardState, Index, NodeId, Term
from raft.values import as_bytes


@dataclass(frozen=True, slots=True)
class Loaded:
    """The stored state that a node starts from."""

    hard_state: HardState
    configuration: Configuration  # in force at first_index - 1; later CONFIGURATION entries change it
    configuration_entries: list[Entry] = field(default_factory=list)  # the log's CONFIGURATION entries, in order
    context: bytes = b""  # the context of the entry that created `configuration`

    def __post_init__(self) -> None:
        object.__setattr__(self, "configuration_entries", list(self.configuration_entries))
        object.__setattr__(self, "context", as_bytes(self.context))


class LogReader(ABC):
    """The part of the log that is on disk."""

    @property
    @abstractmethod
    def first_index(self) -> Index:
        """The index of the oldest entry that can be read; last_index + 1 when there is none."""

    @property
    @abstractmethod
    def last_index(self) -> Index: ...

    @abstractmethod
    def term_at(self, index: Index) -> Term:
        """Return the term of an index in first_index - 1 .. last_index (0 for index 0). Raises Compacted below that."""

    @abstractmethod
    def entries(self, low: Index, high: Index, bytes_max: int) -> list[Entry]:
        """Entries low..high (inclusive): no more than `bytes_max` of data, but at least one entry when low <= high.

        Raises Compacted when low < first_index.
        """


class Rng(ABC):
    """A source of reproducible random numbers."""

    @abstractmethod
    def below(self, bound: int) -> int:
        """Return a uniformly distributed integer in 0..bound-1."""


class Tracer(ABC):
    """Receives a line of text (`fact`) at each state change of the core. A tracer must not influence the core."""

    @abstractmethod
    def emit(self, node_id: NodeId, term: Term, fact: str) -> None: ...
