"""The CPU time of other processes. The peers' clients import this too, so it needs only the standard library."""

import time


def cpu_seconds(pids: list[int]) -> float:
    """Return the CPU time that these processes have used. The ticks in /proc are too coarse for a short turn."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # the clock that clock_getcpuclockid(3) returns
