"""Interrupts a task function that has exceeded its `run_timeout` in a thread or in a child process."""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, final

from kvstore.tasks.attempt.pending_cancellation import DropPendingCancellation
from kvstore.tasks.errors import TimeLimitExceeded


@final
class TimeLimit:
    """Interrupts a function at most once, and only while it runs, so that hooks and later tasks are never hit.

    A coroutine is cancelled, which is safe because it happens only at an `await`. A plain function is interrupted only
    by a signal handler in its own thread, as in a child process. Python may then skip a `finally` block or an
    `__exit__`, and so leave a lock held, which a worker's threads could not survive.
    """

    def __init__(self) -> None:
        self.has_expired = False
        self._lock = threading.RLock()  # reentrant, because a signal handler may call `expire`
        self._interrupt: Callable[[], object] | None = None

    def run[T](self, function: Callable[[], T]) -> T:
        """Call a function, in which `expire` raises `TimeLimitExceeded` if it is called in the same thread."""
        try:
            self._arm(partial(_raise_if_in_thread, threading.get_ident()))
            return function()
        finally:
            self._disarm()
            if self.has_expired:
                _release_logging_locks()

    async def run_async[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """Call a coroutine function, which `expire` cancels. Inside `run`, it is cancelled instead of interrupted."""
        task = asyncio.current_task()
        assert task is not None
        try:
            self._arm(partial(task.get_loop().call_soon_threadsafe, task.cancel))
            async with DropPendingCancellation():
                return await function()
        finally:
            self._disarm()

    def expire(self) -> None:
        """Interrupt the function, or keep it from starting. Call this from another thread or a signal handler."""
        with self._lock:
            if self.has_expired:
                return
            self.has_expired = True
            if self._interrupt is not None:
                self._interrupt()

    def _arm(self, interrupt: Callable[[], object]) -> None:
        with self._lock:
            self._interrupt = interrupt
            if self.has_expired:
                raise TimeLimitExceeded

    def _disarm(self) -> None:
        with self._lock:
            self._interrupt = None


def _raise_if_in_thread(thread: int) -> None:
    if thread == threading.get_ident():
        raise TimeLimitExceeded


def _release_logging_locks() -> None:
    """Release the locks of `logging` that this thread holds. Otherwise another thread would hang at its next log line.

    The exception can arrive between the `acquire` of such a lock and the block that releases it.
    """
    internals: Any = logging
    handlers = [reference() for reference in internals._handlerList.copy()]
    locks: list[Any] = [getattr(handler, "lock", None) for handler in handlers]
    for lock in (internals._lock, *locks):
        while hasattr(lock, "_is_owned") and lock._is_owned():
            lock.release()
