"""Measures how long the event loop was blocked, for tests and for finding what blocks it.

With an admin socket, a task asks to be woken every few milliseconds and notes how late it was.

On a machine with more busy processes than cores, most of the delay comes from the kernel: the thread was ready but had
no core. Linux counts that waiting time per thread. `late_ms` is the whole delay, `stall_ms` is the delay without it.
`cpu_ms` is the CPU time that the loop's own thread used between two wake-ups, which other processes hardly affect.
"""

import asyncio
import time
from pathlib import Path
from typing import Final

EVERY_SECONDS: Final = 0.005
# The fields of this file: nanoseconds on a core, nanoseconds waiting for a core, number of time slices.
SCHEDSTAT: Final = Path("/proc/thread-self/schedstat")


class LoopLag:
    """Measures the delays of the running event loop until the process exits."""

    def __init__(self) -> None:
        self._late = 0.0
        self._stall = 0.0
        self._cpu = 0.0
        self._task = asyncio.create_task(self._run())

    def close(self) -> None:
        self._task.cancel()

    async def _run(self) -> None:
        while True:
            began = time.perf_counter()
            wait_before = core_wait_seconds()
            cpu_before = time.thread_time()
            await asyncio.sleep(EVERY_SECONDS)

            late = time.perf_counter() - began - EVERY_SECONDS
            self._late = max(self._late, late)
            self._stall = max(self._stall, late - (core_wait_seconds() - wait_before))
            self._cpu = max(self._cpu, time.thread_time() - cpu_before)

    def take(self) -> dict[str, float]:
        """Return the longest delays since the last call, in milliseconds, and reset them."""
        worst = {"stall_ms": self._stall, "late_ms": self._late, "cpu_ms": self._cpu}
        self._late = self._stall = self._cpu = 0.0
        return {name: round(seconds * 1000, 1) for name, seconds in worst.items()}


def core_wait_seconds() -> float:
    """How long this thread has waited for a core while it was ready to run; 0 if the kernel does not count it."""
    try:
        _running_ns, waiting_ns, *_ = SCHEDSTAT.read_text().split()
        return int(waiting_ns) / 1e9
    except OSError:
        return 0.0
