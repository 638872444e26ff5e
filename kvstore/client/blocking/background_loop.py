"""Creates the event loop behind the blocking client. With uvloop, a call takes about a quarter less CPU time."""

import asyncio
import os
import selectors
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, ParamSpec, TypeVar, final

P = ParamSpec("P")
R = TypeVar("R")


@final
class _LastingExecutor(ThreadPoolExecutor):
    """An executor that runs calls in the caller's thread once the main thread has exited.

    Python's thread pools reject work from then on, but other threads and exit handlers still need to resolve host
    names.
    """

    def submit(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
        try:
            return super().submit(function, *args, **kwargs)
        except RuntimeError:  # the pool has been shut down
            future = Future[R]()
        try:
            future.set_result(function(*args, **kwargs))
        except Exception as error:  # `future.result()` raises this error
            future.set_exception(error)
        return future


def has_greenlets() -> bool:
    return "gevent" in sys.modules or "eventlet" in sys.modules


@final
class _GreenLoop(asyncio.SelectorEventLoop):
    """A loop in a greenlet. It shares its thread with the program, which must not see it as the running loop.

    Django, for example, refuses SQL queries while an event loop is running. So this loop unregisters itself as the
    running loop whenever other greenlets may run, which is when it waits and when it starts a thread.
    """

    def __init__(self) -> None:
        self._process = os.getpid()
        selector = selectors.DefaultSelector()
        selector.select = self._without_running_loop(selector.select)  # type: ignore[method-assign]
        super().__init__(selector)
        self.run_in_executor = self._without_running_loop(self.run_in_executor)  # type: ignore[method-assign]
        self._program_loop: asyncio.AbstractEventLoop | None = None  # the running loop of another greenlet

    def _without_running_loop(self, function: Callable[P, R]) -> Callable[P, R]:
        """Wrap a function that switches greenlets, so that the other greenlets see their own running loop, or none."""

        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            asyncio._set_running_loop(self._program_loop)
            try:
                result = function(*args, **kwargs)
                # A greenlet survives a fork, and would use the parent's connections. So in a child, block it forever.
                if os.getpid() != self._process:
                    threading.Event().wait()
                return result
            finally:
                self._program_loop = asyncio._get_running_loop()
                asyncio._set_running_loop(self)

        return call

    def run_forever(self) -> None:
        self._program_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        super().run_forever()


def new_loop() -> asyncio.AbstractEventLoop:
    loop = _fastest_loop()
    loop.set_default_executor(_LastingExecutor(thread_name_prefix="kvstore lookup"))
    return loop


def _fastest_loop() -> asyncio.AbstractEventLoop:
    if has_greenlets():  # uvloop would block the other greenlets
        return _GreenLoop()
    try:
        import uvloop
    except ImportError:  # uvloop is not available on Windows, for example
        return asyncio.new_event_loop()

    class ForkSafeLoop(uvloop.Loop):
        """Resolves host names in Python's threads, because libuv's threads make a forked child crash at exit."""

        async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
            return await asyncio.to_thread(socket.getaddrinfo, host, port, **options)

    return ForkSafeLoop()
