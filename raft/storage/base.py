"""LogStorage: the interface for storing a node's log, term and vote.

The driver calls `save` once per Ready, which is one write and at most one fsync. The data is stored only once `save`
has returned. Every error is fatal and the process must exit: after a failed fsync the disk's content is unknown, and a
second fsync may succeed without writing what the first one lost.

`save` may run in a thread while the loop reads. The loop then reads only entries that earlier saves have stored and
this one does not replace, as the core keeps everything newer in memory. `save`, `reset` and `compact` may be called
from different threads; they wait for each other.
"""

from abc import abstractmethod

from raft.core.ports import Loaded, LogReader
from raft.types import NO_NODE, Configuration, Entry, HardState, Index, Term

__all__ = ["Loaded", "LogStorage", "state_after_reset"]


class LogStorage(LogReader):
    """A LogReader that can be written to. tests/raft/test_storage.py tests all implementations."""

    written_bytes = 0  # bytes of records written since the log was opened; only DiskLog counts them

    @abstractmethod
    def load(self) -> Loaded:
        """Open the log, repair a torn tail, and return the stored state. Call this once, before anything else.

        If the configuration has no voters, there is no log yet: `reset` starts one. The commit index is at most
        last_index. Raises Corrupt, UnknownFormat, InUse, StorageError.
        """

    @abstractmethod
    def save(self, hard_state: HardState | None, entries: list[Entry], must_sync: bool) -> None:
        """Store `hard_state`, and append `entries` after removing everything from entries[0].index on.

        With must_sync, this and all earlier saves are on the disk when it returns. After a StorageError every later
        call raises it again.
        """

    @abstractmethod
    def reset(self, index: Index, term: Term, configuration: Configuration, context: bytes = b"") -> None:
        """Durably replace the log with an empty one that starts after index@term, at bootstrap (0@0) or for a snapshot.

        The commit index becomes `index`. If the stored term is older than `term`, it becomes `term` and the vote is
        cleared, since a log must not be newer than its node's term.
        """

    @abstractmethod
    def compact(self, index: Index, configuration: Configuration, context: bytes = b"") -> None:
        """Allow the entries up to `index` to be removed. `configuration` and its context are in force at `index`.

        The storage may keep some of these entries. Does nothing if index < first_index.
        """

    def seal(self) -> None:
        """Stop writing to the current files and never reuse them, so that `compact` really deletes their content."""

    @property
    def sealed_index(self) -> Index | None:
        """The index up to which the log must be compacted to delete all sealed files; None if none are left."""
        return None

    @abstractmethod
    def bytes_after(self, index: Index) -> int:
        """Return the approximate size of the entries after `index`; first_index - 1 <= index <= last_index."""

    @abstractmethod
    def bytes_stored(self) -> int:
        """Return the size of the log on disk."""

    @abstractmethod
    def close(self) -> None: ...


def state_after_reset(state: HardState, index: Index, term: Term) -> HardState:
    """Return the hard state after a `reset`."""
    if state.term < term:
        return HardState(term, NO_NODE, index)
    return HardState(state.term, state.vote, index)
