"""The event loop of one execution (a *run*) of a workflow. It has no clock and no sockets, so all replays are alike.

It is driven from the *host*, which is the worker's event loop. The run's asyncio tasks are its *branches*. Once they
are blocked, only an entry of the run's journal or the end of a call in `host_calls` can wake one.
"""

# asyncio types the arguments of callbacks more exactly than these overrides do.
# mypy: disable-error-code="override"

import asyncio
import inspect
import sys
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from itertools import count
from typing import Any, Final, NamedTuple, final

from kvstore.client.calls.context import before_write
from kvstore.client.logs import Logger
from kvstore.tasks.attempt.outcome import leaves
from kvstore.tasks.workflows.errors import ContinueAsNew
from kvstore.tasks.workflows.loop.branches import Branch, Branches
from kvstore.tasks.workflows.loop.context import branch_context
from kvstore.tasks.workflows.loop.io_guard import IoGuard, RefusedWrite, refuse_io_methods
from kvstore.tasks.workflows.loop.ordering import OrderedLoop

log = Logger(__name__)

TURNS_MAX: Final = 1000  # after this many iterations, `run_ready` returns so that the host can run
_END_SLEEP: Final = vars(asyncio.futures)["_set_result_unless_cancelled"]  # the callback of `asyncio.sleep`
_CONTROL_FLOW: Final = (asyncio.CancelledError, ContinueAsNew)


class _HostCall(NamedTuple):
    function: Callable[[], Awaitable[Any]]
    result: asyncio.Future[Any]


@final
class _Future(asyncio.Future[Any]):
    """A future with a deterministic hash, so that the order of a set of futures is the same in every replay."""

    serial = 0

    def __hash__(self) -> int:
        return self.serial


@refuse_io_methods
class RunLoop(OrderedLoop):
    """The host calls `run_ready` and `finish_host_call` in turns.

    begin_timer: takes a number of seconds and whether they are a sleep, and returns a coroutine that lasts that long.
    wake_host: makes the host call `run_ready` soon.
    """

    def __init__(
        self,
        branches: Branches,
        io_guard: IoGuard,
        begin_timer: Callable[[float, bool], Coroutine[Any, Any, None]],
        wake_host: Callable[[], None],
    ) -> None:
        self.host = asyncio.get_running_loop()
        self.branches = branches
        self.host_calls: deque[_HostCall] = deque()
        self.seconds = 0.0  # the loop's time, which the entries of the journal advance
        self.origin_ms: int | None = None  # the cluster's time at which `seconds` was 0, once that is known
        self.io_guard = io_guard
        self._begin_timer = begin_timer
        self._wake_host = wake_host
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: dict[int, asyncio.Task[None]] = {}  # by the id of the handle
        self._serials = count(1)
        self._is_closed = False

    @property
    def is_busy(self) -> bool:
        return bool(self._ready)

    def run_ready(self) -> None:
        """Run callbacks until none is left, or for TURNS_MAX turns. Call this from a task of the host."""
        if not self._ready:
            return
        host_task = asyncio.current_task(self.host)
        host_hooks = sys.get_asyncgen_hooks()
        assert host_task is not None

        # The branches must not mistake an exception that the host is handling for one of their own.
        self.branches.outer_error = sys.exception()

        # A thread has only one running loop, so this loop takes the place of the host for a moment.
        asyncio._leave_task(self.host, host_task)
        asyncio._set_running_loop(self)
        sys.set_asyncgen_hooks(firstiter=None, finalizer=self._finalize_generator)
        try:
            for _ in range(TURNS_MAX):
                self._run_turn()
                if not self._ready:
                    break
        finally:
            sys.set_asyncgen_hooks(*host_hooks)
            asyncio._set_running_loop(self.host)
            asyncio._enter_task(self.host, host_task)
            self.branches.outer_error = None

    def _run_turn(self) -> None:
        """Run the ready callbacks. Those that they add wait for the next turn."""
        for _ in range(len(self._ready)):
            handle = self._ready.popleft()
            if handle.cancelled():
                continue
            try:  # noqa: SIM105 -- `suppress` would take three more calls for each callback
                handle._run()
            except SystemExit, KeyboardInterrupt:  # the branch keeps the exception, and only this run ends
                pass

    def on_host(self, call: Callable[[], Awaitable[Any]]) -> asyncio.Future[Any]:
        """Have the host await a call. Such calls are awaited in order, and no entry is delivered in between."""
        future = self.create_future()
        self.host_calls.append(_HostCall(call, future))
        return future

    async def finish_host_call(self) -> None:
        """Await the oldest call from `on_host`, unless its caller was cancelled."""
        call = self.host_calls.popleft()
        if call.result.done():
            return
        try:
            call.result.set_result(await call.function())
        except Exception as error:
            call.result.set_exception(error)

    def borrow(self, make: Callable[[], object]) -> Any:
        """Return a stand-in for an object of the host, such as a client, whose coroutine methods run on the host."""
        asyncio._set_running_loop(self.host)
        try:
            return ClientProxy(self, make())
        finally:
            asyncio._set_running_loop(self)

    def cancel_all(self) -> None:
        for task in [*self.branches.live, *self._timers.values()]:
            task.cancel()

    def _finalize_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Close an abandoned asynchronous generator on this loop, and not on the host."""
        with suppress(RuntimeError):  # the loop is closed
            self.call_soon_threadsafe(lambda: self.create_task(generator.aclose()))

    # The interface that asyncio calls

    def time(self) -> float:
        return self.seconds

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Context | None = None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_soon_threadsafe(
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        if self._is_closed:
            raise RuntimeError("Event loop is closed")
        handle = self.call_soon(callback, *args, context=context)
        self.host.call_soon_threadsafe(self._wake_host)
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Start a timer. It is recorded in the journal like a sleep, and so outlasts the worker."""
        handle = asyncio.TimerHandle(self.seconds + delay, callback, args, self, context)
        if delay <= 0:
            self._ready.append(handle)
        else:
            is_sleep = callback is _END_SLEEP
            timer = self._begin_timer(delay, is_sleep)
            self._schedule_after(timer, handle)
        return handle

    def _schedule_after(self, timer: Coroutine[Any, Any, None], handle: asyncio.TimerHandle) -> None:
        async def fire() -> None:
            await timer
            self._ready.append(handle)

        def forget(_: object) -> None:
            # If the timer was cancelled before it started, Python would warn that it was never awaited.
            timer.close()
            del self._timers[id(handle)]

        task = asyncio.Task(fire(), loop=self, context=branch_context())
        self._timers[id(handle)] = task
        task.add_done_callback(forget)

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_later(when - self.seconds, callback, *args, context=context)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        task = self._timers.get(id(handle))
        if task is not None:
            task.cancel()

    def create_future(self) -> asyncio.Future[Any]:
        future = _Future(loop=self)
        future.serial = next(self._serials)
        return future

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None, **_: object) -> Branch:
        if not asyncio.iscoroutine(coro):
            raise TypeError(f"a coroutine was expected, got {coro!r}")
        return Branch(coro, self, self.branches, name, context)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        self.io_guard.raise_if_forbidden()
        started = self.host.run_in_executor(executor, func, *args)
        return self.on_host(lambda: started)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if error is not None and not all(isinstance(leaf, _CONTROL_FLOW) for leaf in leaves(error)):
            log.error("workflow has left an exception unhandled", reason=context["message"], exc_info=error)

    def get_task_factory(self) -> None:
        return None

    def get_exception_handler(self) -> None:
        return None

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not self._is_closed

    def is_closed(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        self._is_closed = True


@final
class ClientProxy:
    """Stands in for the client, or for a part of it such as `client.tasks`.

    The run's loop has no sockets, so `await app.client.get("key")` in a workflow's function is carried out on the host.
    """

    def __init__(self, loop: RunLoop, target: object) -> None:
        self._loop = loop
        self._target = target

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._target, name)
        running_loop: object = asyncio._get_running_loop()
        if running_loop is not self._loop:  # the workflow has passed this proxy to a step, which may do any I/O
            return attribute
        if callable(attribute):
            return _method_on_host(self._loop, name, attribute)
        is_part_of_client = type(attribute).__module__.startswith("kvstore.client")
        return ClientProxy(self._loop, attribute) if is_part_of_client else attribute


def _method_on_host(loop: RunLoop, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a coroutine method so that the host awaits it. Any other method fails the workflow's run."""
    if not inspect.iscoroutinefunction(method):
        raise loop.io_guard.fail_run(f"uses the client's {name}")

    async def call(*args: Any, **kwargs: Any) -> Any:
        guard = loop.io_guard

        async def call_without_writes() -> Any:
            token = before_write.set(guard.refuse_write)
            try:
                return await method(*args, **kwargs)
            finally:
                before_write.reset(token)

        guard.raise_if_forbidden()
        guard.warn_once_per_line(f"the client's {name}")
        try:
            return await loop.on_host(call_without_writes)
        except RefusedWrite:
            raise guard.fail_run(f"writes with the client's {name}") from None

    return call
