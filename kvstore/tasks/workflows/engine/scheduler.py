"""Drives a workflow run during one attempt, until its function has finished or the run can be suspended.

Each call of a step, a child, a sleep or a wait *requests* a journal entry, and may have an *action* that writes it.
Whenever all *branches* (the run's asyncio tasks) are blocked, the scheduler does the first of these that it can:

1. It delivers the oldest entry that is requested.
2. It starts the actions. Since this comes second, a replay does not start a step that had lost a race.
3. If no action is running either, it suspends the run.

A scheduler lasts for one attempt. What must outlast a suspension is kept in the `Run`.
"""

import asyncio
from abc import ABC, abstractmethod
from functools import partial
from itertools import count, islice
from typing import Final

from kvstore.common import timeouts
from kvstore.pb.tasks_pb2 import JournalEntry, Suspension
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.engine.actions import ACTIONS_MAX
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.run import Run

DELIVERIES_MAX: Final = 200  # a replay yields to the worker's event loop after this many entries
REASONS_MAX: Final = 10  # a suspension names at most this many things that the run waits for
REASON_LENGTH_MAX: Final = 1000
BLOCKED_LINES_MAX: Final = 5  # the error for a deadlock names at most this many lines of code
IDLE_SECONDS_MIN: Final = 0.001
DUE_AT_ONCE_MS: Final = 1  # a time in the past; 0 would suspend the run without a limit


class Scheduler(ABC):
    """The main loop. The subclasses in strict/ and lenient/ add the handling of changed code and of a cancellation."""

    def __init__(self, run: Run) -> None:
        self.run = run
        self.journal = run.journal
        self.replay = run.replay
        self.deliveries = run.deliveries
        self.actions = run.actions

    async def advance(self) -> Suspension | None:
        """Run the function until it has finished (None), or can be suspended. Raises `RunStopped`."""
        while True:
            await self.deliver_all()
            if not self.is_finished:
                self._start_actions()
            if not self.actions.is_any_running:
                if self.is_finished:
                    return None
                can_suspend = self._is_leaving_steps_to_next_worker or not self._may_wake_without_entry
                if can_suspend:
                    return self._suspension()
            await self._idle()

    async def deliver_all(self) -> None:
        """Let the branches run and deliver entries until none is left. Then make the due actions ready to start."""
        for delivered in count(1):
            await self._run_branches()
            if not await self._deliver_next():
                break
            if delivered % DELIVERIES_MAX == 0:
                await asyncio.sleep(0)
        # A dry run, which replays without effects, does not follow the real clock.
        if self.actions.next_due_ms() and not self.journal.store.is_dry:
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
            async with timeouts.timeout(seconds):
                return await self.run.changed.wait()
        except TimeoutError:
            return False

    @property
    def is_finished(self) -> bool:
        """Whether the function has ended, and its remaining branches are only waiting."""
        are_all_requests_waits = len(self.deliveries.requests) == self.deliveries.wait_count
        return self.run.root.done() and are_all_requests_waits

    @property
    def _may_wake_without_entry(self) -> bool:
        """Whether a branch may go on without an entry, because it spins or awaits a foreign thread."""
        return self.run.loop.is_busy or bool(self.run.loop.branches.awaiting_untracked)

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

    # For subclasses to implement

    @abstractmethod
    async def _deliver_next(self) -> bool:
        """Deliver an entry or the cancellation to the blocked branches. Returns False if there is nothing."""

    @abstractmethod
    def _start_actions(self) -> None:
        """Start the ready actions that `_may_start` allows."""

    # For subclasses to call

    def _may_start(self, request: EntryRequest) -> bool:
        if not request.is_effect:  # it neither runs a step nor starts a child
            return True
        if request.operation.is_handling_error and self.actions.interrupted:
            return False  # compensation must not overtake an interrupted step that is still running
        return not self.journal.store.is_stopping()

    def _advance_time_to(self, entry: JournalEntry) -> None:
        """Set the clock of the run's event loop by a delivered entry. The clock starts with the run's first call."""
        loop = self.run.loop
        if loop.origin_ms is None and entry.key:  # a signal has no key, and may be older than the run's start
            loop.origin_ms = entry.time_ms - entry.took_ms
        if loop.origin_ms is not None:
            loop.seconds = max(loop.seconds, (entry.time_ms - loop.origin_ms) / 1000)

    async def _cancel_children(self, note: str = "") -> None:
        """Cancel the unfinished children, and then write the CANCELLING entry."""
        slots = asyncio.Semaphore(ACTIONS_MAX)

        async def cancel(id_: str) -> None:
            async with slots:
                await self.journal.store.cancel_child(id_)

        await asyncio.gather(*map(cancel, self.journal.index.children.values()))
        await self.journal.write(JournalEntry(kind=Kind.CANCELLING, key="cancelling", data=note.encode()))
