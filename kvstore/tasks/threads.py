"""The threads in which a worker calls ordinary functions."""

import threading
from collections import deque
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final, final

POLL_SECONDS: Final = 1.0  # how often an idle thread checks whether the program is exiting


@final
class Threads:
    """An unbounded thread pool, so that a function that hangs does not block other functions.

    `ThreadPoolExecutor` would work, but its futures and locks cost more than the rest of a short task's run.
    """

    def __init__(self, *, is_daemon: bool = False) -> None:
        self._is_daemon = is_daemon
        # The calls that `start` has queued. None tells the threads to exit.
        self._calls: SimpleQueue[Callable[[], Callable[[], None]] | None] = SimpleQueue()
        self._idle: deque[None] = deque()  # counts the idle threads; unlike an int, a deque needs no lock
        self._started = 0

    def start(self, call: Callable[[], Callable[[], None]]) -> None:
        """Run `call` in a thread. Raises RuntimeError if the system cannot start a thread.

        `call` returns a callback that reports its result. The callback runs once the thread is marked idle again.
        """
        if not self._reserve():
            threading.Thread(target=self._serve, name=f"task_{self._started}", daemon=self._is_daemon).start()
            self._started += 1
        self._calls.put(call)

    def close(self) -> None:
        """Let all threads exit when their calls have returned."""
        self._calls.put(None)

    def _reserve(self) -> bool:
        """Take one thread out of the idle count. Returns False if no thread is idle."""
        try:
            self._idle.pop()
        except IndexError:
            return False
        return True

    def _serve(self) -> None:
        while True:
            try:
                call = self._calls.get(timeout=POLL_SECONDS)
            except Empty:
                # Exit once the main thread has exited. Otherwise Python would wait forever for a pool that was never
                # closed. A pool of daemon threads is never closed, and so shrinks whenever it is idle.
                may_exit = self._is_daemon or not threading.main_thread().is_alive()
                if may_exit and self._reserve():
                    return
                continue
            if call is None:
                self._calls.put(None)  # pass the request to exit on to the next thread
                return
            report = call()
            self._idle.append(None)
            report()
            del call, report  # an idle thread must not keep a task's data alive
