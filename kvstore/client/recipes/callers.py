"""Tells apart the threads and asyncio tasks that share a lock or a session."""

import weakref
from contextvars import ContextVar
from typing import Any, Final, final


@final
class Caller:
    """A thread or task, and the locks and elections whose blocks it is in."""

    def __init__(self, runner: object) -> None:
        self.runner = weakref.ref(runner)
        self.blocks: list[Any] = []  # of `LockBase`, whose module imports this one


# This is kept in the context, because a thread of a pool may enter a lock for one request and then serve another.
_caller: Final = ContextVar[Caller | None]("kvstore lock caller", default=None)


def identify(runner: object) -> Caller:
    """Return the caller for `runner`, which is the current task, or the current thread for a blocking call."""
    caller = _caller.get()
    if caller is None or caller.runner() is not runner:
        caller = Caller(runner)
        _caller.set(caller)
    return caller


def enclosing_blocks() -> list[Any]:
    """Return the blocks that the running code is in. A task that has entered none counts as part of its creator."""
    caller = _caller.get()
    return [] if caller is None else list(caller.blocks)
