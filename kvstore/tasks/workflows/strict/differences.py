"""Finds out whether a strict replay differs from the earlier attempts, and describes how.

A *record* is the journal entry that an earlier attempt wrote for a call. A *stamp* in an entry holds a *fingerprint*,
which is a hash of the run's state at that time. A replay that differs from either fails with the message that it "went
astray". *Lenient* code is a version of the workflow without `strict=True`.
"""

from dataclasses import dataclass

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.branches import Branches
from kvstore.tasks.workflows.entries import Kind
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.replay import Operation, describe, unknown_patch, went_astray
from kvstore.tasks.workflows.strict.deliveries import StrictDeliveries
from kvstore.tasks.workflows.strict.replay import END_OF_JOURNAL, StrictReplay


@dataclass(slots=True)
class Differences:
    journal: Journal
    replay: StrictReplay
    deliveries: StrictDeliveries
    branches: Branches

    def compare_before(self, number: float) -> Failure | None:
        """Return how the replay differs before the delivery of this entry (or at END_OF_JOURNAL), or None.

        The stamps that agree with the replay are consumed.
        """
        record = self.replay.skipped_record(number)
        if record is not None:
            if record.kind == Kind.PATCH:
                return unknown_patch(record)
            return self._astray(f"entry {record.number} of the journal is {describe(record)}", record)

        stamp = self.replay.consume_stamps(number, self.deliveries.fingerprint)
        if stamp is not None:
            return self._astray(f"the run had made other calls before entry {stamp.taken_after + 1} of the journal")

        interruption = self.deliveries.missed_interruption(number)
        if interruption is not None:
            return self._astray(f"the run had interrupted {describe(interruption)} at entry {number} of the journal")

        if number == END_OF_JOURNAL and self._has_added_call_before_suspension():
            return self._astray(
                f"the run had waited without it after entry {self.journal.past.suspended_at} of the journal"
            )
        return None

    def _unrecorded_calls(self) -> list[Operation]:
        """Return the waiting operations that have no record, the latest first."""
        waiting = [request.operation for request in reversed(self.deliveries.requests)]
        return [operation for operation in waiting if operation.key not in self.journal.index.first_number_by_key]

    def _has_added_call_before_suspension(self) -> bool:
        """Whether a call without a record precedes a suspension by lenient code.

        That code leaves no fingerprints, but suspends a run only when each waiting call has a record. So a call
        without one must have been added since. A suspension from before the run was last resumed proves nothing.
        """
        suspended_at = self.journal.past.suspended_at  # the number of the last entry that the run had read by then
        if not self.replay.follows_lenient_code or suspended_at <= self.journal.rewinds.last_at:
            return False

        earliest = min([call.called_after for call in self._unrecorded_calls()], default=END_OF_JOURNAL)
        if earliest == suspended_at:
            # If the run was not waiting, a stopping worker suspended it, and may have left this call unstarted.
            return self.deliveries.was_waiting_at(suspended_at)
        return earliest < suspended_at

    def _astray(self, past: str, record: JournalEntry | None = None) -> Failure:
        """Return a failure that contrasts what the function does now with `past`."""
        unrecorded = self._unrecorded_calls()
        if not unrecorded:
            return went_astray(line="", difference=f"{self._describe_activity()}, but {past}")

        operation = unrecorded[0]
        if record is not None:
            operation = _most_similar(unrecorded, record)
            past += _describe_mismatch(operation, record)
        call = f"the {operation.kind} {operation.name}".rstrip()
        return went_astray(operation.branch.blocked_line(), f"it calls {call}, but {past}")

    def _describe_activity(self) -> str:
        root = self.branches.root
        assert root is not None
        if not root.done():
            return f"it waits at {root.blocked_line()}"
        if not root.cancelled() and isinstance(root.exception(), Exception):
            return f"it raises {root.exception()!r:.200}"
        return "the function ends"


def _most_similar(calls: list[Operation], record: JournalEntry) -> Operation:
    """Prefer a call with the record's name, and then one in the record's branch."""
    same_name = [call for call in calls if call.name == record.name]
    candidates = same_name or calls
    for call in candidates:
        if call.branch.id == record.branch:
            return call
    return candidates[0]


def _describe_mismatch(operation: Operation, record: JournalEntry) -> str:
    """Say why a record does not belong to an operation, unless their names show that."""
    if operation.name != record.name:
        return ""
    if record.key.startswith(operation.identity) and operation.branch.id != record.branch:
        return " in another task"
    return " with other arguments"
