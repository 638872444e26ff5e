"""Pauses a replay while it runs a call that new code has inserted into the past of a run.

Suppose that `charge` has won a race against a timeout, and that new code calls `audit` before it:

    1  SLEEP      the timeout begins
    2  STEP       charge
    3  TIMEOUT    the timeout fires, during a later call
    4  STEP       audit, which this attempt writes

While `audit` runs, `charge` has not been called, so nothing waits for entry 2. If the replay went on, it would deliver
entry 3, and the timeout would win.

So `audit` is *backdated* to 2: its entries count as if they came just before entry 2, in this replay and in all later
ones. Until it has ended, the replay *pauses*: no later entry is delivered, and nothing else starts.

A replayed call (an *operation*) *claims* its *record*, the first entry that an earlier attempt wrote for it. Entry 2 is
a *missed record*: the next delivery would skip it, although the function may still claim it. The *cursor* is the number
of the newest delivered entry, and "here" means right after the cursor. A *branch* is an asyncio task of the run.
"""

from collections.abc import Iterator
from typing import final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.forecast import Forecast
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.records import backdating_of, has_branch_id
from kvstore.tasks.workflows.lenient.replay import LenientReplay


@final
class Insertions:
    """Before each delivery: finds a missed record, backdates the calls that precede it, and decides on a pause.

    A delivery's *rank* is its entry's number, or 1.5 for an entry that is backdated to 2. A *request* stands for an
    operation that is waiting for an entry.
    """

    def __init__(
        self, journal: Journal, replay: LenientReplay, deliveries: LenientDeliveries, forecast: Forecast
    ) -> None:
        self._journal = journal
        self._replay = replay
        self._position = replay.position
        self._deliveries = deliveries
        self._calls_without_record = deliveries.adoption
        self._forecast = forecast  # knows which recorded calls the new code still makes
        self._is_paused = False

    def may_start(self, request: EntryRequest) -> bool:
        return not self._is_paused or self._position.is_backdated_here(operation_of(request))

    def pause_before(self, rank: float, *, has_function_ended: bool) -> bool:
        """Backdate the new calls that precede a missed record. Returns whether the delivery must wait for them."""
        if not self._position.is_beyond_cursor(rank):
            return False
        # Once the function has ended, its remaining tasks get no signals, so a pause for their waits would never end.
        missed = None if has_function_ended else self._find_missed_record(rank)
        self._backdate_and_update_pause(missed)
        return self._is_paused

    def would_skip_record(self, rank: float) -> bool:
        """Whether the delivery would skip a record that the function may claim once a new call has ended."""
        may_have_insertion = self._calls_without_record.has_requests or self._position.is_any_backdated_here
        if not may_have_insertion or not self._position.is_beyond_cursor(rank):
            return False
        return self._replay.next_unclaimed(self._position.cursor) < self._search_limit(rank)

    def _search_limit(self, rank: float) -> float:
        """Return where the search for a missed record ends: at the delivery, or at an earlier cancellation."""
        cancellation_number = self._calls_without_record.limit  # infinity if no cancellation lies ahead
        return min(rank, cancellation_number)

    def _find_missed_record(self, rank: float) -> JournalEntry | None:
        if not self.would_skip_record(rank):
            return None
        limit = self._search_limit(rank)
        for record in self._replay.unclaimed.values():
            if record.number >= limit:
                break
            if record.number <= self._position.cursor:
                continue
            if _is_in_order(record) and not self._forecast.is_known_to_be_deleted(record):
                return record
        return None

    def _backdate_and_update_pause(self, missed: JournalEntry | None) -> None:
        if missed is None and not self._position.is_any_backdated_here:
            self._is_paused = False
            return

        if missed is not None:
            self._backdate_calls_before(missed)
        self._is_paused = any(self._may_pause_for(operation, missed) for operation in self._backdated_here())
        if self._is_paused:
            self._backdate_inserted_timeouts()

    # Which calls are backdated

    def _backdated_here(self) -> list[LenientOperation]:
        open_calls = map(operation_of, self._deliveries.requests)
        return [operation for operation in open_calls if self._position.is_backdated_here(operation)]

    def _backdate_calls_before(self, missed: JournalEntry) -> None:
        is_step_or_child_backdated = any(operation.has_effect for operation in self._backdated_here())
        if is_step_or_child_backdated:
            return  # the function may come to the record when that step has ended

        inserted = [operation for operation in self._inserted_calls() if self._may_pause_for(operation, missed)]
        for operation in _likely_predecessors(missed, inserted):
            self._position.backdate(operation)

    def _inserted_calls(self) -> Iterator[LenientOperation]:
        """Yield the open calls that the old code has not made."""
        for operation in map(operation_of, self._calls_without_record.candidates()):
            if self._replay.unrecorded.was_in_progress(operation):
                continue  # the old code began this call, but its worker crashed
            if self._calls_without_record.has_match_ahead(operation):
                continue  # the old code made this call in another branch
            yield operation

    def _backdate_inserted_timeouts(self) -> None:
        """Backdate the timeouts that new code has started here. They may enclose the call that the pause is for."""
        for operation in map(operation_of, self._deliveries.requests):
            if not operation.is_timeout or operation.has_entry:
                continue
            was_started_here = operation.called_after == self._position.cursor
            if was_started_here and not self._calls_without_record.has_match_ahead(operation):
                self._position.backdate(operation)

    # Which calls are worth a pause

    def _may_pause_for(self, operation: LenientOperation, missed: JournalEntry | None) -> bool:
        """Whether the replay can afford to wait for the operation. `missed` is None if no record would be skipped."""
        if operation.is_timeout:
            return False  # a timeout does not hold up its branch
        if not operation.is_sleep_or_wait:
            return True  # a step ends by itself
        # A wait may belong to a new branch that listens for ever, so it needs a sign that the run depends on it.
        return missed is not None and self._may_pause_for_wait(operation, missed)

    def _may_pause_for_wait(self, wait: LenientOperation, missed: JournalEntry) -> bool:
        is_cancellation_ahead = any(number > self._position.cursor for number in self._journal.index.cancel_requests)
        if is_cancellation_ahead:
            return False  # a cancellation does not let waits finish
        if self._forecast.is_known_to_be_called(missed):
            return True
        # The forecast is of no help. Pause only if the wait is in the record's own branch, and recorded steps follow.
        return missed.branch == wait.branch.id and self._replay.has_effects_ahead


def _likely_predecessors(record: JournalEntry, operations: list[LenientOperation]) -> list[LenientOperation]:
    """Return the operations in the record's own branch or, if there are none, those that were called last."""
    in_same_branch = [operation for operation in operations if operation.branch.id == record.branch]
    if in_same_branch:
        return in_same_branch
    latest = max([operation.called_after for operation in operations], default=0)
    return [operation for operation in operations if operation.called_after == latest]


def _is_in_order(record: JournalEntry) -> bool:
    """Whether the record's position in the journal shows when its operation was called."""
    if not has_branch_id(record):  # an older worker has written it
        return False
    return not record.is_inserted and not backdating_of(record)
