"""Runs the ordinary (not `async`) functions of steps and workflows in a pool of threads."""

import asyncio
import math
import os
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import cache, partial
from typing import Any, NamedTuple, TypeAlias, cast

from kvstore.client.logs import Logger
from kvstore.tasks.change import current
from kvstore.tasks.django import fresh_connections
from kvstore.tasks.threads import Threads

log = Logger(__name__)

_MustWait: TypeAlias = Callable[[asyncio.Future[Any]], bool]


class Result(NamedTuple):
    """What a call has returned or raised. A future alone could not carry every kind of exception."""

    value: Any = None
    error: BaseException | None = None

    def value_or_raise(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


@cache
def _threads(_process: int) -> Threads:
    """Return the pool for a process id. A forked child has none of its parent's threads, and needs its own pool."""
    return Threads(is_daemon=True)  # a step that hangs must not keep a stopped worker from exiting


def _result_of(function: Callable[[], Any]) -> Result:
    try:
        with fresh_connections():
            return Result(function())
    except BaseException as error:
        return Result(error=error)


def start_in_thread(function: Callable[[], Any], done: Callable[[Result], object], context: Context) -> None:
    """Call a function in a thread, and then `done` on the running event loop."""
    loop = asyncio.get_running_loop()

    def report(result: Result) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(done, result)

    def job() -> Callable[[], None]:
        """Return the report, which the pool calls once it has marked the thread as idle."""
        result = context.run(_result_of, function)
        return partial(report, result)

    _threads(os.getpid()).start(job)


async def call_in_thread[R](function: Callable[[], R], must_wait: _MustWait, grace: float) -> R:
    """Call a function in a thread, and return its result.

    must_wait: called whenever this is cancelled, with a future for the thread's end. It returns whether to wait for
        the thread, or to abandon it.
    grace: the longest such wait in seconds, which may be infinity.
    """
    ended: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
    start_in_thread(function, ended.set_result, copy_context())
    try:
        result = await asyncio.shield(ended)
    except asyncio.CancelledError:
        await _await_interrupted(ended, must_wait, grace)
        raise
    return cast(R, result.value_or_raise())


async def _await_interrupted(ended: asyncio.Future[Result], must_wait: _MustWait, seconds: float) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while must_wait(ended) and not ended.done():
        remaining = deadline - loop.time()
        if remaining <= 0:
            text = "an interrupted step has not ended; its thread is abandoned"
            log.warning(text, task=current().id, step=current().name)
            return
        # A step can be cancelled several times: by its branch, by its own time limit, and when its run is closed.
        with suppress(asyncio.CancelledError):
            await asyncio.wait([ended], timeout=None if remaining == math.inf else remaining)
