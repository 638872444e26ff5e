"""Runs the ordinary functions of workflows and steps in threads."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial, wraps
from typing import Any, Final, ParamSpec, TypeAlias, TypeVar, cast

from kvstore.client.logs import Logger
from kvstore.tasks.change import current
from kvstore.tasks.django import fresh_connections
from kvstore.tasks.threads import Threads
from kvstore.tasks.workflows.context import in_handler, is_handling_error
from kvstore.tasks.workflows.run import current_run, in_workflow

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])

log = Logger(__name__)

GRACE_SECONDS: Final = 10.0  # how long a run waits for the thread of an interrupted step

_Operation: TypeAlias = Callable[[], Awaitable[Any]]
_Result: TypeAlias = tuple[Any, BaseException | None]  # a future cannot carry every exception, so results are pairs

# In the thread of a workflow: the function that has the event loop run an operation.
_hand_over: ContextVar[Callable[[_Operation], Any] | None] = ContextVar("kvstore workflow thread", default=None)


@cache
def _threads(_process: int) -> Threads:
    """Return the pool for a process id. A forked child has none of its parent's threads, and needs its own pool."""
    return Threads(is_daemon=True)  # a step that hangs must not keep a stopped worker from exiting


def _value_or_raise(result: _Result) -> Any:
    value, error = result
    if error is not None:
        raise error
    return value


def _start(function: Callable[[], Any], done: Callable[[_Result], object], context: Context) -> None:
    """Call a function in a thread, and then `done` on the running event loop."""
    loop = asyncio.get_running_loop()

    def call() -> _Result:
        try:
            with fresh_connections():
                return function(), None
        except BaseException as error:
            return None, error

    def report(result: _Result) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(done, result)

    # The pool calls the lambda, marks its thread as idle, and then calls what the lambda has returned.
    _threads(os.getpid()).start(lambda: partial(report, context.run(call)))


async def call_in_thread(function: Callable[[], R], must_wait: Callable[[], bool]) -> R:
    """Call a function in a thread, and return its result.

    must_wait: called when this is cancelled. It returns whether to wait for the thread, or to abandon it.
    """
    results: asyncio.Queue[_Result] = asyncio.Queue()
    _start(function, results.put_nowait, copy_context())
    try:
        result = await results.get()
    except asyncio.CancelledError:
        if must_wait():
            await _await_interrupted(results)
        raise
    return cast(R, _value_or_raise(result))


async def _await_interrupted(results: "asyncio.Queue[_Result]") -> None:
    try:
        async with asyncio.timeout(GRACE_SECONDS):
            await results.get()
    except TimeoutError:
        log.warning(
            "an interrupted step has not ended; its thread is abandoned", task=current().id, step=current().name
        )


async def _carry_out(operation: _Operation, is_in_handler: bool) -> Any:
    in_handler.set(is_in_handler)
    return await operation()


async def run_branch(function: Callable[[], R]) -> R:
    """Run an ordinary function as a part of the workflow. This coroutine carries out the function's operations."""
    loop = current_run().loop
    note_call = loop.branches.current().site_recorder_for_thread()
    # From the thread: (an operation, the future for its outcome), or at the end (the function's result, None).
    inbox: asyncio.Queue[tuple[Any, Future[_Result] | None]] = asyncio.Queue()
    reply: Future[_Result] | None = None  # what the thread is waiting for
    is_over = False

    def receive(operation: _Operation | None, future: Future[_Result] | None) -> None:
        """On the worker's loop: queue an operation of the thread, or cancel it if the branch is over."""
        if not is_over:
            inbox.put_nowait((operation, future))
        elif future is not None and not future.done():
            future.set_result((None, asyncio.CancelledError()))

    def call(operation: _Operation) -> Any:
        """In the thread: hand an operation over, and block until it has an outcome."""
        note_call()
        future: Future[_Result] = Future()
        loop.host.call_soon_threadsafe(receive, partial(_carry_out, operation, is_handling_error()), future)
        return _value_or_raise(future.result())

    def main() -> R:
        _hand_over.set(call)
        return function()

    async def run_until_next_message(resume: Callable[[], object]) -> Any:
        resume()
        return await inbox.get()

    def finish(result: _Result) -> None:
        inbox.put_nowait((result, None))

    # The thread and the run take turns: the thread runs until its next operation, and waits while that is carried out.
    resume: Callable[[], object] = partial(_start, main, finish, copy_context())
    try:
        while True:
            operation_or_result, reply = await loop.on_host(partial(run_until_next_message, resume))
            if reply is None:  # the function has ended
                return cast(R, _value_or_raise(operation_or_result))
            try:
                value = await operation_or_result()
                resume = partial(reply.set_result, (value, None))
            except BaseException as error:
                resume = partial(reply.set_result, (None, error))
    finally:
        is_over = True
        if not inbox.empty():
            _, reply = inbox.get_nowait()
        receive(None, reply)  # cancels the operation for which the thread is waiting


def blocking(operation: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, R]:
    """Return the form of an operation that an ordinary function calls."""

    @wraps(operation)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        hand_over = _hand_over.get()
        if hand_over is None:
            current_run()  # outside a workflow, this raises the better error
            raise TypeError("this call would block; in a coroutine, use kvstore.tasks.workflows, and await it")
        return cast(R, hand_over(partial(operation, *args, **kwargs)))

    return call


def awaited(operation: F) -> F:
    """Make an operation raise in an ordinary function, where it would never be awaited and silently do nothing."""

    @wraps(operation)
    def call(*args: Any, **kwargs: Any) -> Any:
        if _hand_over.get() is not None:
            raise TypeError("in a workflow that is not a coroutine function, use kvstore.tasks.workflows.sync")
        if in_workflow():
            return operation(*args, **kwargs)
        return _outside_a_run(partial(operation, *args, **kwargs))

    return cast(F, call)


async def _outside_a_run(operation: _Operation) -> Any:
    # This is reached when the garbage collector closes a workflow's coroutine that has ignored all cancellations. If
    # the coroutine catches every exception in a loop, raising at once would spin for ever. Yielding first stops it.
    await asyncio.sleep(0)
    return await operation()
