"""Runs a call that is almost always quick, such as an fsync, so that the event loop survives if it hangs.

A round trip through an executor and the event loop would take longer than a fast fsync. So the loop blocks on a bare
lock while the thread works, and goes on with its other tasks only if that takes too long.
"""

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final, final

POLL_SECONDS: Final = 0.005  # for a call that has outlasted the blocking wait


@final
class StandbyThread:
    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._error: BaseException | None = None
        self._finished = threading.Lock()  # released once for each call
        self._finished.acquire()
        self._thread = threading.Thread(target=self._work, name="raft-standby", daemon=True)
        self._thread.start()

    async def run(self, call: Callable[[], None], blocking_seconds: float) -> None:
        """Run `call` in the thread, and raise what it raises. The previous `run` must have returned."""
        self._calls.put(call)
        is_finished = self._finished.acquire(True, blocking_seconds)
        while not is_finished:
            await asyncio.sleep(POLL_SECONDS)
            is_finished = self._finished.acquire(False)
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        self._calls.put(None)
        self._thread.join()

    def _work(self) -> None:
        for call in iter(self._calls.get, None):
            try:
                call()
            except BaseException as error:  # `run` raises it
                self._error = error
            else:
                self._error = None
            self._finished.release()
