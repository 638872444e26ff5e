"""Protects the compensation of a workflow from a cancellation."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any


async def finish[R](coroutine: Coroutine[Any, Any, R]) -> R:
    """Run the coroutine to its end, and return its result or raise its error.

    A cancellation or a timeout that arrives meanwhile is raised afterwards, unless the coroutine has failed.

    For several calls, pass one coroutine that makes them all.

    A workflow that is an ordinary function has no `finish`. It gets `asyncio.CancelledError` once, from the operation
    in which it is blocked. So it catches that around the compensating `sync.step`, calls the step again, and raises.
    That call has another idempotency key, so the step must look up what has happened.
    """
    task = asyncio.create_task(coroutine)
    try:
        return await _shield(task)
    finally:
        while not task.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([task])
        task.result()


def _shield[R](task: asyncio.Task[R]) -> asyncio.Future[R]:
    """Like `asyncio.shield`, but does not log a failure that comes after a cancellation.

    `asyncio.wait` would change the order of events after a failure, and journals depend on that order.
    """
    outcome: asyncio.Future[R] = task.get_loop().create_future()

    def copy(_: object) -> None:
        if task.cancelled() or outcome.cancelled():
            outcome.cancel()
        elif (error := task.exception()) is not None:
            outcome.set_exception(error)
        else:
            outcome.set_result(task.result())

    task.add_done_callback(copy)
    return outcome
