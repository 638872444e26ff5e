"""Runs a coroutine on an event loop while another thread waits for the result.

    handover = Handover(coroutine)
    loop.call_soon_threadsafe(handover.start, loop)
    handover.ended.acquire()  # afterwards, `result` or `error` is set

`asyncio.run_coroutine_threadsafe` uses two futures and a condition variable, which cost as much as a client call. This
module does the same job with one lock.
"""

import asyncio
import concurrent.futures
import threading
from collections.abc import Coroutine
from typing import Any, Final, Generic, NoReturn, TypeVar, final

R = TypeVar("R")

INTERRUPTED_SECONDS: Final = 1.0  # the time that a call gets to clean up after Ctrl-C


@final
class Handover(Generic[R]):
    __slots__ = ("_coroutine", "_has_outcome", "_task", "ended", "error", "result")

    result: R  # set only if the coroutine has succeeded

    def __init__(self, coroutine: Coroutine[Any, Any, R]) -> None:
        self._coroutine = coroutine
        self._task: asyncio.Task[None] | None = None
        self._has_outcome = False
        self.error: BaseException | None = None
        self.ended = threading.Lock()  # held until the coroutine has finished
        self.ended.acquire()

    # On the loop's thread

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._task = loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            self.result = await self._coroutine
        except asyncio.CancelledError:
            self.error = concurrent.futures.CancelledError()
        except BaseException as error:  # the waiting thread raises this error
            self.error = error
        self._task = None
        self._has_outcome = True
        self.ended.release()

    def _cancel(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._task is not None:
            # Defer the cancellation until the task has started. Otherwise, the task would never enter `_run`.
            loop.call_soon(self._task.cancel)

    # On the waiting thread

    def abandon(self, loop: asyncio.AbstractEventLoop) -> None:
        """Cancel the coroutine because the wait was interrupted, and give it a moment to clean up."""
        if self._has_outcome:
            return  # this thread may already hold the lock, and must not wait for it again
        loop.call_soon_threadsafe(self._cancel, loop)
        self.ended.acquire(timeout=INTERRUPTED_SECONDS)

    def raise_error(self) -> NoReturn:
        assert self.error is not None
        try:
            raise self.error
        finally:
            # Break the reference cycle between the error and this frame, which would keep the client alive.
            self.error = None
