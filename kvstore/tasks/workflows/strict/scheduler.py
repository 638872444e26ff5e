"""Drives a run of a workflow with `strict=True`, and fails it if its replay differs from its journal.

The run's entries have *stamps* with a *fingerprint*, which is a hash of the run's state. Before each delivery of an
entry, the replay is compared with them. Steps start only when nothing is left to deliver, so a replay that differs has
no effect. A *branch* is one of the run's asyncio tasks, and `root` is the branch of the workflow's function.
"""

from typing import Final, final

from kvstore.pb.tasks_pb2 import JournalEntry, Suspension
from kvstore.tasks.workflows.engine.deliveries import FIRST_EVENT
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.scheduler import Scheduler
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal.entries import NOTE, Kind
from kvstore.tasks.workflows.loop.spinning import SPIN_SECONDS
from kvstore.tasks.workflows.strict.cancellation import (
    deliver_cancellation,
    must_cancel_children,
    pending_cancel_number,
)
from kvstore.tasks.workflows.strict.deliveries import StrictDeliveries
from kvstore.tasks.workflows.strict.differences import DifferenceFinder
from kvstore.tasks.workflows.strict.replay import END_OF_JOURNAL, StrictReplay
from kvstore.tasks.workflows.strict.run import StrictRun
from kvstore.tasks.workflows.strict.stamps import NO_FINGERPRINT, Stamp

STRAGGLER_SECONDS: Final = 10.0  # how long a replay waits for a branch that polls, or that awaits a foreign thread


@final
class StrictScheduler(Scheduler):
    """`Scheduler.advance` calls `_deliver_next` until that returns False, then `_start_actions`, and repeats both."""

    run: StrictRun
    replay: StrictReplay
    deliveries: StrictDeliveries

    def __init__(self, run: StrictRun) -> None:
        super().__init__(run)
        self._differences = DifferenceFinder(run.journal, run.replay, run.deliveries, run.loop.branches)

    # Delivering entries

    async def _deliver_next(self) -> bool:
        """Compare the replay with the journal, and deliver the next entry. Returns False if there is none."""
        number = self._next_number()
        if self._differences.check_up_to(number) is not None:
            number = await self._await_stragglers()  # raises if the difference remains
        # Earlier attempts may have passed this point without a fingerprint, as code without `strict=True` does. Then
        # the calls that are waiting here are the only sign of changed code.
        if self.replay.is_in_unverified_past:
            self.run.unverified_past.note_blocked_replay(has_function_ended=self.run.root.done())

        if number == END_OF_JOURNAL:
            # The next entries record this state, unless it depends on timing, which a replay could not repeat.
            fingerprint = self.deliveries.fingerprint if self.run.is_repeatable else NO_FINGERPRINT
            self.run.stamp = Stamp(self.journal.last_number, fingerprint)
            return False
        if number == pending_cancel_number(self.run):
            deliver_cancellation(self.run)
        else:
            self._advance_time_to(self.deliveries.deliver())
        return True

    def _next_number(self) -> float:
        """Return the number of the next entry to deliver, or END_OF_JOURNAL, which is above all numbers."""
        if self.run.root.done():  # the remaining branches must not consume signals
            # blocks all signals and ends of children
            delivery = self.deliveries.select_next(events_blocked_from=FIRST_EVENT)
        else:
            delivery = self.deliveries.select_next()
        # In a strict run, a delivery's rank is simply its entry's number.
        requested_number = END_OF_JOURNAL if delivery is None else delivery.rank
        cancel_number = pending_cancel_number(self.run)
        if cancel_number is None:
            return requested_number
        return min(requested_number, cancel_number)

    async def _await_stragglers(self) -> float:
        """Give branches that poll or await a thread time to catch up with the journal.

        Returns the next entry's number once the replay agrees with the journal. Raises `RunStopped` if it does not.
        """
        deadline = self.run.loop.host.time() + STRAGGLER_SECONDS
        while True:
            number = self._next_number()
            failure = self._differences.check_up_to(number)
            if failure is None:
                return number
            if not self._may_wake_without_entry or self.run.loop.host.time() > deadline:
                raise RunStopped(failure)
            await self._wait_for_change(SPIN_SECONDS)
            await self._run_branches()

    # Suspending

    async def advance(self) -> Suspension | None:
        """Run the function until it has finished (None), or must wait without a worker (a `Suspension`).

        Some progress leads to no new entry, as when one of two branches ends. Before the run is suspended, such
        progress gets an entry that holds only a stamp, so that later replays are compared with it too.
        """
        while True:
            suspension = await super().advance()
            if suspension is None:
                return None
            if not self._has_unstamped_progress():
                break
            stamp_entry = JournalEntry(kind=Kind.VALUE, key=NOTE, name="checkpoint", numbers=self.run.stamp.numbers())
            await self.journal.write(stamp_entry)

        if self._is_leaving_steps_to_next_worker:
            self._keep_unstarted_steps_out_of_past(suspension)
        return suspension

    def _keep_unstarted_steps_out_of_past(self, suspension: Suspension) -> None:
        """Keep the next worker from mistaking the steps that this one has not started for changed code.

        If the newest entries were written without `strict=True`, there is no fingerprint. The next worker then expects
        an entry for each call before `suspension.seen`, so that number must not advance.
        """
        if self.replay.follows_lenient_code:
            suspension.seen = self.journal.past.suspended_at  # the entry number that the previous suspension reported

    def _has_unstamped_progress(self) -> bool:
        """Whether an operation has ended since the newest fingerprint in the journal was taken."""
        last_end = self.deliveries.last_end_number
        if not last_end or self.run.stamp.fingerprint == NO_FINGERPRINT:
            return False
        if self._is_leaving_steps_to_next_worker:  # the run is not waiting: another worker continues it at once
            return False

        for entry in reversed(self.journal.entries):
            if entry.number <= last_end:
                break  # older entries cannot have a later stamp
            if Stamp.of(entry).taken_after >= last_end:
                return False  # this stamp already covers the operation's end
        return True

    # Starting steps and writes

    @property
    def is_finished(self) -> bool:
        return super().is_finished and not must_cancel_children(self.run)

    def _start_actions(self) -> None:
        if must_cancel_children(self.run):
            self.run.child_canceller.start_if_ready(self._cancel_children)
        started_requests = self.actions.start_ready(self._may_start)
        self.run.child_canceller.track_submissions(started_requests)

    def _may_start(self, request: EntryRequest) -> bool:
        if not super()._may_start(request):
            return False
        # A cancelled run starts its cleanup steps and new children only once its earlier children are cancelled.
        must_wait = request.is_effect and must_cancel_children(self.run)
        return not must_wait
