"""Calls the user's function for one try of a step: a coroutine function directly, and any other in a thread."""

import asyncio
import inspect
import math
from contextlib import nullcontext
from functools import partial
from typing import Any

from kvstore.tasks.attempt.pending_cancellation import DropPendingCancellation
from kvstore.tasks.change import Attempt, running
from kvstore.tasks.django import check_async_connections
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.threads import call_in_thread


async def call_step_function(
    run: Run, function: partial[Any], attempt: Attempt, timeout_ms: int, grace: float | None
) -> Any:
    """Return the function's result. In the function, `current()` returns `attempt`. A timeout of 0 means no limit.

    grace: the step's option of that name in seconds, or None if it is not given.
    """
    running.set(attempt)
    seconds = timeout_ms / 1000
    limit = asyncio.timeout(seconds) if seconds else None
    longest_wait = math.inf if grace is None else grace
    interrupted_thread: asyncio.Future[Any] | None = None

    def cancel_thread(ended: asyncio.Future[Any]) -> bool:
        """Tell the function's thread that it is cancelled, and return whether to wait for its end."""
        nonlocal interrupted_thread
        interrupted_thread = ended
        attempt.is_cancelled = True
        if run.is_closed and not run.is_handing_over:
            run.attempt._leftovers += (_give_up_after(_seconds_left(limit) if grace is None else grace, ended),)
            return False
        return grace is not None or not _has_expired(limit)

    try:
        async with DropPendingCancellation(), limit or nullcontext():
            if inspect.iscoroutinefunction(function.func):
                result = function()
            else:
                result = await call_in_thread(function, cancel_thread, longest_wait)
                if not inspect.isawaitable(result):  # an ordinary function may return a coroutine too
                    return result
            check_async_connections()
            return await result
    except BaseException as error:
        attempt.is_cancelled = True  # a thread cannot be interrupted, but may poll this
        if _has_expired(limit):
            raise TimeoutError(f"the step took longer than {seconds:g} s") from error
        raise
    finally:
        if interrupted_thread is None:
            attempt._close()
        else:  # the function may still be running, and must not be broken off at its next write
            interrupted_thread.add_done_callback(lambda _: attempt._close())


def _has_expired(limit: asyncio.Timeout | None) -> bool:
    return limit is not None and limit.expired()


def _seconds_left(limit: asyncio.Timeout | None) -> float:
    deadline = None if limit is None else limit.when()
    return math.inf if deadline is None else deadline - asyncio.get_running_loop().time()


def _give_up_after(seconds: float, ended: asyncio.Future[Any]) -> asyncio.Future[Any]:
    """Return a future that is done when `ended` is, or after this time."""
    wait = asyncio.shield(ended)
    if seconds < math.inf:
        wait.get_loop().call_later(seconds, wait.cancel)
    return wait
