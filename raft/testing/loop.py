"""SimLoop: an asyncio event loop in virtual time, and the simulated processes that run on it.

The loop runs everything that is ready and then jumps to the next timer, so code takes no time unless it sleeps or
declares itself busy. The loop is deterministic: there is one thread, timers for the same moment run in the order of
their creation, and work for other threads becomes a delay.

All members share the loop, and each member is a Process. The loop attributes tasks and callbacks to a process by their
context. A process supports:
- kill: none of its code runs any more, not even a `finally` block, as after kill -9.
- pause: none of its code runs until it is resumed, as after SIGSTOP, but time passes.
- busy: a pause of a fixed length, as when an fsync blocks the event loop.
- clock: each process has a clock with its own rate, which loop.time() and all timers follow.
"""

# asyncio types the arguments of callbacks more exactly than these overrides do.
# mypy: disable-error-code="override"

import asyncio
import contextvars
from asyncio.base_events import BaseEventLoop
from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final, final

SECOND: Final = 1_000_000_000  # all times are nanoseconds
MILLISECOND: Final = 1_000_000
TURNS_MAX: Final = 100_000  # report a livelock if more callbacks than this run without time advancing

_PROCESS: contextvars.ContextVar[Process] = contextvars.ContextVar("process")


class Stuck(Exception):
    """Raised on a deadlock (no event is left) or a livelock (callbacks keep running, but time does not pass)."""


@final
class Process:
    """One process of a member, from its start until it dies. The root process runs the simulation and never dies."""

    def __init__(self, loop: SimLoop, name: str, begins_at: int = 0) -> None:
        self.name = name
        self.alive = True
        self.paused = False
        self.busy_until = 0
        self.thread_delay: Callable[[], int] = lambda: 0  # how long work in a thread takes
        self._loop = loop
        self._rate = 1.0
        self._base = (loop.now, begins_at)  # the simulation's time, and this process's clock at that time
        self._held: list[Any] = []  # callbacks that became ready while the process was paused
        self.context = contextvars.copy_context()
        self.context.run(_PROCESS.set, self)

    def clock(self) -> int:
        """Return the process's own clock in nanoseconds. While the process is busy, this is the end of that period."""
        true, own = self._base
        return own + int((self._now() - true) * self._rate)

    def _now(self) -> int:
        """Return the simulation's time that this process has reached, which is ahead of the loop while it is busy."""
        return max(self._loop.now, self.busy_until) + self._loop.thread_busy

    def true_time(self, own_time: int) -> int:
        true, own = self._base
        return true + int((own_time - own) / self._rate)

    def set_rate(self, rate: float) -> None:
        """Change the rate of the process's clock. Timers that are already set do not change."""
        self._base = (self._now(), self.clock())
        self._rate = rate

    def kill(self) -> None:
        self.alive = False
        self._loop.buried += self._held
        self._held = []

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        self.paused = False
        held = self._held
        self._held = []
        for handle in held:
            self._loop.again(handle, self._loop.now)

    def hold(self, handle: Any) -> None:
        self._held.append(handle)

    def be_busy(self, span: int) -> None:
        """Block the calling thread, which is the event loop unless the caller was passed to an executor."""
        if self._loop.in_thread:
            self._loop.thread_busy += span
        else:
            self.busy_until = max(self._loop.now, self.busy_until) + span

    def spawn(self, coroutine: Any) -> asyncio.Task[Any]:
        """Start a task in this process. An exception that escapes from the task is recorded as an error."""
        task: asyncio.Task[Any] = self._loop.create_task(coroutine, context=self.context.copy())
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self._loop.errors.append((self, {"message": "a task ended", "exception": task.exception()}))

    def call_soon(self, callback: Callable[..., object], *args: Any) -> asyncio.Handle:
        return self._loop.call_soon(callback, *args, context=self.context)


@final
class _Handle(asyncio.Handle):
    __slots__ = ("process",)
    process: Process


@final
class _Timer(asyncio.TimerHandle):
    __slots__ = ("process",)
    process: Process


@final
class SimLoop(BaseEventLoop):
    _ready: deque[Any]  # BaseEventLoop creates it

    def __init__(self) -> None:
        super().__init__()
        self.now = 0
        self.turns = 0  # how many callbacks have run
        self._turns_before = 0  # the value of `turns` when time last advanced
        self.buried: list[Any] = []  # callbacks of killed processes, held to prevent garbage collection during the run
        self.errors: list[tuple[Process, dict[str, Any]]] = []
        self.every_task: list[asyncio.Task[Any]] = []
        self._heap: list[tuple[int, int, Any]] = []
        self._made = 0
        self.root = Process(self, "world")
        self.current = self.root
        self.in_thread = False  # True while running work that was passed to an executor
        self.thread_busy = 0  # for how long that work has blocked its thread so far
        self.set_task_factory(_make_task)
        self.set_exception_handler(_note_error)

    # The interface that asyncio calls

    def time(self) -> float:
        return self.current.clock() / SECOND

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        process = self.current if context is None else context.get(_PROCESS, self.root)
        handle = _Handle(callback, args, self, process.context if context is None else context)
        handle.process = process
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback at `when`, which is a time on the calling process's clock."""
        time = self.current.true_time(int(when * SECOND))
        if when > self.time():  # rounding must not stop the time for a callback that finds itself early and waits again
            time = max(time, self.current._now() + 1)
        return self.at(time, callback, *args, context=context)

    def at(
        self, time: int, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback at `time`, in nanoseconds on the simulation's clock, not on the process's own."""
        process = self.current if context is None else context.get(_PROCESS, self.root)
        handle = _Timer(time / SECOND, callback, args, self, process.context if context is None else context)
        handle.process = process
        self.again(handle, time)
        return handle

    def again(self, handle: Any, time: int) -> None:
        self._made += 1
        heappush(self._heap, (max(time, self.now), self._made, handle))

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Simulate a thread: run the work at a single instant, and deliver its result after a delay."""
        process = self.current
        done: asyncio.Future[Any] = self.create_future()
        delay = process.thread_delay()
        self.at(self.now + delay // 2, self._work, done, func, args, delay - delay // 2)
        return done

    def _work(self, done: asyncio.Future[Any], func: Callable[..., Any], args: Any, delay: int) -> None:
        self.in_thread = True
        try:
            result = func(*args)
            error = None
        except Exception as raised:
            result = None
            error = raised
        finally:
            self.in_thread = False
        self.at(self.now + delay + self.thread_busy, _finish, done, result, error)
        self.thread_busy = 0

    async def shutdown_asyncgens(self) -> None:
        pass

    def _process_events(self, event_list: Any) -> None:
        pass

    def _write_to_self(self) -> None:
        pass

    # The loop

    def _run_once(self) -> None:
        heap = self._heap
        ready = self._ready
        while not ready:
            if not heap:
                raise Stuck(f"nothing is left to happen at {self.now / SECOND:.3f} s")
            if heap[0][0] > self.now:
                self.now = heap[0][0]
                self._turns_before = self.turns
            while heap and heap[0][0] <= self.now:
                handle = heappop(heap)[2]
                if not handle._cancelled:
                    ready.append(handle)
        if self.turns - self._turns_before > TURNS_MAX:
            raise Stuck(f"{ready[0]!r} goes on and on at {self.now / SECOND:.3f} s")
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle._cancelled:
                continue
            process = handle.process
            if not process.alive:
                self.buried.append(handle)
            elif process.paused:
                process.hold(handle)
            elif process.busy_until > self.now:
                self.again(handle, process.busy_until)
            else:
                self.turns += 1
                self.current = process
                handle._run()
                self.current = self.root

    def bury(self) -> None:
        """Close every coroutine after the run, so that none of them prints a warning later."""
        for task in self.every_task:
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            if not task.done():
                _close(task)
        for task in self.every_task:
            if task.done() and not task.cancelled():
                task.exception()
        self.every_task.clear()
        self.buried.clear()
        self._heap.clear()
        self._ready.clear()
        self.close()


def _close(task: asyncio.Task[Any]) -> None:
    for _ in range(8):  # a coroutine may await something while it is closed
        try:
            if coroutine := task.get_coro():
                coroutine.close()
            break
        # The coroutine's cleanup may use a store that is already closed, or a TaskGroup may wrap the GeneratorExit.
        except Exception, BaseExceptionGroup:
            continue


def _make_task(loop: Any, coroutine: Any, context: contextvars.Context | None = None) -> asyncio.Task[Any]:
    task: asyncio.Task[Any] = asyncio.Task(coroutine, loop=loop, context=context)
    loop.every_task.append(task)
    return task


def _note_error(loop: Any, context: dict[str, Any]) -> None:
    loop.errors.append((loop.current, context))


def _finish(done: asyncio.Future[Any], result: Any, error: Exception | None) -> None:
    if done.done():
        return
    if error is None:
        done.set_result(result)
    else:
        done.set_exception(error)
