"""Tracks the two things that a workflow run does without writing a journal entry for them.

- It begins a step. The step gets its entry only when it ends, so a crash leaves no trace of the call.
- A wait receives a signal. The signal's entry does not say which wait has got it.

A replay with changed code needs to know both. So each entry that the run writes has a `Stamp`, which lists such calls
by their `short_hash`.
"""

from typing import final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.records import Stamp


@final
class Unrecorded:
    def __init__(self) -> None:
        # This attempt, for the next stamp
        self.in_progress: dict[LenientOperation, None] = {}  # an ordered set of the calls that have no entry yet
        self.newly_signalled: list[int] = []  # the hashes of the waits that have got a signal

        # Earlier attempts, from their stamps
        self.furthest_stamp = Stamp()  # the stamp that was written when the run had come furthest
        self._signalled: set[int] = set()

    def note_call(self, operation: LenientOperation) -> None:
        only_waits = operation.is_sleep_or_wait or operation.is_timeout
        if operation.has_entry:
            self.in_progress.pop(operation, None)
        elif not only_waits:
            self.in_progress[operation] = None

    def note_delivery(self, operation: LenientOperation, entry: JournalEntry) -> None:
        if entry.kind == Kind.SIGNAL and not self.was_signalled(operation):
            self.newly_signalled.append(operation.short_hash)
        self.in_progress.pop(operation, None)

    def take_newly_signalled(self, limit: int) -> list[int]:
        """Remove and return the oldest hashes. The others remain for the next stamp."""
        hashes = self.newly_signalled[:limit]
        del self.newly_signalled[:limit]
        return hashes

    def read_stamp(self, stamp: Stamp) -> None:
        self._signalled.update(stamp.signalled)
        if stamp.settled_until >= self.furthest_stamp.settled_until:
            self.furthest_stamp = stamp

    def was_in_progress(self, operation: LenientOperation) -> bool:
        """Whether an earlier attempt is known to have begun this call."""
        return operation.short_hash in self.furthest_stamp.in_progress

    def was_signalled(self, operation: LenientOperation) -> bool:
        """Whether this wait has got a signal in an earlier attempt."""
        return operation.short_hash in self._signalled
