"""Runs a node's tasks one after the other in a single callback of the event loop.

A task that is woken through a plain future runs in the next iteration, after every socket has been read again. Here a
task that the one before it has woken runs at once, so the message that commits an entry also gets it applied.

Waking never runs anything. The callback comes after the iteration's input has been read, so all of that is one batch,
and no task runs inside its waker. Each task runs at most once in the callback, so they cannot starve the loop. They
remain ordinary tasks, with their own context, timeouts and cancellation.

This module is never compiled, because it subclasses asyncio.Future.
"""

import asyncio
from collections.abc import Callable, Generator
from contextvars import Context
from typing import Any, Self, final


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

    It can be awaited again and again. Each sleep has a future of its own, which is done once the task is woken.
    """

    _sleep: _Sleep
    _loop: asyncio.AbstractEventLoop
    _context: Context | None = None  # the task's

    def __init__(self, turns: Turns) -> None:
        """The task runs after those that `turns` has already."""
        self.has_work = False  # `wake` sets this, and the task clears it when it looks for its work
        self.is_due = False  # the next callback resumes the task
        self._resume_task: Callable[[_Sleep], object] | None = None  # set while the task sleeps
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

    def __await__(self) -> Generator[Any]:
        if self._context is None:
            self._loop = asyncio.get_running_loop()
        self._sleep = _Sleep(loop=self._loop)
        self._sleep.sleeper = self
        return self._sleep.__await__()

    # For Turns

    def schedule(self) -> None:
        self.is_due = True
        if not self._sleep.done():
            self._sleep.set_result(None)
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
            self._context.run(resume_task, self._sleep)
        else:
            self._loop.call_soon(resume_task, self._sleep, context=self._context)


@final
class _Sleep(asyncio.Future[None]):
    """A future that leaves its first callback, which resumes the task, to Turns.

    It is a real future because libraries such as anyio inspect what each task of the loop waits for.
    """

    __slots__ = ("sleeper",)
    sleeper: Sleeper

    def add_done_callback(self, callback: Callable[[_Sleep], object], /, *, context: Context | None = None) -> None:
        sleeper = self.sleeper
        if sleeper._resume_task is not None or self.done():
            super().add_done_callback(callback, context=context)
            return
        sleeper._resume_task = callback
        sleeper._context = context
        if sleeper.has_work or sleeper.is_due:
            sleeper.schedule()

    def cancel(self, msg: object = None) -> bool:
        is_cancelled = super().cancel(msg)
        if is_cancelled:
            self.sleeper.wake()
        return is_cancelled
