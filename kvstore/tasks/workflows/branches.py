"""The branches of a workflow: the asyncio tasks that its function has started, and what they wait for.

asyncio has no public way to tell what a task waits for, so this reads a private attribute. If a wait is not recognised,
the run merely keeps its worker.
"""

import asyncio
import gc
import inspect
import sys
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final

# The modules and functions in which a branch waits only for other branches, or for the journal.
_INSIDE: Final = (
    *("asyncio.locks.", "asyncio.queues.", "asyncio.taskgroups.", "asyncio.tasks._wait"),
    *("anyio._backends._asyncio.TaskGroup.", "kvstore.tasks.workflows."),
)


active: ContextVar[Any] = ContextVar("kvstore workflow", default=None)  # the `Run` whose function is running
# The branch was started in an `except` block, or runs an operation for a thread that is in one.
in_handler: ContextVar[bool] = ContextVar("kvstore workflow handler", default=False)


def is_handling() -> bool:
    """Whether the caller is handling an exception, as compensation does."""
    return in_handler.get() or sys.exception() not in (None, active.get().outer_error)


def track_branches(loop: asyncio.AbstractEventLoop) -> None:
    """Have the loop report each task that a workflow's function starts to its `Run`."""
    if getattr(before := loop.get_task_factory(), "func", None) is not _create_task:
        loop.set_task_factory(partial(_create_task, before))


def _create_task(factory: Any, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
    context = options.get("context")
    run = active.get() if context is None else context.get(active)
    if run is not None and context is None and is_handling():
        options["context"] = copy_context()
        options["context"].run(in_handler.set, True)
    task = factory(loop, coroutine, **options) if factory else asyncio.Task(coroutine, loop=loop, **options)
    if run is not None:
        run.add_branch(task)
    return task


def waits_outside(task: Any) -> bool:
    """Whether the task can go on, or waits for something that would not wake a suspended run, such as a thread."""
    waiter = task._fut_waiter
    if waiter is None or waiter.done():
        return True
    if type(waiter) is not asyncio.Future:  # another task, or the result of `gather`
        return False
    frame = _innermost(task.get_coro())
    return frame is None or not f"{frame.f_globals['__name__']}.{frame.f_code.co_qualname}".startswith(_INSIDE)


def _innermost(awaited: Any) -> Any:
    """Return the frame of the coroutine or asynchronous generator at the end of a chain of awaits, if there is one."""
    if type(awaited).__name__ in ("async_generator_asend", "async_generator_athrow", "anext_awaitable"):
        return _innermost(gc.get_referents(awaited)[0])  # these have no attribute for what they wrap
    if inspect.isasyncgen(awaited):
        return _innermost(awaited.ag_await) or awaited.ag_frame
    return (_innermost(awaited.cr_await) or awaited.cr_frame) if hasattr(awaited, "cr_frame") else None
