"""Finds out whether a branch of a workflow waits for something that would not wake a suspended run, such as a thread.

asyncio has no public way to list what its tasks wait for, so this reads two private attributes. If a wait is not
recognised, the run merely keeps its worker.
"""

import asyncio
import gc
import inspect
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
            frame = _innermost(task.get_coro())
            if not f"{frame.f_globals['__name__']}.{frame.f_code.co_qualname}".startswith(_INSIDE):
                return True
    return False


def _innermost(awaited: Any) -> Any:
    """Return the frame of the coroutine or asynchronous generator at the end of a chain of awaits, if there is one."""
    if type(awaited).__name__ in ("async_generator_asend", "async_generator_athrow", "anext_awaitable"):
        return _innermost(gc.get_referents(awaited)[0])  # these have no attribute for what they wrap
    if inspect.isasyncgen(awaited):
        return _innermost(awaited.ag_await) or awaited.ag_frame
    return (_innermost(awaited.cr_await) or awaited.cr_frame) if hasattr(awaited, "cr_frame") else None
