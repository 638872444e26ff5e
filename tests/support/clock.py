"""A clock for clusters that run inside the test process with short election timeouts."""

import time


class StallFreeClock:
    """A monotonic clock in nanoseconds that does not count the time during which the process is stalled.

    With a real clock, a garbage collection or a busy machine would depose a leader in the middle of a test.
    """

    def __init__(self, tick_ms: int) -> None:
        # A running node reads its clock on every tick, so a longer gap is a stall.
        self._step_ns_max = 2 * tick_ms * 1_000_000
        self._now = self._read_at = time.monotonic_ns()

    def __call__(self) -> int:
        before, self._read_at = self._read_at, time.monotonic_ns()
        self._now += min(self._read_at - before, self._step_ns_max)
        return self._now
