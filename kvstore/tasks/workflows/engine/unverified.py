"""Decides whether a replay has repeated a part of the run's past that has no fingerprints.

A replay is normally verified with fingerprints, which are hashes of the run's state in its journal. They are missing
if, for example, lenient code has recorded the run. Then the journal shows which calls were made, but not which of them
were waiting at the same time. That is enough only if the run made one call after another.
"""

from typing import final

from kvstore.tasks.workflows.engine.deliveries import Deliveries
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.journal.journal import Journal


@final
class UnverifiedPast:
    def __init__(self, journal: Journal, deliveries: Deliveries) -> None:
        self._journal = journal
        self._deliveries = deliveries
        self._is_sequential = True  # each time that the replay was blocked, it waited for exactly one recorded call

    def note_blocked_replay(self, *, has_function_ended: bool) -> None:
        """Note what the replay waits for. The run calls this whenever it is blocked in this part of its past."""
        if has_function_ended or not self._waits_for_one_recorded_call():
            self._is_sequential = False

    def _waits_for_one_recorded_call(self) -> bool:
        if len(self._deliveries.requests) != 1:
            return False
        [request] = self._deliveries.requests
        return request.operation.has_record or request.operation.key in self._journal.index.retried_keys

    def is_provably_repeated(self, last_unverified_number: int) -> bool:
        """Whether the recorded calls alone prove that the replay has repeated the past up to this entry."""
        journal = self._journal
        # The journal does not show which call has received a child's result, a cancellation or an early signal.
        ambiguous_entries = [entry for entry in journal.entries if entry.kind in (Kind.CHILD, Kind.CANCEL)]
        ambiguous_entries += journal.unread_signals()

        # The run may have read further entries, without writing any, before it was last suspended.
        end_of_past = max(last_unverified_number, journal.past.suspended_at)
        return self._is_sequential and all(entry.number > end_of_past for entry in ambiguous_entries)
