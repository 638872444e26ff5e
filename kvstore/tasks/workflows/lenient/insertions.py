"""Pauses a replay while it runs a call that new code has inserted into the past of a run.

Suppose that `charge` has won a race against a timeout, and that new code calls `audit` before it:

    1  SLEEP      the timeout begins
    2  STEP       charge
    3  TIMEOUT    the timeout fires, during a later call
    4  STEP       audit, which this attempt writes

If the replay went on while `audit` runs, it would deliver entry 3 before entry 2, and the timeout would win. So `audit`
is *backdated* to 2: its entries count as if they came just before entry 2, in this replay and in all later ones. Until
it has ended, the replay *pauses*: no later entry is delivered, and nothing else starts.

The run backdates a call at once if the journal proves that it is new (stamps.py). This module handles the other case,
in which the replay is *stuck* at a record: the next delivery would skip that record, although the function may still
claim it, by making the recorded call. `replay.cursor` is the number of the newest delivered entry.
"""

from math import inf
from typing import NamedTuple, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.deliveries import EntryRequest
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.operations import LenientOperation, backdating_of, names_its_branch, operation_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay


class Probe(NamedTuple):
    """The result of a dry run in which the calls without a record end at once. `Probe()` has claimed every record."""

    unclaimed_keys: frozenset[str] = frozenset()
    certain_until: float = inf  # if the dry run gave up: the number of the last entry that it had delivered
    taken_at: int = 0  # the number of the journal's newest entry at the time of the dry run

    def has_claimed(self, record: JournalEntry) -> bool:
        """Whether the code certainly still makes the record's call."""
        return record.key not in self.unclaimed_keys

    def is_call_deleted(self, record: JournalEntry) -> bool:
        """Whether the code certainly no longer makes the record's call. After `certain_until`, that is unknown."""
        return record.key in self.unclaimed_keys and record.number <= self.certain_until


@final
class Insertions:
    def __init__(self, journal: Journal, replay: LenientReplay, deliveries: LenientDeliveries) -> None:
        self._journal = journal
        self._replay = replay
        self._deliveries = deliveries
        self.probe: Probe | None = None
        self._is_paused = False

    def would_skip_record(self, before: float) -> bool:
        """Whether an unclaimed record precedes the entry `before`, and a new or backdated operation may lead to it."""
        if not self._deliveries.has_requests_without_entry and not self._has_backdated_here:
            return False
        return self._replay.next_unclaimed(self._replay.cursor) < before

    @property
    def _has_backdated_here(self) -> bool:
        return self._replay.last_backdated_to > self._replay.cursor

    def _waiting(self) -> list[LenientOperation]:
        return [operation_of(request) for request in self._deliveries.requests]

    def is_outdated(self, probe: Probe) -> bool:
        """Whether a new probe could tell more than this one."""
        if self._journal.store.is_dry or probe.taken_at >= self._journal.last_number:
            return False
        if probe.certain_until > self._replay.cursor:
            return False
        # Steps are backdated even without a probe's evidence, so only a wait is worth another probe.
        return any(operation_of(request).is_blocking for request in self._deliveries.adoption_candidates())

    def _will_be_claimed(self, record: JournalEntry) -> bool:
        """Whether the function is known to claim this record once the added operations have ended."""
        return self.probe is not None and self.probe.has_claimed(record)

    def ended_after_added_wait(self) -> JournalEntry | None:
        """Return the record of a completed call that the function cannot reach, because an added wait precedes it.

        An example is a recorded `charge`, before which new code waits for an approval that has not arrived.
        """
        first_after_wait = self._first_number_after_added_wait()
        for record in self._replay.unclaimed.values():
            is_after_wait = record.number >= first_after_wait or self._will_be_claimed(record)
            if is_after_wait and self._replay.recorded_end(record.key) is not None:
                return record
        return None

    def _first_number_after_added_wait(self) -> float:
        """Return the number of the first entry that comes after an added wait, or infinity."""
        waits = [operation for operation in self._waiting() if operation.is_blocking]
        first_after_wait = min([wait.backdated_to for wait in waits if wait.backdated_to], default=inf)
        if self.probe is None:
            return first_after_wait

        # A probe does not get past a wait that has begun, nor past a new one whose result the function uses.
        has_new_wait = any(wait.is_inserted and not wait.has_record for wait in waits)
        if has_new_wait:
            return min(first_after_wait, self.probe.certain_until + 1)
        return first_after_wait

    def stuck_at(self, before: float) -> JournalEntry | None:
        """Return the first record between the cursor and the entry `before` that the function may still claim."""
        probe = self.probe or Probe()
        for record in self._replay.unclaimed.values():
            if record.number >= before:
                break
            if record.number <= self._replay.cursor:
                continue
            if _is_in_order(record) and not probe.is_call_deleted(record):
                return record
        return None

    def update_pause(self, stuck_at: JournalEntry | None) -> bool:
        """Decide whether the replay waits for a backdated operation. Return that, and remember it for `may_start`.

        stuck_at: the record at which the replay is stuck, or None. The operations that block it are backdated first.
        """
        replay = self._replay
        self._is_paused = False
        if stuck_at is None and not self._has_backdated_here:
            return False

        if stuck_at is not None:
            self._backdate_blockers(stuck_at)
        self._is_paused = any(self._may_pause_for(operation, stuck_at) for operation in self._backdated_here())
        if self._is_paused:
            for operation in self._waiting():
                if self._is_added_timeout(operation):  # the timeout may enclose the backdated operation
                    replay.backdate(operation)
        return self._is_paused

    def may_start(self, request: EntryRequest) -> bool:
        return not self._is_paused or self._replay.is_backdated_here(operation_of(request))

    def _backdated_here(self) -> list[LenientOperation]:
        """Return the waiting operations that are backdated at the replay's current point."""
        return [operation for operation in self._waiting() if self._replay.is_backdated_here(operation)]

    def _backdate_blockers(self, stuck_at: JournalEntry) -> None:
        if any(operation.has_effect for operation in self._backdated_here()):
            return  # the function may come to the record when that step has ended
        for operation in self._blockers(stuck_at):
            self._replay.backdate(operation)

    def _blockers(self, stuck_at: JournalEntry) -> list[LenientOperation]:
        """Return the operations that may keep the function from making the record's call.

        These are the new operations in the record's own branch or, if it has none, those that were called last.
        """
        blockers = []
        for operation in map(operation_of, self._deliveries.adoption_candidates()):
            if self._replay.was_in_progress(operation) or self._replay.may_adopt(operation):
                continue  # the old code has made this call too
            if self._may_pause_for(operation, stuck_at):
                blockers.append(operation)

        in_same_branch = [operation for operation in blockers if operation.branch.id == stuck_at.branch]
        if in_same_branch:
            return in_same_branch
        latest = max([operation.called_after for operation in blockers], default=0)
        return [operation for operation in blockers if operation.called_after == latest]

    def _may_pause_for(self, operation: LenientOperation, stuck_at: JournalEntry | None) -> bool:
        """Whether the replay may wait for this operation. It always may for a step, and never for a timeout."""
        if not operation.is_blocking:
            return not operation.is_timeout

        # A wait may belong to an added branch that listens for ever, so it pauses only a replay that is stuck.
        if stuck_at is None:
            return False
        is_cancellation_ahead = any(number > self._replay.cursor for number in self._journal.cancel_requests)
        if is_cancellation_ahead:
            return False
        if self._will_be_claimed(stuck_at):
            return True
        # The probe is of no help. Pause only if the wait is in the record's own branch, and recorded effects follow.
        return stuck_at.branch == operation.branch.id and self._replay.has_effects_ahead

    def _is_added_timeout(self, operation: LenientOperation) -> bool:
        """Whether new code has started this timeout at the replay's current point."""
        if not operation.is_timeout or operation.has_entry:
            return False
        return operation.called_after == self._replay.cursor and not self._replay.may_adopt(operation)


def _is_in_order(record: JournalEntry) -> bool:
    """Whether the record's position in the journal shows when its operation was called."""
    if not names_its_branch(record):
        return False
    return not record.is_inserted and not backdating_of(record)
