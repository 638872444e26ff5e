"""A monotonic clock that also runs while the machine sleeps, which `time.monotonic` does only on Windows."""

import sys
import time


def time_since_boot() -> int:
    """Return the nanoseconds since an arbitrary moment."""
    if sys.platform == "win32":
        return time.monotonic_ns()
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))  # macOS has only the second
