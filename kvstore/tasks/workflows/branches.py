"""Finds out whether a branch of a workflow waits for something that would not wake a suspended run, such as a thread.

asyncio has no public way to list what its tasks wait for, so this reads two private attributes. If a wait is not
recognised, the run merely keeps its worker.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

# The modules and functions in which a branch waits only for other branches, or for the journal.
_INSIDE: Final = (
    *("asyncio.locks.", "asyncio.queues.", "asyncio.taskgroups.", "asyncio.tasks._wait"),
    *("anyio._backends._asyncio.TaskGroup.", "kvstore.tasks.workflows."),
)


def waits_outside(is_ours: Callable[[Context], bool]) -> bool:
    tasks: set[Any] = asyncio.all_tasks()
    for task in tasks:
        waiter = task._fut_waiter
        contexts = [context for _, context in getattr(waiter, "_callbacks", None) or ()]
        # A task and the result of `gather` are subclasses of `Future`, and stand for branches.
        if type(waiter) is asyncio.Future and any(map(is_ours, contexts)):
            inner = task.get_coro()
            while hasattr(getattr(inner, "cr_await", None), "cr_frame"):
                inner = inner.cr_await
            frame = inner.cr_frame
            if not f"{frame.f_globals['__name__']}.{frame.f_code.co_qualname}".startswith(_INSIDE):
                return True
    return False
