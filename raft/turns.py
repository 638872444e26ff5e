"""Runs a node's tasks one after the other in a single callback of the event loop.

A task that is woken through a plain future runs in the next iteration, after every socket has been read again. Here a
task that the one before it has woken runs at once, so the message that commits an entry also gets it applied.

Waking never runs anything. The callback comes after the iteration's input has been read, so all of that is one batch,
and no task runs inside its waker. Each task runs at most once in the callback, so they cannot starve the loop. They
remain ordinary tasks, with their own context, timeouts and cancellation.

This module is never compiled, because it extends asyncio.Future.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, final


@final
class _Nap(asyncio.Future[None]):
    """A future that can resume its one task directly."""

    __slots__ = ("context", "resume_task")

    def add_done_callback(self, resume_task: Callable[[Any], object], /, *, context: Any = None) -> None:
        self.resume_task = resume_task
        self.context = context
        super().add_done_callback(resume_task, context=context)

    def end(self) -> None:
        if self.remove_done_callback(self.resume_task):  # otherwise the task has been cancelled
            self.set_result(None)
            self.context.run(self.resume_task, self)


@final
class Turns:
    _loop: asyncio.AbstractEventLoop
    _context: Context  # that of the tasks, since whoever wakes them may belong to another simulated process

    def __init__(self) -> None:
        self.sleepers: list[Sleeper] = []  # in the order in which they run
        self._has_loop = False
        self._is_scheduled = False
        self._is_cut_short = False

    def cut_short(self) -> None:
        """Make the remaining tasks wait for the callbacks that have been scheduled so far."""
        self._is_cut_short = True

    def new_nap(self) -> _Nap:
        if not self._has_loop:
            self._has_loop = True
            self._loop = asyncio.get_running_loop()
            self._context = copy_context()
        return _Nap(loop=self._loop)

    def schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run, context=self._context)

    def _run(self) -> None:
        self._is_cut_short = False
        try:
            for sleeper in self.sleepers:
                nap = sleeper.nap
                if nap is None or not sleeper.is_due:
                    continue
                sleeper.nap = None
                sleeper.is_due = False
                if self._is_cut_short and not nap.cancelled():
                    nap.set_result(None)
                else:
                    nap.end()
        finally:  # a program may go on after a KeyboardInterrupt in a task
            self._is_scheduled = False
            for sleeper in self.sleepers:
                if sleeper.is_due:
                    self.schedule()


@final
class Sleeper:
    """The place where one task waits for work."""

    def __init__(self, turns: Turns) -> None:
        """The task runs after those that `turns` has already."""
        self.has_work = False  # `wake` sets this, and the task clears it when it looks for its work
        self.is_due = False  # the task sleeps, and the next callback resumes it
        self.nap: _Nap | None = None
        self._turns = turns
        turns.sleepers.append(self)

    def wake(self) -> None:
        self.has_work = True
        if self.nap is not None:
            self.is_due = True
            self._turns.schedule()

    def sleep(self) -> asyncio.Future[None]:
        """Return a future to await at once, which ends when there is work, but not in this iteration of the loop."""
        if self.has_work:
            return self.give_way()
        nap = self.nap = self._turns.new_nap()
        return nap

    def give_way(self) -> asyncio.Future[None]:
        """Like `asyncio.sleep(0)`, but the later tasks and the callbacks that they schedule run first."""
        nap = self.nap = self._turns.new_nap()
        self.is_due = True
        self._turns.schedule()
        return nap
