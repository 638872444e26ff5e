"""Tells apart the threads and asyncio tasks that share a lock or a session."""

import asyncio
import weakref
from collections.abc import Container
from contextvars import ContextVar
from threading import Thread
from typing import Any, Final, final


@final
class Caller:
    """One call of a thread or task to a lock or an election. The tasks that it creates afterwards inherit this."""

    def __init__(self, runner: object, previous: Caller | None) -> None:
        self.runner = weakref.ref(runner)
        self.block: Any = None  # the `LockBase` that this call has entered and not left; its module imports this one
        self._outer: list[Caller] = [] if previous is None else previous.enclosing

    @property
    def enclosing(self) -> list[Caller]:
        """The calls whose blocks are open around this one, also in the tasks that have created its task."""
        return [caller for caller in (*self._outer, self) if caller.block is not None]

    @property
    def blocks(self) -> list[Any]:
        """The locks and elections that the same thread or task has entered."""
        return [caller.block for caller in self.enclosing if caller.runner() is self.runner()]


# This is kept in the context, because a thread of a pool may enter a lock for one request and then serve another.
_caller: Final = ContextVar[Caller | None]("kvstore lock caller", default=None)


def identify(runner: object) -> Caller:
    """Return a new caller for `runner`, which is the current task, or the current thread for a blocking call."""
    caller = Caller(runner, _caller.get())
    _caller.set(caller)
    return caller


def enclosing_blocks() -> list[Any]:
    """Return the blocks that the running code is in. A task that has entered none counts as part of its creator."""
    caller = _caller.get()
    return [] if caller is None else caller.blocks


def acts_for(holder: Caller, sharers: Container[object]) -> bool:
    """Whether the running code is the holder's: its block, a task or callback created there, or a watcher thread.

    A thread does not inherit its creator's context, so any thread counts, except the `sharers` of the holder's lock.
    """
    caller = _caller.get()
    if caller is not None and holder in caller.enclosing:
        return True
    if caller is not None and caller.runner() in sharers:
        return False
    return isinstance(holder.runner(), Thread) or asyncio._get_running_loop() is None
