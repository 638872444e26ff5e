"""Runs a node's tasks one after the other in a single callback of the event loop.

A task that is woken through a plain future runs in the next iteration, after every socket has been read again. Here a
task that the one before it has woken runs at once, so the message that commits an entry also gets it applied.

Waking never runs anything. The callback comes after the iteration's input has been read, so all of that is one batch,
and no task runs inside its waker. Each task runs at most once in the callback, so they cannot starve the loop. They
remain ordinary tasks, with their own context, timeouts and cancellation.

This module is never compiled, because tasks inspect a Sleeper's attributes.
"""

import asyncio
from collections.abc import Callable, Generator
from contextvars import Context
from typing import Self, final


@final
class Turns:
    def __init__(self) -> None:
        self.sleepers: list[Sleeper] = []  # in the order in which they run
        self.is_scheduled = False
        self._is_cut_short = False

    def cut_short(self) -> None:
        """Make the remaining tasks wait for the callbacks that have been scheduled so far."""
        self._is_cut_short = True

    def run(self) -> None:
        self._is_cut_short = False
        try:
            for sleeper in self.sleepers:
                if sleeper.is_due:
                    sleeper.resume(at_once=not self._is_cut_short)
        finally:  # a program may go on after a KeyboardInterrupt in a task
            self.is_scheduled = False
            for sleeper in self.sleepers:
                if sleeper.is_due:
                    sleeper.schedule()


@final
class Sleeper:
    """One task awaits this object to wait for work. If it has work already, it waits for the loop's next iteration.

    To the task it looks like a future (see `asyncio.isfuture`), but it can be awaited again and again.
    """

    _asyncio_future_blocking = False
    _loop: asyncio.AbstractEventLoop
    _context: Context | None = None  # the task's

    def __init__(self, turns: Turns) -> None:
        """The task runs after those that `turns` has already."""
        self.has_work = False  # `wake` sets this, and the task clears it when it looks for its work
        self.is_due = False  # the next callback resumes the task
        self._resume_task: Callable[[Sleeper], object] | None = None  # set while the task sleeps
        self._turns = turns
        turns.sleepers.append(self)

    def wake(self) -> None:
        self.has_work = True
        if self._resume_task is not None:
            self.schedule()

    def give_way(self) -> Self:
        """Await this instead of `asyncio.sleep(0)`, so that the later tasks and their callbacks run first."""
        self.is_due = True
        return self

    def __await__(self) -> Generator[Self, None, None]:
        if self._context is None:
            self._loop = asyncio.get_running_loop()
        self._asyncio_future_blocking = True
        yield self

    # For Turns

    def schedule(self) -> None:
        self.is_due = True
        if not self._turns.is_scheduled:
            assert self._context is not None
            self._turns.is_scheduled = True
            # The waker's context may be that of another simulated process.
            self._loop.call_soon(self._turns.run, context=self._context.copy())

    def resume(self, at_once: bool) -> None:
        resume_task = self._resume_task
        assert resume_task is not None
        assert self._context is not None
        self._resume_task = None
        self.is_due = False
        if at_once:
            self._context.run(resume_task, self)
        else:
            self._loop.call_soon(resume_task, self, context=self._context)

    # For the task

    def add_done_callback(self, resume_task: Callable[["Sleeper"], object], *, context: Context) -> None:
        self._resume_task = resume_task
        self._context = context
        if self.has_work or self.is_due:
            self.schedule()

    def result(self) -> None:
        pass

    def cancel(self, msg: object = None) -> bool:
        """Return False, so that the task raises CancelledError itself when it is resumed."""
        self.wake()
        return False
