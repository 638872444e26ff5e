"""Clocks that keep tests with real sockets independent of the machine's speed."""

import asyncio
import time
from contextlib import AbstractContextManager
from unittest import mock


def skip_ahead(seconds: float) -> None:
    """Move the running event loop's clock forward, so that the timers that are due by then fire now.

    A test of a timeout sets a long one, awaits the state in which it is to expire, and then skips ahead. This needs
    asyncio's own loop, not uvloop.
    """
    loop = asyncio.get_running_loop()
    before = loop.time
    loop.time = lambda: before() + seconds


class StallFreeClock:
    """A monotonic clock in nanoseconds that does not count the time during which the process is stalled.

    With a real clock, a garbage collection or a busy machine would depose a leader in the middle of a test.
    """

    def __init__(self, tick_ms: int) -> None:
        # A running node reads its clock on every tick, so a longer gap is a stall.
        self._step_ns_max = 2 * tick_ms * 1_000_000
        self._now = self._read_at = time.monotonic_ns()

    def __call__(self) -> int:
        before = self._read_at
        self._read_at = time.monotonic_ns()
        self._now += min(self._read_at - before, self._step_ns_max)
        return self._now


def rate_limits_outlast_deadlines() -> AbstractContextManager[object]:
    """Make calls raise RateLimited instead of waiting. A short timeout does so too, but may expire first."""
    return mock.patch("kvstore.client.calls.attempts.rate_limit_delay", return_value=None)
