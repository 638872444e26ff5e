"""Calls the user's function for one try of a step: a coroutine function directly, and any other in a thread."""

import asyncio
import inspect
from contextlib import nullcontext
from functools import partial
from typing import Any

from kvstore.tasks.change import Attempt, running
from kvstore.tasks.django import check_async_connections
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.threads import call_in_thread


async def call_step_function(run: Run, function: "partial[Any]", attempt: Attempt, timeout_ms: int) -> Any:
    """Return the function's result. In the function, `current()` returns `attempt`. A timeout of 0 means no limit."""
    running.set(attempt)
    seconds = timeout_ms / 1000
    limit = asyncio.timeout(seconds) if seconds else None
    try:
        async with limit or nullcontext():
            if inspect.iscoroutinefunction(function.func):
                result = function()
            else:
                result = await call_in_thread(function, partial(_cancel_thread, run, attempt, limit))
                if not inspect.isawaitable(result):  # an ordinary function may return a coroutine too
                    return result
            check_async_connections()
            return await result
    except BaseException as error:
        attempt.is_cancelled = True  # a thread cannot be interrupted, but may poll this
        if _has_expired(limit):
            raise TimeoutError(f"the step took longer than {seconds:g} s") from error
        raise


def _cancel_thread(run: Run, attempt: Attempt, limit: asyncio.Timeout | None) -> bool:
    """Tell the function's thread that it is cancelled, and return whether to wait for its end."""
    attempt.is_cancelled = True
    return not _has_expired(limit) and not run.is_closed


def _has_expired(limit: asyncio.Timeout | None) -> bool:
    return limit is not None and limit.expired()
