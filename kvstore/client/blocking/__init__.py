"""Blocking wrappers for asynchronous objects, which run on one background event loop per process.

`blocking` and `iterating` turn an asynchronous method into a blocking one with the same signature and docstring. Each
call therefore has one implementation, and the blocking classes only list their methods.

A forked child inherits its parent's sockets but not the loop's thread. It starts its own thread, and objects that have
a factory are recreated. The inherited objects are kept alive, because closing them would disturb the parent.
"""

import asyncio
import concurrent.futures
import os
import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import wraps
from inspect import signature
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, cast, final

from kvstore.client.blocking.background_loop import new_loop
from kvstore.client.blocking.parking import Parking
from kvstore.client.logs import caller_context

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
C_co = TypeVar("C_co", bound=AbstractAsyncContextManager[Any], covariant=True)
P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S")
F = TypeVar("F", bound=Callable[..., Any])

INTERRUPTED_SECONDS: Final = 1.0  # the time that a call gets to clean up after Ctrl-C
READ_AHEAD_MAX: Final = 100


@final
class _Handover(Generic[R]):
    """Runs a coroutine on the loop while another thread waits for the result.

    `asyncio.run_coroutine_threadsafe` uses two futures and a condition variable, which cost as much as a client call.
    This class does the same job with one lock.
    """

    __slots__ = ("_call", "_task", "ended", "error", "has_ended", "result")

    result: R  # set only if the coroutine has succeeded

    def __init__(self, call: Coroutine[Any, Any, R]) -> None:
        self._call = call
        self._task: asyncio.Task[None] | None = None
        self.error: BaseException | None = None
        self.has_ended = False
        self.ended = threading.Lock()  # held until the coroutine has finished
        self.ended.acquire()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._task = loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            self.result = await self._call
        except asyncio.CancelledError:
            self.error = concurrent.futures.CancelledError()
        except BaseException as error:  # the waiting thread raises this error
            self.error = error
        self._task = None
        self.has_ended = True
        self.ended.release()

    def cancel(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._task is not None:
            # Defer the cancellation until the task has started. Otherwise, the task would never enter `_run`.
            loop.call_soon(self._task.cancel)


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

    def run(self, call: Coroutine[Any, Any, R]) -> R:
        """Run a coroutine on the loop and return its result. Cancels it if the calling thread is interrupted."""
        if sys.is_finalizing():  # the loop's thread no longer runs
            call.close()
            raise RuntimeError("cannot use a kvstore client while Python is shutting down")
        if threading.get_ident() == self._thread.ident:
            call.close()
            raise RuntimeError(
                "a blocking call would deadlock the client's own event loop; use the asyncio client there"
            )
        # At exit, the loop's thread is blocked on purpose (parking.py). If a destructor makes a call after that,
        # unblock the thread for the duration of the call.
        if self._parking.parked_by == threading.get_ident():
            with self._parking.lifted():
                return self.run(call)

        loop = self.loop
        handover = _Handover(call)
        try:
            loop.call_soon_threadsafe(handover.start, loop, context=caller_context())
            handover.ended.acquire()  # waits for the coroutine
        except BaseException:
            # If the coroutine has finished, this thread may already hold the `ended` lock, and acquiring it again would
            # deadlock. So wait only for an unfinished coroutine.
            if not handover.has_ended:
                loop.call_soon_threadsafe(handover.cancel, loop)
                handover.ended.acquire(timeout=INTERRUPTED_SECONDS)
            raise
        if handover.error is None:
            return handover.result

        try:
            raise handover.error
        finally:
            # Break the reference cycle between the error and this frame, which would keep the client alive.
            handover.error = None

    async def run_async(self, call: Coroutine[Any, Any, R]) -> R:
        """Run a coroutine on the loop, and await its result on the caller's own event loop."""
        return await asyncio.wrap_future(caller_context().run(asyncio.run_coroutine_threadsafe, call, self.loop))

    def clean_up(self, call: Coroutine[Any, Any, object]) -> None:
        """Run a cleanup coroutine and wait for it.

        If called on the loop's own thread, schedule the coroutine without waiting. If Python is shutting down, drop it.
        Both can happen when the garbage collector exits the `with` block of an abandoned generator.
        """
        if sys.is_finalizing():
            call.close()
        elif threading.current_thread() is self._thread:
            asyncio.run_coroutine_threadsafe(call, self.loop)
        else:
            self.run(call)

    def call(self, function: Callable[[], R]) -> R:
        """Call an ordinary function on the loop."""

        async def calling() -> R:
            return function()

        return self.run(calling())


class _Process:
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
    os.register_at_fork(after_in_child=_Process.forked)


def loop_thread() -> LoopThread:
    """Return this process's background loop, which is started on first use."""
    with _Process.lock:
        if _Process.thread is None:
            # Store the thread before starting it. Under gevent, starting a thread lets other greenlets run, and a lock
            # that was created before the monkey-patching does not stop them from creating a second thread.
            _Process.thread = LoopThread(start=False)
            try:
                _Process.thread.start()
            except RuntimeError:
                _Process.thread = None
                raise
        return _Process.thread


class Blocking(Generic[A_co]):
    """Base class of blocking wrappers around an object that lives on the background loop."""

    # `make` recreates `target` in a forked child. Without `make`, only the parent process can use this wrapper.
    def __init__(self, target: A_co, make: Callable[[], A_co] | None = None) -> None:
        self._forks = _Process.forks
        self._target = target
        self._make = make

    @property
    def _is_inherited(self) -> bool:
        """Whether the wrapped object was created by a parent process, before a fork."""
        return self._forks != _Process.forks

    def _reach(self) -> tuple[LoopThread, A_co]:
        """Return the background loop and the wrapped object. A forked child first recreates the object."""
        if self._is_inherited:
            if self._make is None:
                raise RuntimeError(
                    f"cannot use the parent's {type(self).__name__} in a forked process; create a new one"
                )
            with _Process.lock:
                if self._is_inherited:
                    _Process.inherited.append(self._target)
                    self._target = self._make()
                    self._forks = _Process.forks
        return _Process.thread or loop_thread(), self._target

    @property
    def _loop_thread(self) -> LoopThread:
        thread, _ = self._reach()
        return thread

    @property
    def _own_target(self) -> A_co:
        """The wrapped object of this process."""
        _, target = self._reach()
        return target


class BlockingContext(Blocking[C_co]):
    """A blocking wrapper around an async context manager."""

    def __enter__(self) -> Self:
        thread, target = self._reach()
        is_entered = False

        async def enter() -> None:
            nonlocal is_entered
            await target.__aenter__()
            is_entered = True

        try:
            thread.run(enter())
        except BaseException as error:
            # The time limit of a task can interrupt this thread just after `enter` has succeeded. The `with` statement
            # would then never call `__exit__`, and a distributed lock, for example, would stay held.
            if is_entered:
                self.__exit__(type(error), error, error.__traceback__)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not self._is_inherited:  # a forked child leaves the cleanup to its parent
            loop_thread().clean_up(self._target.__aexit__(kind, error, traceback))


# Decorators that wrap an asynchronous method


def blocking(method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]]) -> Callable[Concatenate[Blocking[A], P], R]:
    """Wrap a coroutine method so that it blocks until the result is available."""

    @_wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        thread, target = self._reach()
        return thread.run(method(target, *args, **kwargs))

    return call


def with_shortcut(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]], run: Callable[..., R]
) -> Callable[Concatenate[Blocking[A], P], R]:
    """Like `blocking`, but the wrapper calls `run(thread, target, *args, **kwargs)` in place of `method`."""

    @_wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return run(*self._reach(), *args, **kwargs)

    return call


def iterating(
    method: Callable[Concatenate[A, P], AsyncIterator[R]],
) -> Callable[Concatenate[Blocking[A], P], Iterator[R]]:
    """Wrap a method that returns an async iterator so that it returns a blocking iterator."""

    @_wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        thread, target = self._reach()
        return iterate(thread, method(target, *args, **kwargs))

    return call


def making(method: Callable[Concatenate[A, P], R], kind: Callable[[R], S]) -> Callable[Concatenate[Blocking[A], P], S]:
    """Wrap a non-async method so that it returns its result wrapped in the blocking class `kind`."""

    @_wraps(method, kind)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> S:
        return kind(method(self._own_target, *args, **kwargs))

    return call


def finding(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]], kind: Callable[[R], S]
) -> Callable[Concatenate[Blocking[A], P], S]:
    """Like `blocking`, but also wrap the method's result in the blocking class `kind`."""

    @_wraps(method, kind)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> S:
        thread, target = self._reach()
        return kind(thread.run(method(target, *args, **kwargs)))

    return call


def _wraps(method: Callable[..., Any], return_type: Any = None) -> Callable[[F], F]:
    """Copy the name, signature and docstring of `method` to the decorated function."""

    def decorate(function: F) -> F:
        wraps(method)(function)
        if return_type is not None:
            function.__signature__ = signature(method).replace(return_annotation=return_type)  # type: ignore[attr-defined]
        function.__doc__ = (method.__doc__ or "").replace("async with", "with").replace("async for", "for")
        return function

    return decorate


def iterate(thread: LoopThread, items: AsyncIterator[R]) -> Iterator[R]:
    """Iterate over `items` outside the loop's thread. Items are read ahead, because waking a thread is slow."""
    queue: asyncio.Queue[object] = asyncio.Queue(READ_AHEAD_MAX)

    async def take_batch() -> list[object]:
        batch = [await queue.get()]
        while not queue.empty():
            batch.append(queue.get_nowait())
        return batch

    reading = caller_context().run(asyncio.run_coroutine_threadsafe, _read(items, queue), thread.loop)
    try:
        while True:
            for item in thread.run(take_batch()):
                if isinstance(item, _End):
                    if item.error is not None:
                        raise item.error
                    return
                yield cast(R, item)
    finally:
        reading.cancel()  # do not wait, because the program may be exiting


@dataclass(frozen=True, slots=True)
class _End:
    """The last item in the queue of `iterate`, with the error that ended the iteration, if any."""

    error: Exception | None


async def _read(items: AsyncIterator[Any], queue: "asyncio.Queue[object]") -> None:
    error = None
    try:
        async for item in items:
            await queue.put(item)
    except Exception as failure:  # re-raised in the iterating thread
        error = failure
    finally:
        if isinstance(items, AsyncGenerator):
            await items.aclose()
    await queue.put(_End(error))
