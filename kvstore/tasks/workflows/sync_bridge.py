"""Lets a workflow be an ordinary function, although its *operations* (steps, sleeps and waits) are coroutines.

The function runs in a thread, and a *branch* (an asyncio task of the run) awaits the operations for it. They take
turns, so that every replay sees the same order of events:

    thread                         branch
    calls `sync.step(charge)`
    sends a `_Request`, blocks     awaits the step, replies
    goes on, returns
    sends its `Result`             returns that result

During the thread's turn, the run's own event loop stands still. Only the *host*, the worker's event loop, goes on.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextvars import ContextVar, copy_context
from functools import partial, wraps
from typing import Any, NamedTuple, TypeAlias, cast, final

from kvstore.tasks.workflows.loop.context import in_handler, is_handling_error
from kvstore.tasks.workflows.loop.event_loop import RunLoop
from kvstore.tasks.workflows.run import current_run, in_workflow
from kvstore.tasks.workflows.threads import Result, start_in_thread

_Operation: TypeAlias = Callable[[], Awaitable[Any]]

# This is set only in the thread of a workflow.
_current_bridge: ContextVar[_Bridge | None] = ContextVar("kvstore workflow thread", default=None)


class _Request(NamedTuple):
    """An operation for whose result the thread is waiting."""

    operation: _Operation
    is_in_handler: bool  # the thread is handling an exception
    future: Future[Result]

    def cancel(self) -> None:
        if not self.future.done():
            self.future.set_result(Result(error=asyncio.CancelledError()))


@final
class _Bridge:
    """Connects one thread with the current branch."""

    def __init__(self, loop: RunLoop) -> None:
        self._loop = loop
        self._inbox: asyncio.Queue[_Request | Result] = asyncio.Queue()
        self._is_closed = False

    # In the branch

    def start(self, function: Callable[[], Any]) -> Awaitable[_Request | Result]:
        """Start the thread, and wait for its first message."""
        main = partial(self._thread_main, function)
        on_return = self._inbox.put_nowait  # the function's `Result` is the thread's last message
        start_thread = partial(start_in_thread, main, on_return, copy_context())
        return self._loop.on_host(partial(self._give_turn, start_thread))

    def reply(self, request: _Request, result: Result) -> Awaitable[_Request | Result]:
        """Unblock the thread, and wait for its next message."""
        unblock_thread = partial(request.future.set_result, result)
        return self._loop.on_host(partial(self._give_turn, unblock_thread))

    def close(self, last_message: _Request | Result | None) -> None:
        """Cancel the request for which the thread is waiting, and all its later ones."""
        self._is_closed = True
        if not self._inbox.empty():  # the branch was interrupted before it could read the thread's newest message
            last_message = self._inbox.get_nowait()
        if isinstance(last_message, _Request):
            last_message.cancel()

    # On the host

    async def _give_turn(self, wake_thread: Callable[[], object]) -> _Request | Result:
        wake_thread()
        return await self._inbox.get()

    def _receive(self, request: _Request) -> None:
        if self._is_closed:
            request.cancel()
        else:
            self._inbox.put_nowait(request)

    # In the thread

    def _thread_main(self, function: Callable[[], Any]) -> Any:
        _current_bridge.set(self)
        return function()

    def call(self, operation: _Operation) -> Any:
        """Have the branch await an operation, and block until it has a result."""
        request = _Request(operation, is_handling_error(), Future())
        self._loop.host.call_soon_threadsafe(self._receive, request)
        outcome = request.future.result()  # blocks until the branch replies
        return outcome.value_or_raise()


async def run_branch[R](function: Callable[[], R]) -> R:
    """Run an ordinary function as a part of the workflow. This coroutine carries out the function's operations."""
    bridge = _Bridge(current_run().loop)
    message: _Request | Result | None = None
    try:
        message = await bridge.start(function)
        while isinstance(message, _Request):
            in_handler.set(message.is_in_handler)  # the operation cannot see the thread's `except` blocks itself
            try:
                result = Result(await message.operation())
            except BaseException as error:
                result = Result(error=error)
            message = await bridge.reply(message, result)
        return cast(R, message.value_or_raise())
    finally:
        bridge.close(message)


def blocking[**P, R](operation: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, R]:
    """Return the form of an operation that an ordinary function calls."""

    @wraps(operation)
    def blocking_form(*args: P.args, **kwargs: P.kwargs) -> R:
        bridge = _current_bridge.get()
        if bridge is None:
            current_run()  # outside a workflow, this raises the better error
            raise TypeError("this call would block; in a coroutine, use kvstore.tasks.workflows, and await it")
        return cast(R, bridge.call(partial(operation, *args, **kwargs)))

    return blocking_form


def awaited[F: Callable[..., Any]](operation: F) -> F:
    """Make an operation raise in an ordinary function, where it would never be awaited and silently do nothing.

    In an async workflow it runs unchanged. Outside of any workflow, it yields once and then raises `LookupError`.
    """

    @wraps(operation)
    def guarded(*args: Any, **kwargs: Any) -> Any:
        if _current_bridge.get() is not None:
            raise TypeError("in a workflow that is not a coroutine function, use kvstore.tasks.workflows.sync")
        if in_workflow():
            return operation(*args, **kwargs)
        return _outside_a_run(partial(operation, *args, **kwargs))

    return cast(F, guarded)


async def _outside_a_run(operation: _Operation) -> Any:
    # This is reached when the garbage collector closes a workflow's coroutine that has ignored all cancellations. If
    # the coroutine catches every exception in a loop, an immediate `LookupError` from the operation would make it
    # spin for ever. Yielding first stops it.
    await asyncio.sleep(0)
    return await operation()
