"""Makes blocking forms of asynchronous objects and their methods, so that each call has one implementation.

    class SyncWatch(BlockingContext[Watch]): ...               # `with` instead of `async with`

    class SyncClient(Blocking[Client]):
        put = blocking(Client.put)                             # runs the coroutine, and waits for its result
        history = iterating(Client.history)                    # `for` instead of `async for`
        watch = wrapping_result(Client.watch, SyncWatch)       # returns a SyncWatch instead of a Watch

In each wrapper, `self._reach()` returns the background loop's thread and the asynchronous object, called the *target*.

In a forked child, targets that have a factory are recreated. The inherited ones are kept alive, because closing them
would disturb the parent.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import wraps
from inspect import signature
from types import TracebackType
from typing import Any, Concatenate, Final, Self, cast

from kvstore.client.background_loop import LoopThread, ProcessState, loop_thread
from kvstore.client.logs import caller_context

READ_AHEAD_MAX: Final = 100


class Blocking[A]:
    """Base class of blocking wrappers around an object that lives on the background loop."""

    # `make` recreates `target` in a forked child. Without `make`, only the parent process can use this wrapper.
    def __init__(self, target: A, make: Callable[[], A] | None = None) -> None:
        self._forks = ProcessState.forks
        self._target = target
        self._make = make

    @property
    def _is_inherited(self) -> bool:
        """Whether the wrapped object was created by a parent process, before a fork."""
        return self._forks != ProcessState.forks

    def _reach(self) -> tuple[LoopThread, A]:
        """Return the background loop and the wrapped object. A forked child first recreates the object."""
        if self._is_inherited:
            if self._make is None:
                raise RuntimeError(
                    f"cannot use the parent's {type(self).__name__} in a forked process; create a new one"
                )
            with ProcessState.lock:
                if self._is_inherited:
                    ProcessState.inherited.append(self._target)
                    self._target = self._make()
                    self._forks = ProcessState.forks
        return ProcessState.thread or loop_thread(), self._target

    @property
    def _loop_thread(self) -> LoopThread:
        thread, _ = self._reach()
        return thread

    @property
    def _fork_safe_target(self) -> A:
        """The wrapped object, recreated first if this process has inherited it. `_target` skips that check."""
        _, target = self._reach()
        return target


def blocking[A, **P, R](
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[Blocking[A], P], R]:
    """Wrap a coroutine method so that it blocks until the result is available."""

    @named_like(method)
    def wrapper(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        thread, target = self._reach()
        return thread.run(method(target, *args, **kwargs))

    return wrapper


def named_like[F: Callable[..., Any]](method: Callable[..., Any], return_type: Any = None) -> Callable[[F], F]:
    """Copy the name, signature and docstring of `method` to the decorated function."""

    def decorate(function: F) -> F:
        wraps(method)(function)
        if return_type is not None:
            function.__signature__ = signature(method).replace(return_annotation=return_type)  # type: ignore[attr-defined]
        function.__doc__ = (method.__doc__ or "").replace("async with", "with").replace("async for", "for")
        return function

    return decorate


class BlockingContext[C: AbstractAsyncContextManager[Any]](Blocking[C]):
    """A blocking wrapper around an async context manager."""

    def __enter__(self) -> Self:
        thread, target = self._reach()
        entering = self._entering(target)
        is_entered = False

        async def enter() -> None:
            nonlocal is_entered
            await entering()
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

    def _entering(self, target: Any) -> Callable[[], Coroutine[Any, Any, object]]:
        """Return the function that enters the target. This method runs in the caller's thread."""
        return cast(Callable[[], Coroutine[Any, Any, object]], target.__aenter__)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not self._is_inherited:  # a forked child leaves the cleanup to its parent
            loop_thread().clean_up(self._target.__aexit__(kind, error, traceback))


def with_shortcut[A, **P, R](
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]], run: Callable[..., R]
) -> Callable[Concatenate[Blocking[A], P], R]:
    """Like `blocking`, but the wrapper calls `run(thread, target, *args, **kwargs)` in place of `method`."""

    @named_like(method)
    def wrapper(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return run(*self._reach(), *args, **kwargs)

    return wrapper


def iterating[A, **P, R](
    method: Callable[Concatenate[A, P], AsyncIterator[R]],
) -> Callable[Concatenate[Blocking[A], P], Iterator[R]]:
    """Wrap a method that returns an async iterator so that it returns a blocking iterator."""

    @named_like(method)
    def wrapper(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        thread, target = self._reach()
        return iterate(thread, method(target, *args, **kwargs))

    return wrapper


def wrapping_result[A, **P, R, S](
    method: Callable[Concatenate[A, P], R], result_class: Callable[[R], S]
) -> Callable[Concatenate[Blocking[A], P], S]:
    """Wrap a non-async method so that it returns its result wrapped in `result_class`."""

    @named_like(method, result_class)
    def wrapper(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> S:
        return result_class(method(self._fork_safe_target, *args, **kwargs))

    return wrapper


def blocking_wrapping_result[A, **P, R, S](
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]], result_class: Callable[[R], S]
) -> Callable[Concatenate[Blocking[A], P], S]:
    """Like `blocking`, but also wrap the method's result in `result_class`."""

    @named_like(method, result_class)
    def wrapper(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> S:
        thread, target = self._reach()
        return result_class(thread.run(method(target, *args, **kwargs)))

    return wrapper


def iterate[R](thread: LoopThread, items: AsyncIterator[R]) -> Iterator[R]:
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


async def _read(items: AsyncIterator[Any], queue: asyncio.Queue[object]) -> None:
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
