"""Limits `asyncio.all_tasks()` inside a task function to the asyncio tasks that the current attempt created.

Programs often clean up by cancelling all asyncio tasks and waiting for them. Such code assumes that it has the event
loop to itself. Without this patch, it would cancel the worker and the other attempts.

Only `kvstore worker` does this. A `Worker` inside another program leaves the function as it is.
"""

import asyncio
import asyncio.tasks
from typing import Any

from kvstore.tasks.change import running


def isolate() -> None:
    """Patch `asyncio.all_tasks`. Call this before importing the app, which may use `from asyncio import all_tasks`."""
    asyncio.all_tasks = _all_tasks


def _all_tasks(loop: asyncio.AbstractEventLoop | None = None) -> set[asyncio.Task[Any]]:
    tasks = asyncio.tasks.all_tasks(loop)  # the original function, which the patch leaves in this module
    attempt = running.get(None)  # a context variable, which is unset outside of task functions
    if attempt is None:
        return tasks
    current = asyncio.current_task(loop)
    return {task for task in tasks if task is current or _was_started_by(attempt, task)}


def _was_started_by(attempt: object, task: asyncio.Task[Any]) -> bool:
    return task.get_context().get(running) is attempt and not _is_library_task(task)


def _is_library_task(task: asyncio.Task[Any]) -> bool:
    """Return whether kvstore or grpc started the asyncio task.

    The client starts background tasks on demand. They inherit the context of the attempt that first needed them, but
    they serve all attempts.
    """
    coroutine = task.get_coro()
    frame = getattr(coroutine, "cr_frame", None)  # a compiled coroutine has no frame
    module = type(coroutine).__module__ if frame is None else frame.f_globals.get("__name__", "")
    return module.partition(".")[0] in ("kvstore", "grpc")
