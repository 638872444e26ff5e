"""Drives a workflow run during one attempt, until its function has finished or the run can be suspended.

Each call of a step, a child, a sleep or a wait *requests* a journal entry, and may have an *action* that writes it.
Whenever all *branches* (the run's asyncio tasks) are blocked, the scheduler does the first of these that it can:

1. It delivers the oldest entry that is requested.
2. It starts the actions. Since this comes second, a replay does not start a step that had lost a race.
3. If no action is running either, it suspends the run.

Before each delivery, it compares the replay with the journal (differences.py). Steps start only when nothing is left to
deliver, so a replay that differs has no effect.

A scheduler lasts for one attempt. What must outlast a suspension is kept in the `Run`.
"""

import asyncio
from functools import partial
from itertools import count, islice
from typing import Final, final

from kvstore.pb.tasks_pb2 import JournalEntry, Suspension
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.engine.actions import ACTIONS_MAX
from kvstore.tasks.workflows.engine.differences import DifferenceFinder
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.lenient import follows_lenient_code
from kvstore.tasks.workflows.engine.replay import END_OF_JOURNAL
from kvstore.tasks.workflows.engine.stamps import NO_FINGERPRINT, Stamp
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal.entries import NOTE, Kind
from kvstore.tasks.workflows.loop.spinning import SPIN_SECONDS
from kvstore.tasks.workflows.run import Run

DELIVERIES_MAX: Final = 200  # a replay yields to the worker's event loop after this many entries
REASONS_MAX: Final = 10  # a suspension names at most this many things that the run waits for
REASON_LENGTH_MAX: Final = 1000
BLOCKED_LINES_MAX: Final = 5  # the error for a deadlock names at most this many lines of code
IDLE_SECONDS_MIN: Final = 0.001
DUE_AT_ONCE_MS: Final = 1  # a time in the past; 0 would suspend the run without a limit
STRAGGLER_SECONDS: Final = 10.0  # how long a replay waits for a branch that polls, or that awaits a foreign thread


@final
class Scheduler:
    def __init__(self, run: Run) -> None:
        self.run = run
        self.journal = run.journal
        self.replay = run.replay
        self.deliveries = run.deliveries
        self.actions = run.actions
        self._differences = DifferenceFinder(run.journal, run.replay, run.deliveries, run.loop.branches)

    async def advance(self) -> Suspension | None:
        """Run the function until it has finished (None), or must wait without a worker (a `Suspension`).

        Raises `RunStopped` if the attempt ends otherwise.

        Some progress leads to no new entry, as when one of two branches ends. Before the run is suspended, such
        progress gets an entry that holds only a stamp, so that later replays are compared with it too.
        """
        while True:
            suspension = await self._run_until_idle()
            if suspension is None:
                return None
            if not self._has_unstamped_progress():
                break
            await self._write_checkpoint()

        if self._is_leaving_steps_to_next_worker:
            self._keep_unstarted_steps_out_of_past(suspension)
        return suspension

    async def _run_until_idle(self) -> Suspension | None:
        while True:
            await self.deliver_all()
            if not self._is_finished:
                self._start_actions()
            if not self.actions.is_any_running:
                if self._is_finished:
                    return None
                can_suspend = self._is_leaving_steps_to_next_worker or not self._may_wake_without_entry
                if can_suspend:
                    return self._suspension()
            await self._idle()

    @property
    def _is_finished(self) -> bool:
        """Whether the function has ended, and its remaining branches are only waiting."""
        are_all_requests_waits = len(self.deliveries.requests) == self.deliveries.wait_count
        return self.run.root.done() and are_all_requests_waits and not self._must_cancel_children

    async def _idle(self) -> None:
        """Wait until something has changed or an action is due. If nothing happens, read the new entries."""
        seconds = self.run.poll_seconds
        if due_ms := self.actions.next_due_ms():
            seconds = min(seconds, (due_ms - self.journal.clock.now_ms()) / 1000)
        if not await self._wait_for_change(max(seconds, IDLE_SECONDS_MIN)):
            await self.journal.refresh()

    async def _wait_for_change(self, seconds: float) -> bool:
        """Wait until something wakes the run. Returns False if the time has run out first."""
        try:
            async with asyncio.timeout(seconds):
                return await self.run.changed.wait()
        except TimeoutError:
            return False

    # Delivering entries

    async def deliver_all(self) -> None:
        """Let the branches run and deliver entries until none is left. Then make the due actions ready to start."""
        if failure := self._differences.check_order():
            raise RunStopped(failure)
        for delivered in count(1):
            await self._run_branches()
            if not await self._deliver_next():
                break
            if delivered % DELIVERIES_MAX == 0:
                await asyncio.sleep(0)
        if self.actions.next_due_ms():
            self.actions.advance_to(self.journal.clock.now_ms())

    async def _run_branches(self) -> None:
        """Let the branches run until they are blocked, or turn out to spin without ever blocking."""
        run = self.run
        while True:
            run.changed.clear()
            run.loop.run_ready()
            if run.stop_error is not None:
                raise run.stop_error

            run.spin_detector.note_round(is_busy=run.loop.is_busy)
            if run.spin_detector.may_block_soon:  # a branch is still busy: let other runs have a turn, then go on
                await asyncio.sleep(0)
            elif run.loop.host_calls:  # a branch has passed a call to the worker's event loop
                await run.loop.finish_host_call()
            else:
                break
        if self._may_wake_without_entry:
            run.is_repeatable = False  # the order of events now depends on timing, so a replay may see another

    @property
    def _may_wake_without_entry(self) -> bool:
        """Whether a branch may go on without an entry, because it spins or awaits a foreign thread."""
        return self.run.loop.is_busy or bool(self.run.loop.branches.bare_futures)

    async def _deliver_next(self) -> bool:
        """Compare the replay with the journal, and deliver the next entry. Returns False if there is none."""
        number = self._next_number()
        if self._differences.check_up_to(number) is not None:
            number = await self._await_stragglers()  # raises if the difference remains
        # Earlier attempts may have passed this point without a fingerprint, as lenient code (lenient.py) does. Then
        # the calls that are waiting here are the only sign of changed code.
        if self.replay.is_in_unverified_past:
            self.run.unverified_past.note_blocked_replay(has_function_ended=self.run.root.done())

        if number == END_OF_JOURNAL:
            # The next entries record this state, unless it depends on timing, which a replay could not repeat.
            fingerprint = self.deliveries.fingerprint if self.run.is_repeatable else NO_FINGERPRINT
            self.run.stamp = Stamp(self.journal.last_number, fingerprint)
            return False
        if number == self._pending_cancel_number:
            self._deliver_cancellation()
        else:
            self._advance_time_to(self.deliveries.deliver())
        return True

    def _next_number(self) -> float:
        """Return the number of the next entry to deliver, or END_OF_JOURNAL, which is above all numbers."""
        # Once the function has ended, its remaining branches must not consume signals.
        delivery = self.deliveries.select_next(blocks_events=self.run.root.done())
        requested_number = END_OF_JOURNAL if delivery is None else delivery.entry.number
        return min(requested_number, self._pending_cancel_number or END_OF_JOURNAL)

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

    def _advance_time_to(self, entry: JournalEntry) -> None:
        """Set the clock of the run's event loop by a delivered entry. The clock starts with the run's first call."""
        loop = self.run.loop
        if loop.origin_ms is None and entry.key:  # a signal has no key, and may be older than the run's start
            loop.origin_ms = entry.time_ms - entry.took_ms
        if loop.origin_ms is not None:
            loop.seconds = max(loop.seconds, (entry.time_ms - loop.origin_ms) / 1000)

    # Starting steps and writes

    def _start_actions(self) -> None:
        if self._must_cancel_children:
            self.run.child_canceller.start_if_ready(self._cancel_children)
        started_requests = self.actions.start_ready(self._may_start)
        self.run.child_canceller.track_submissions(started_requests)

    def _may_start(self, request: EntryRequest) -> bool:
        if not request.is_effect:  # it neither runs a step nor starts a child
            return True
        if request.operation.is_handling_error and self.actions.interrupted:
            return False  # compensation must not overtake an interrupted step that is still running
        if self._must_cancel_children:
            return False  # a child that started before that would be cancelled with the others
        return not self.journal.store.is_stopping()

    # Cancelling, in the stages that cancellation.py describes

    @property
    def _pending_cancel_number(self) -> int | None:
        """The number of the CANCEL entry that has yet to be delivered, if there is one."""
        if self.run.is_cancelled or self.run.root.done():
            return None
        cancel_numbers = self.journal.index.cancel_requests
        return cancel_numbers[0] if cancel_numbers else None

    def _deliver_cancellation(self) -> None:
        self.replay.note_delivery(self.journal.index.cancel_requests[0])
        self.run.is_cancelled = True
        self.run.is_root_cancelled = self.run.root.cancel()

    @property
    def _must_cancel_children(self) -> bool:
        """Whether the cancellation is delivered, but not yet propagated."""
        return self.run.is_cancelled and not self.journal.index.cancelling_at

    async def _cancel_children(self) -> None:
        """Cancel the unfinished children, and then write the CANCELLING entry."""
        slots = asyncio.Semaphore(ACTIONS_MAX)

        async def cancel(id_: str) -> None:
            async with slots:
                await self.journal.store.cancel_child(id_)

        if follows_lenient_code(self.journal):  # otherwise a replay would take this cancellation for one of that code
            await self._write_checkpoint()
        await asyncio.gather(*map(cancel, self.journal.index.children.values()))
        await self.journal.write(JournalEntry(kind=Kind.CANCELLING, key="cancelling"))

    # Suspending

    @property
    def _is_leaving_steps_to_next_worker(self) -> bool:
        """Whether the worker is stopping, and leaves the next steps to another one."""
        return bool(self.actions.steps.ready) and self.journal.store.is_stopping()

    def _suspension(self) -> Suspension:
        """Return what the run waits for."""
        suspension = partial(Suspension, seen=self.journal.last_number, received_signals=self.journal.received_signals)
        if self._is_leaving_steps_to_next_worker:
            return suspension(until_ms=DUE_AT_ONCE_MS, reason="another worker")
        self._raise_if_deadlocked()
        reason = "; ".join(islice(self.deliveries.reasons, REASONS_MAX))
        return suspension(until_ms=self.actions.next_due_ms(), reason=reason[:REASON_LENGTH_MAX])

    def _raise_if_deadlocked(self) -> None:
        if self.deliveries.requests:
            return
        lines = sorted({branch.blocked_line() for branch in self.run.loop.branches.live})
        where = ", ".join(lines[:BLOCKED_LINES_MAX])
        problem = f"the workflow is blocked at {where}, and no step, timer or signal can wake it"
        raise RunStopped(Failure(f"{problem}; do I/O, and take locks that runs share, in a step", is_final=True))

    def _keep_unstarted_steps_out_of_past(self, suspension: Suspension) -> None:
        """Keep the next worker from mistaking the steps that this one has not started for changed code.

        If the newest entries are those of lenient code, there is no fingerprint. The next worker then expects
        an entry for each call before `suspension.seen`, so that number must not advance.
        """
        if follows_lenient_code(self.journal):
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

    async def _write_checkpoint(self) -> None:
        """Write an entry that holds only the run's stamp."""
        numbers = self.run.stamp.numbers()
        await self.journal.write(JournalEntry(kind=Kind.VALUE, key=NOTE, name="checkpoint", numbers=numbers))
