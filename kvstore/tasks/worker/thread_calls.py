"""Runs ordinary task functions in threads.

A thread cannot be cancelled. If its attempt is stopped, it is *abandoned*: it keeps running, and its outcome is
discarded. Soon after its `run_timeout`, a `TimeLimit` cancels the coroutine that the thread runs for the task, if there
is one.

So a coroutine task with a thread of its own, as under Django, is cancelled three seconds after its time limit.
"""

import asyncio
import time
from collections.abc import Callable
from contextvars import copy_context
from typing import final

from kvstore.tasks.attempt.call import FunctionCall
from kvstore.tasks.attempt.outcome import Outcome
from kvstore.tasks.attempt.time_limit import TimeLimit
from kvstore.tasks.change import Attempt
from kvstore.tasks.threads import Threads
from kvstore.tasks.worker.job import NOT_STARTED, Job


@final
class ThreadCalls:
    """The task functions that are running in threads."""

    def __init__(self, abandoned: set[Attempt]) -> None:
        self.pool = Threads()
        self.running: set[Attempt] = set()  # includes those that are abandoned
        self.abandoned = abandoned  # shared with the runner

    async def run(self, job: Job, call: FunctionCall, cancel_seconds: float) -> Outcome:
        """Run the function. If it is abandoned, its limit expires `cancel_seconds` after its deadline."""
        attempt = call.attempt
        if job.task.run_timeout_ms:
            attempt._time_limit = TimeLimit()
        thread_call = _ThreadCall(self, call)

        self.running.add(attempt)
        try:
            self.pool.start(thread_call.run)
        except BaseException:  # no thread could be started
            self.running.discard(attempt)
            raise

        try:
            return await thread_call.future
        except BaseException:  # the attempt was stopped
            self._abandon(attempt, thread_call, interrupt_at=job.deadline + cancel_seconds)
            raise

    def _abandon(self, attempt: Attempt, thread_call: _ThreadCall, interrupt_at: float) -> None:
        attempt.is_cancelled = True
        if attempt not in self.running:
            return
        self.abandoned.add(attempt)
        loop = thread_call.loop
        thread_call.future = loop.create_future()  # the first future was cancelled with the attempt
        attempt._leftovers += (thread_call.future,)
        if attempt._time_limit is not None:
            loop.call_later(interrupt_at - time.monotonic(), attempt._time_limit.expire)


@final
class _ThreadCall:
    """Takes one call to a thread, and its outcome back to the event loop. The methods run in the order shown."""

    def __init__(self, calls: ThreadCalls, call: FunctionCall) -> None:
        self.loop = asyncio.get_running_loop()
        self.future: asyncio.Future[Outcome] = self.loop.create_future()
        self._calls = calls
        self._call = call
        self._context = copy_context()
        self._outcome: Outcome = NOT_STARTED

    def run(self) -> Callable[[], None]:
        """In the thread: call the function. The pool calls the returned callback once the thread counts as idle."""
        attempt = self._call.attempt
        if not attempt.is_cancelled:
            self._outcome = self._context.run(self._call.run)
        self._calls.running.discard(attempt)
        return self._wake_loop

    def _wake_loop(self) -> None:
        try:  # noqa: SIM105 -- `suppress` would take three more calls for each task
            self.loop.call_soon_threadsafe(self._deliver)
        except RuntimeError:  # the loop is closed
            pass

    def _deliver(self) -> None:
        """On the event loop: pass the outcome on. That of an abandoned thread only shows that it has ended."""
        self._calls.abandoned.discard(self._call.attempt)
        if not self.future.cancelled():
            self.future.set_result(self._outcome)
