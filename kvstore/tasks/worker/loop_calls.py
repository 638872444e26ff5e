"""Runs coroutine functions on the worker's event loop.

A coroutine is stopped by cancelling it. One that ignores its cancellation is *abandoned*: it keeps running, and its
outcome is discarded. One that blocks the loop beyond its `run_timeout` is interrupted by a signal from the `Keeper`,
a process that watches the worker.

That signal is SIGURG, and it needs the loop to run in the main thread, as it does in `kvstore worker`.
"""

import asyncio
import math
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import final

from kvstore.tasks.attempt.call import FunctionCall
from kvstore.tasks.attempt.outcome import Failure, Outcome, Success
from kvstore.tasks.change import Attempt, running
from kvstore.tasks.processes.keeper import Keeper
from kvstore.tasks.processes.keeper_main import INTERRUPT_SIGNAL
from kvstore.tasks.worker.job import Job


@final
class LoopCalls:
    """The task functions that are running on the event loop."""

    def __init__(self, keeper: Keeper, abandoned: set[Attempt]) -> None:
        self._keeper = keeper
        self._abandoned = abandoned  # shared with the runner
        self._jobs: dict[Attempt, Job] = {}

    @property
    def earliest_deadline(self) -> float:
        return min([job.deadline for job in self._jobs.values()], default=math.inf)

    async def run(self, job: Job, call: FunctionCall, cancel_seconds: float) -> Outcome:
        """Run the function in an asyncio task of its own. After a cancellation, it has `cancel_seconds` to end."""

        def forget(_: object) -> None:
            del self._jobs[call.attempt]
            self._abandoned.discard(call.attempt)

        self._keeper.announce(job.deadline, needs_heartbeats=False)
        self._jobs[call.attempt] = job
        task = asyncio.create_task(call.run_async())
        task.add_done_callback(forget)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            await self._cancel(task, call.attempt, cancel_seconds)
            has_outcome = task.done() and not task.cancelled()
            if has_outcome and job.stop_outcome is not None:
                return _outcome_after_stop(task.result(), job.stop_outcome)
            raise

    async def _cancel(self, task: asyncio.Task[Outcome], attempt: Attempt, wait_seconds: float) -> None:
        attempt.is_cancelled = True
        if task.cancel():
            self._abandoned.add(attempt)  # until the task ends
            attempt._leftovers += (task,)
            await asyncio.wait([task], timeout=wait_seconds)

    @contextmanager
    def interrupting(self) -> Iterator[None]:
        """Handle the keeper's signal during the block, unless it has a handler or this is not the main thread."""

        def interrupt(*_: object) -> None:
            attempt = running.get(None)  # the attempt whose code the signal has interrupted
            if attempt is None or asyncio.current_task() is None:
                return
            job = self._jobs.get(attempt)
            if job is not None and time.monotonic() > job.deadline:
                raise asyncio.CancelledError(f"{job.timeout_failure().error}, and blocked the event loop")

        is_free = signal.getsignal(INTERRUPT_SIGNAL) == signal.SIG_DFL
        if not is_free or threading.current_thread() is not threading.main_thread():
            yield
            return
        signal.signal(INTERRUPT_SIGNAL, interrupt)
        try:
            yield
        finally:
            signal.signal(INTERRUPT_SIGNAL, signal.SIG_DFL)


def _outcome_after_stop(own_outcome: Outcome, stop_outcome: Failure) -> Outcome:
    """A function that has still returned keeps its success. Otherwise its traceback shows where it was stopped."""
    if isinstance(own_outcome, Success):
        return own_outcome
    return replace(stop_outcome, traceback=own_outcome.traceback)
