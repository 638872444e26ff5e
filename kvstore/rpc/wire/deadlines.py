"""Track many deadlines with a single timer.

An event loop timer costs more than a whole call, and calls rarely reach their deadline. Deadlines are therefore grouped
into buckets of 20 ms, and only the next bucket has a timer. A call expires up to 20 ms late, but never early.
"""

import asyncio
from typing import Final, Protocol

BUCKET_SECONDS: Final = 0.02
NO_BUCKET: Final = 0  # the bucket number of a call without a deadline; `add` never returns it
_NEVER: Final = 1e12  # in seconds; replaces an infinite deadline, for which no bucket can be computed


class Expiring(Protocol):
    def expire(self) -> None:
        """Called when the deadline has passed. Must not raise."""


class Deadlines:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._buckets: dict[int, dict[Expiring, None]] = {}  # by bucket number (loop time / BUCKET_SECONDS)
        self._timer: asyncio.TimerHandle | None = None
        self._next_bucket = 0  # the number of the bucket that the timer waits for

    def add(self, call: Expiring, deadline: float) -> int:
        """Add a deadline on the loop's clock. Return its bucket number, which `remove` needs."""
        number = int(min(deadline, _NEVER) / BUCKET_SECONDS) + 1
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = {}
            if self._timer is None or number < self._next_bucket:
                self._arm(number)
        bucket[call] = None
        return number

    def remove(self, call: Expiring, number: int) -> None:
        """Remove a call's deadline. Does nothing if the call has none, or if it has expired or was removed."""
        bucket = self._buckets.get(number)
        if bucket is not None:
            bucket.pop(call, None)

    def close(self) -> None:
        self._buckets.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm(self, number: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._next_bucket = number
        self._timer = self._loop.call_at(number * BUCKET_SECONDS, self._expire)

    def _expire(self) -> None:
        self._timer = None
        now = self._loop.time()
        due = sorted([number for number in self._buckets if number * BUCKET_SECONDS <= now])
        for number in due:
            for call in list(self._buckets.pop(number)):
                call.expire()

        # Most buckets are empty by now. Drop them, since waking the loop for one costs as much as serving a call.
        self._buckets = {number: bucket for number, bucket in self._buckets.items() if bucket}
        if self._buckets:
            self._arm(min(self._buckets))
