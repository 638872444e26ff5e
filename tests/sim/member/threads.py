"""Threads that take turns with a SimLoop, so that blocking code runs in virtual time and in a repeatable order."""

import asyncio
import math
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from queue import SimpleQueue
from time import sleep
from typing import Any, final

from raft.testing.loop import SECOND, SimLoop

_result = Future.result


class _Killed(BaseException):
    """Raised inside a thread to unwind it when the run is over."""


@final
class Threads:
    """Lets either the loop or one thread run at a time. It also stands in for the `time` module."""

    def __init__(self, loop: SimLoop) -> None:
        self.is_frozen = False  # while True, time stands still and no faults are injected
        self._loop = loop
        self._outsiders = set(threading.enumerate()) - {threading.current_thread()}
        self._yielded: SimpleQueue[float | None] = SimpleQueue()  # a thread's sleep time, or None when it is done
        self._unfinished: dict[threading.Thread, SimpleQueue[bool]] = {}  # True resumes a thread, and False kills it

    @property
    def is_outside(self) -> bool:
        """Whether the calling thread is older than the simulation, like one that another test has left behind."""
        return threading.current_thread() in self._outsiders

    async def run(self, work: Callable[[], Any]) -> Any:
        """Run work in a thread, which is paused and killed with its process."""
        result = Future[Any]()
        done = asyncio.Event()

        def body() -> None:
            try:
                self._wait()
                result.set_result(work())
            except BaseException as error:
                result.set_exception(error)
            self._yielded.put(None)

        thread = threading.Thread(target=body, daemon=True)
        self._unfinished[thread] = SimpleQueue()
        thread.start()
        self._loop.call_soon(self._resume, thread, done)
        await done.wait()
        return result.result()

    def frozen(self, work: Callable[[], Any]) -> Any:
        """Run work while virtual time stands still. A thread is needed because a restore runs its own event loop."""
        result = Future[Any]()
        self.is_frozen = True
        thread = threading.Thread(target=lambda: _settle(result, work))
        thread.start()
        thread.join()
        self.is_frozen = False
        return result.result()

    def monotonic(self) -> float:
        return self._loop.now / SECOND

    def sleep(self, seconds: float) -> None:
        if self.is_frozen:
            return
        if threading.current_thread() not in self._unfinished:  # it is no part of the simulation
            sleep(seconds)
        else:
            self._yielded.put(seconds)
            self._wait()

    def result_of(self, future: Future[Any], timeout: float | None = None) -> Any:
        """Stands in for `Future.result`. A thread that waits for the loop must let the loop run."""
        if threading.current_thread() in self._unfinished:
            deadline = math.inf if timeout is None else self.monotonic() + timeout
            pause = 0.001
            while not future.done() and not self.is_frozen and self.monotonic() < deadline:
                self.sleep(pause)
                pause = min(2 * pause, 0.05)
            timeout = 0
        return _result(future, timeout)

    def close(self) -> None:
        self.is_frozen = True
        for thread, turn in self._unfinished.items():
            turn.put(False)
            thread.join()
        self._unfinished.clear()

    def _wait(self) -> None:
        if not self._unfinished[threading.current_thread()].get():
            raise _Killed

    def _resume(self, thread: threading.Thread, done: asyncio.Event) -> None:
        self._unfinished[thread].put(True)
        if (seconds := self._yielded.get()) is None:
            del self._unfinished[thread]
            done.set()
        else:
            self._loop.call_later(seconds, self._resume, thread, done)


@final
class InlinePool(Executor):
    """Replaces ThreadPoolExecutor and runs work inline. Real threads would call the store in a random order."""

    def __init__(self, threads: int) -> None:
        pass

    def submit(self, work: Callable[..., Any], /, *arguments: Any) -> Future[Any]:
        result = Future[Any]()
        _settle(result, lambda: work(*arguments))
        return result


def _settle(result: Future[Any], work: Callable[[], Any]) -> None:
    try:
        result.set_result(work())
    except Exception as error:
        result.set_exception(error)
