"""The background event loop of a process, on which blocking code runs coroutines: `loop_thread().run(coroutine)`.

The blocking client (sync/) and the integrations share it. A forked child inherits its parent's sockets but not the
loop's thread, so it starts a thread of its own.
"""

import asyncio
import atexit
import concurrent.futures
import os
import selectors
import socket
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final, NoReturn, final

from kvstore.client.logs import caller_context

INTERRUPTED_SECONDS: Final = 1.0  # the time that a call gets to clean up after Ctrl-C
PARK_SECONDS_MAX: Final = 1.0  # maximum time to wait at exit for the loop's thread to park


@final
class LoopThread:
    """An event loop that runs in a daemon thread."""

    def __init__(self, *, start: bool = True) -> None:
        self.loop = new_loop()
        self._parking = Parking(self.loop)
        self._thread = threading.Thread(target=self.loop.run_forever, name="kvstore client", daemon=True)
        if start:
            self.start()

    def start(self) -> None:
        self._thread.start()

    def run[R](self, coroutine: Coroutine[Any, Any, R]) -> R:
        """Run a coroutine on the loop and return its result. Cancels it if the calling thread is interrupted."""
        if sys.is_finalizing():  # the loop's thread no longer runs
            coroutine.close()
            raise RuntimeError("cannot use a kvstore client while Python is shutting down")
        if threading.get_ident() == self._thread.ident:
            coroutine.close()
            raise RuntimeError(
                "a blocking call would deadlock the client's own event loop; use the asyncio client there"
            )
        # At exit, the loop's thread is blocked on purpose (`Parking`). If a destructor makes a call after that,
        # unblock the thread for the duration of the call.
        if self._parking.parked_by == threading.get_ident():
            with self._parking.lifted():
                return self.run(coroutine)

        loop = self.loop
        handover = _Handover(coroutine)
        try:
            loop.call_soon_threadsafe(handover.start, loop, context=caller_context())
            handover.ended.acquire()  # waits for the coroutine
        except BaseException:  # such as KeyboardInterrupt
            handover.abandon(loop)
            raise
        if handover.error is not None:
            handover.raise_error()
        return handover.result

    async def run_async[R](self, coroutine: Coroutine[Any, Any, R]) -> R:
        """Run a coroutine on the loop, and await its result on the caller's own event loop."""
        return await asyncio.wrap_future(caller_context().run(asyncio.run_coroutine_threadsafe, coroutine, self.loop))

    def clean_up(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run a cleanup coroutine and wait for it.

        If called on the loop's own thread, schedule the coroutine without waiting. If Python is shutting down, drop it.
        Both can happen when the garbage collector exits the `with` block of an abandoned generator.
        """
        if sys.is_finalizing():
            coroutine.close()
        elif threading.current_thread() is self._thread:
            asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        else:
            self.run(coroutine)

    def call[R](self, function: Callable[[], R]) -> R:
        """Call an ordinary function on the loop."""

        async def calling() -> R:
            return function()

        return self.run(calling())


class ProcessState:
    """Per-process state, which is reset after a fork."""

    lock = threading.RLock()
    thread: LoopThread | None = None
    forks = 0  # the number of forks that led to this process, which reveals objects inherited from a parent
    inherited: Final[list[object]] = []  # the parent's objects, which must never be garbage-collected here

    @classmethod
    def forked(cls) -> None:
        cls.forks += 1
        cls.inherited.append(cls.thread)
        cls.lock = threading.RLock()
        cls.thread = None


if sys.platform != "win32":
    os.register_at_fork(after_in_child=ProcessState.forked)


def loop_thread() -> LoopThread:
    """Return this process's background loop, which is started on first use."""
    with ProcessState.lock:
        if ProcessState.thread is None:
            # Store the thread before starting it. Under gevent, starting a thread lets other greenlets run, and a lock
            # that was created before the monkey-patching does not stop them from creating a second thread.
            ProcessState.thread = LoopThread(start=False)
            try:
                ProcessState.thread.start()
            except RuntimeError:
                ProcessState.thread = None
                raise
        return ProcessState.thread


@final
class _Handover[R]:
    """Runs a coroutine on the loop while another thread waits for the result.

    `asyncio.run_coroutine_threadsafe` uses two futures and a condition variable, which cost as much as a client call.
    This class does the same job with one lock.
    """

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


@final
class Parking:
    """Blocks the loop's thread at exit, but only after the last `atexit` handler, since handlers may use a client.

    At exit, Python terminates a daemon thread when the thread next acquires the GIL. uvloop acquires it in a way that
    crashes once the interpreter has been destroyed, so a timer or a response in the last moments of the process would
    cause a segmentation fault. Stopping the loop instead would let the garbage collector destroy its pending tasks,
    with a warning for each.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.parked_by: int | None = None  # the ID of the thread that parked the loop at exit
        self._loop = loop
        self._resumed = threading.Event()
        if not isinstance(loop, asyncio.BaseEventLoop):  # asyncio's own loops are safe
            # `id` is a dummy handler. `atexit` frees its argument after all handlers have run, and `_Trigger.__del__`
            # then blocks the loop's thread.
            atexit.register(id, _Trigger(self))

    def park(self) -> None:
        parked = threading.Event()
        resumed = threading.Event()

        def wait() -> None:
            parked.set()
            resumed.wait()

        self.parked_by = threading.get_ident()
        self._resumed = resumed
        self._loop.call_soon_threadsafe(wait)
        parked.wait(PARK_SECONDS_MAX)

    @contextmanager
    def lifted(self) -> Iterator[None]:
        """Unblock the loop's thread during the `with` block, for a destructor that uses a client at exit."""
        self.parked_by = None
        self._resumed.set()
        try:
            yield
        finally:
            self.park()


@final
class _Trigger:
    """Parks the loop's thread when `atexit` frees this object."""

    def __init__(self, parking: Parking) -> None:
        self._parking = parking
        self._process = os.getpid()

    def __del__(self) -> None:
        # At exit, the interpreter calls this method directly, so there is no caller frame. A caller frame means that a
        # library is clearing the `atexit` handlers while the program keeps running.
        has_caller = sys._getframe().f_back is not None
        if self._process == os.getpid() and not has_caller:  # a forked child lacks the loop's thread
            self._parking.park()


@final
class _LastingExecutor(ThreadPoolExecutor):
    """An executor that runs calls in the caller's thread once the main thread has exited.

    Python's thread pools reject work from then on, but other threads and exit handlers still need to resolve host
    names.
    """

    def submit[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]:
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

    def _without_running_loop[**P, R](self, function: Callable[P, R]) -> Callable[P, R]:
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
    """With uvloop, a call takes about a quarter less CPU time."""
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
