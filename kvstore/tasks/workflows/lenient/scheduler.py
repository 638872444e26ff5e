"""Chooses what a run does next if its code may have changed: deliver an entry, run an added call, or be cancelled.

A replayed call *claims* its *record*, the first journal entry that an earlier attempt wrote for it.

    journal            new code
    1  STEP reserve    await step(reserve)
                       await wait_for("approval")    # added
    2  STEP ship       await step(ship)

At the wait, record 2 is unclaimed. A *probe*, which is a trial replay that skips added waits, shows that the code still
calls `ship`. So the deliveries pause until the wait has ended, and the wait is *backdated*: its entries get the *rank*
1.5. Entries are delivered by rank, which is otherwise their number.

A call that has moved to another asyncio task, or a sleep whose duration has changed, *adopts* its old record.

A client's cancellation is *pending* until stage 3:

    1. `_may_start` holds back new steps. The run is *drained* when no waiting call has to finish first.
    2. `_begin_cancellation` cancels the children, and writes a CANCELLING entry.
    3. `_deliver_or_cancel` raises `Cancelled` in the waiting calls, when that entry's turn has come.
    4. `_spread_cancellation` carries it through the other asyncio tasks, up to `root`, the function's own.
"""

from abc import abstractmethod
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Final

from kvstore.tasks.workflows.engine.deliveries import FIRST_EVENT
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import describe, went_astray
from kvstore.tasks.workflows.engine.scheduler import Scheduler
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.lenient.cancellation.phases import Phase
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.forecast import ProbeResult
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.lenient.run import LenientRun
from kvstore.tasks.workflows.lenient.sleeps import ChangedSleeps

NO_ENTRY: Final = inf  # the next rank when nothing can be delivered


class LenientScheduler(Scheduler):
    """`Scheduler.advance` calls `_deliver_next` until that returns False, then `_start_actions`, and repeats both."""

    run: LenientRun
    replay: LenientReplay
    deliveries: LenientDeliveries

    @abstractmethod
    async def _probe(self) -> ProbeResult:
        """Find out which records the code still claims once its added calls have ended."""

    @property
    def _is_done_claiming(self) -> bool:
        """Whether the unclaimed records are left over for good.

        They are not while a step is about to start or an added call is waiting, since their calls may follow it.
        """
        if self.is_finished or self.replay.is_past_all_records:
            return True
        if self.actions.steps.ready:
            return False
        return not any(_is_added(operation_of(request)) for request in self.deliveries.requests)

    # Delivering entries

    async def _deliver_next(self) -> bool:
        """Make one move, after which the run's asyncio tasks go on. Returns False if there is nothing to do."""
        run = self.run
        self.replay.note_blocked()  # this method is called only when all of the run's tasks are blocked
        if self._spread_cancellation():
            return True

        # *Events* are signals and the ends of children. They must not overtake a pending cancellation, and once the
        # function has ended, its remaining tasks get none at all.
        events_blocked_from = FIRST_EVENT if run.root.done() else run.cancellation.events_blocked_from
        rank = self.deliveries.adopt_until_next_rank(events_blocked_from)
        if self.replay.unclaimed:
            must_choose_again = await self._probe_or_adopt_sleep(rank)
            if must_choose_again:
                return True

        is_paused = run.insertions.pause_before(rank, has_function_ended=run.root.done())
        if not is_paused:
            return self._deliver_or_cancel(rank)
        return self._deliver_while_paused(events_blocked_from)

    def _deliver_while_paused(self, events_blocked_from: float) -> bool:
        """Deliver only an event for the backdated call, or the cancellation. Returns False if there is neither."""
        if self.deliveries.deliver_event_early(events_blocked_from):
            return True
        return self._deliver_or_cancel(NO_ENTRY)

    def _spread_cancellation(self) -> bool:
        """Pass `Cancelled` on to further asyncio tasks, unless one is undoing its work. Returns whether it did."""
        if not self.run.is_cancelled or self.deliveries.compensations:
            return False
        return self.run.unwinding.advance()

    def _deliver_or_cancel(self, rank: float) -> bool:
        """Deliver the entry of this rank, or the cancellation if it comes first. Returns False if there is neither."""
        if self._is_cancelled_before(rank):
            self.run.is_cancelled = True
            self.run.is_root_cancelled = not self.run.root.done()
            self.run.cancellation.raise_in_operations()
            return True
        if rank == NO_ENTRY:
            return False

        entry = self.deliveries.deliver()
        is_backdated = rank != int(rank)  # it lies between two entry numbers
        if not is_backdated:  # a backdated entry is newer than those that follow it
            self._advance_time_to(entry)
        return True

    def _is_cancelled_before(self, rank: float) -> bool:
        """Whether the turn of the CANCELLING entry has come."""
        cancelling_number = self.journal.index.cancelling_at  # the entry's number, or 0 if there is none
        if not cancelling_number or cancelling_number >= rank:
            return False
        return not self.is_finished and self.run.cancellation.is_drained

    async def _probe_or_adopt_sleep(self, rank: float, /) -> bool:
        """If the next delivery would skip an unclaimed record, run a probe, or give the record to a changed sleep.

        Returns whether it has done either, so that the next entry must be chosen again.
        """
        if not self.run.insertions.would_skip_record(rank):
            return False

        forecast = self.run.forecast
        if forecast.probe is None or forecast.is_outdated(forecast.probe):
            forecast.probe = await self._probe()
            return True
        return ChangedSleeps(self.journal, self.replay, self.deliveries, forecast.probe).adopt_one()

    # Starting steps and writes

    def _start_actions(self) -> None:
        """Start the ready steps and writes. If a cancellation is due, begin it instead, once nothing is running."""
        cancellation = self.run.cancellation
        is_cancellation_due = not self.actions.steps.running and cancellation.is_drained
        if is_cancellation_due:
            if not self.actions.writes.running:  # otherwise, the end of the write wakes the scheduler again
                self._begin_cancellation()
        elif cancellation.phase is not Phase.CANCELLING_CHILDREN:
            self.actions.start_ready(self._may_start)

    def _begin_cancellation(self) -> None:
        """Cancel the run's children in the background. That ends with a CANCELLING entry, which raises `Cancelled`."""
        self._refuse_cancellation_in_past()
        timeline_note = self.run.cancellation.begin_cancelling_children()
        self.actions.start(partial(self._cancel_children, timeline_note), self.actions.steps, copy_context())

    def _refuse_cancellation_in_past(self) -> None:
        """Fail the run if it would be cancelled at a wait that new code has added before completed calls.

        Raising `Cancelled` at that wait would skip the compensation of those calls.
        """
        if self.run.root.done():
            return
        record = self.run.forecast.find_completed_call_after_added_wait()
        if record is not None:
            past = f"entry {record.number} of the journal, {describe(record)}"
            raise RunStopped(went_astray(line="", difference=f"it is cancelled at a wait that was added before {past}"))

    def _may_start(self, request: EntryRequest) -> bool:
        """Whether a step or a write may start. A pending cancellation or a pause holds most of them back."""
        is_stopped = request.is_effect and self.run.cancellation.is_pending
        if is_stopped and not self.run.cancellation.must_wait_for(request):
            return False
        return super()._may_start(request) and self.run.insertions.may_start(request)


def _is_added(operation: LenientOperation) -> bool:
    """Whether new code has added this waiting operation."""
    if operation.is_inserted:
        return True
    return not operation.has_record and operation.kind != "result"  # waiting for a child's result leaves no record
