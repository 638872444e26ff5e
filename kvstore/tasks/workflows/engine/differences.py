"""Finds out whether a replay differs from the earlier attempts, and describes how.

A *record* is the journal entry that an earlier attempt wrote for a call. A *stamp* in an entry holds a *fingerprint*,
which is a hash of the run's state at that time. A replay that differs from either fails with a message such as:

    the replay went astray at shop.py:12: it calls the step bill, but entry 2 of the journal is the step charge

lenient.py says what *lenient* code is.

An *operation* is one call, and has a *request* while it waits for the *delivery* of its entry. A run that only waits
is *suspended*: it leaves its worker.
"""

from dataclasses import dataclass
from typing import Final

from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.engine import lenient
from kvstore.tasks.workflows.engine.arguments import differing_arguments
from kvstore.tasks.workflows.engine.deliveries import Deliveries
from kvstore.tasks.workflows.engine.replay import END_OF_JOURNAL, Operation, Replay
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.loop.branches import Branches

_ADVICE: Final = "Make the function deterministic, or guard the change with patched(), and then resume the run"


@dataclass(slots=True)
class DifferenceFinder:
    """Compares a replay with its journal, at moments when all its branches (asyncio tasks) are blocked."""

    journal: Journal
    replay: Replay
    deliveries: Deliveries
    branches: Branches

    def check_order(self) -> Failure | None:
        """Return a failure if the run has received its entries in another order than the journal's."""
        entry = lenient.backdated_entry(self.journal)
        if entry is None:
            return None
        return self._astray(line="", difference=f"an older release has inserted {_describe(entry)} into the run's past")

    def check_up_to(self, entry_number: float) -> Failure | None:
        """Return how the replay differs, or None. The stamps that agree with the replay are consumed.

        entry_number: the entry that is delivered next, or END_OF_JOURNAL, which is infinity.
        """
        record = self.replay.skipped_record(entry_number)
        if record is not None:
            if record.kind == Kind.PATCH:  # the run took the new path of a `patched()` call that this code lacks
                return _unknown_patch(record)
            return self._contrast_with(f"entry {record.number} of the journal is {_describe(record)}", record)

        mismatching_stamp = self.replay.consume_until_mismatch(entry_number, self.deliveries.fingerprint)
        if mismatching_stamp is not None:
            next_number = mismatching_stamp.taken_after + 1
            return self._contrast_with(f"the run had made other calls before entry {next_number} of the journal")

        interruption = self._missed_interruption(entry_number)
        if interruption is not None:
            step = _describe(interruption)
            return self._contrast_with(f"the run had interrupted {step} at entry {entry_number} of the journal")

        return self._check_lenient_past(entry_number)

    def _check_lenient_past(self, entry_number: float) -> Failure | None:
        """Return a difference that a fingerprint would show, if lenient code had written any."""
        cancel_numbers = self.journal.index.cancel_requests
        # The CANCEL entry is delivered next, or is passed over because the function has ended.
        is_at_cancellation = bool(cancel_numbers) and self.replay.last_delivered < cancel_numbers[0] <= entry_number
        if is_at_cancellation and lenient.is_cancellation_unrepeatable(self.journal, self.branches):
            return self._astray(line="", difference="its cancellation has begun by the rules of an older release")

        if entry_number == END_OF_JOURNAL and self._has_added_call_before_suspension():
            suspended_after = self.journal.past.suspended_at
            return self._contrast_with(f"the run had waited without it after entry {suspended_after} of the journal")
        return None

    def _missed_interruption(self, entry_number: float) -> JournalEntry | None:
        """Return the entry if it says that a step was cancelled, as by a timeout, but the replay still awaits it."""
        is_from_earlier_attempt = entry_number <= self.journal.past.loaded_until
        if not is_from_earlier_attempt or self._was_resumed_since(entry_number):
            return None
        delivery = self.deliveries.select_next()
        if delivery is None or delivery.entry.number != entry_number:
            return None  # no call waits for this entry

        entry = delivery.entry
        is_interruption = entry.kind == Kind.RETRY and entry.state == CANCELLED
        if is_interruption and not delivery.request.is_interrupted:
            return entry
        return None

    def _was_resumed_since(self, entry_number: float) -> bool:
        """Whether the run has failed and was resumed since that entry, which then proves nothing."""
        return entry_number <= self.journal.rewinds.last_resume_number

    def _unrecorded_calls(self) -> list[Operation]:
        """Return the waiting operations that have no record, the latest first."""
        waiting = [request.operation for request in reversed(self.deliveries.requests)]
        recorded_keys = self.journal.index.first_number_by_key
        return [operation for operation in waiting if operation.key not in recorded_keys]

    def _has_added_call_before_suspension(self) -> bool:
        """Whether a call without a record precedes a suspension by lenient code.

        Lenient code leaves no fingerprints, but suspends a run only when each waiting call has a record. If it did so
        after entry 5, then a call that the replay makes after entry 4 and that has no record must be new.
        """
        suspended_after = self.journal.past.suspended_at
        if not lenient.follows_lenient_code(self.journal) or self._was_resumed_since(suspended_after):
            return False
        calls = self._unrecorded_calls()
        if not calls:
            return False

        # Lenient code waited for the entry of a patch, so it made the branch's next call after that entry.
        patch_by_branch = {entry.branch: entry.number for entry in self.journal.entries if entry.kind == Kind.PATCH}
        first_called_after = min(max(call.called_after, patch_by_branch.get(call.branch.id, 0)) for call in calls)
        if first_called_after == suspended_after:
            # The call is new if the run was suspended to wait. Otherwise, a stopping worker may have left it
            # unstarted.
            return self.deliveries.was_waiting_at(suspended_after)
        return first_called_after < suspended_after

    def _contrast_with(self, journal_says: str, record: JournalEntry | None = None) -> Failure:
        """Return a failure that contrasts what the function does now with `journal_says`."""
        unrecorded = self._unrecorded_calls()
        if not unrecorded:
            return self._astray(line="", difference=f"{self._describe_activity()}, but {journal_says}")

        operation = unrecorded[0]
        if record is not None:
            operation = _most_similar(unrecorded, record)
            journal_says += _describe_mismatch(operation, record)
        call = f"the {operation.kind} {operation.name}".rstrip()
        return self._astray(operation.branch.blocked_line(), f"it calls {call}, but {journal_says}")

    def _astray(self, line: str, difference: str) -> Failure:
        """Return the failure of a replay that diverges from its journal. `line` is the user's code line, or ""."""
        where = f" at {line}" if line else ""
        advice = lenient.advice(self.journal.store.id) if lenient.follows_lenient_code(self.journal) else _ADVICE
        return Failure(f"the replay went astray{where}: {difference}. {advice}", is_final=True, is_astray=True)

    def _describe_activity(self) -> str:
        root = self.branches.root
        assert root is not None
        if not root.done():
            return f"it waits at {root.blocked_line()}"
        if not root.cancelled() and isinstance(root.exception(), Exception):
            return f"it raises {root.exception()!r:.200}"
        return "the function ends"


def _unknown_patch(patch: JournalEntry) -> Failure:
    """Return the outcome that puts the run back for a worker with newer code."""
    reason = f"this worker's code does not know the patch {patch.name!r}"
    return Failure(reason, is_released=True, is_throttled=True, is_unfit=True)


def _describe(entry: JournalEntry) -> str:
    kind = "step" if entry.kind == Kind.RETRY else Kind.Kind.Name(entry.kind).lower()
    return f"the {kind} {entry.name}".rstrip()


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
    has_same_arguments = record.key.startswith(operation.identity)  # a key begins with a digest of the call
    if has_same_arguments and operation.branch.id != record.branch:
        return " in another task"
    if operation.arguments is not None:
        names = differing_arguments(operation.arguments, operation.value_hashes, record)
        if names:
            return f" with other arguments (the difference is in {', '.join(names)})"
    return " with other arguments"
