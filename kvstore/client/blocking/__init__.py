"""Blocking wrappers for asynchronous objects, which run on one background event loop per process.

    class SyncClient(Blocking[Client]):
        put = blocking(Client.put)  # runs the coroutine on `loop_thread()`, and waits for its result

Each call therefore has one implementation. wrappers.py does the same for context managers and iterators.

A forked child inherits its parent's sockets but not the loop's thread. It starts its own thread, and objects that have
a factory are recreated. The inherited objects are kept alive, because closing them would disturb the parent.
"""

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from functools import wraps
from inspect import signature
from typing import Any, Concatenate, Final, Generic, ParamSpec, TypeVar, final

from kvstore.client.blocking.background_loop import new_loop
from kvstore.client.blocking.handover import Handover
from kvstore.client.blocking.parking import Parking
from kvstore.client.logs import caller_context

A = TypeVar("A")  # the asynchronous object
P = ParamSpec("P")  # the parameters of its method
R = TypeVar("R")  # the result of that method
A_co = TypeVar("A_co", covariant=True)
F = TypeVar("F", bound=Callable[..., Any])

_Handover = Handover  # tests replace this name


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

    def run(self, coroutine: Coroutine[Any, Any, R]) -> R:
        """Run a coroutine on the loop and return its result. Cancels it if the calling thread is interrupted."""
        if sys.is_finalizing():  # the loop's thread no longer runs
            coroutine.close()
            raise RuntimeError("cannot use a kvstore client while Python is shutting down")
        if threading.get_ident() == self._thread.ident:
            coroutine.close()
            raise RuntimeError(
                "a blocking call would deadlock the client's own event loop; use the asyncio client there"
            )
        # At exit, the loop's thread is blocked on purpose (parking.py). If a destructor makes a call after that,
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

    async def run_async(self, coroutine: Coroutine[Any, Any, R]) -> R:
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
    def _fork_safe_target(self) -> A_co:
        """The wrapped object, recreated first if this process has inherited it. `_target` skips that check."""
        _, target = self._reach()
        return target


def blocking(method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]]) -> Callable[Concatenate[Blocking[A], P], R]:
    """Wrap a coroutine method so that it blocks until the result is available."""

    @named_like(method)
    def wrapper(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        thread, target = self._reach()
        return thread.run(method(target, *args, **kwargs))

    return wrapper


def named_like(method: Callable[..., Any], return_type: Any = None) -> Callable[[F], F]:
    """Copy the name, signature and docstring of `method` to the decorated function."""

    def decorate(function: F) -> F:
        wraps(method)(function)
        if return_type is not None:
            function.__signature__ = signature(method).replace(return_annotation=return_type)  # type: ignore[attr-defined]
        function.__doc__ = (method.__doc__ or "").replace("async with", "with").replace("async for", "for")
        return function

    return decorate
