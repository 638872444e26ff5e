"""Measures how long a node's saves and applies take, and whether a long apply is still computing."""

from collections import deque
from collections.abc import Coroutine
from typing import Any, Final, final

from raft.runtime import Clock

RECENT: Final = 3  # the number of operations that are remembered
MILLISECOND: Final = 1_000_000


@final
class Stopwatch:
    """Times one kind of operation. `start` and `stop` may run in a thread, one operation at a time."""

    def __init__(self, clock: Clock) -> None:
        self.last_ns = 0  # the duration of the last operation
        self._clock = clock
        self._started_at: int | None = None
        self._stopped_at = 0
        self._recent = deque([0] * RECENT, maxlen=RECENT)
        self._longest_ns = 0  # since the last `take_longest_ms`

    def start(self) -> None:
        self._started_at = self._clock()

    def stop(self) -> None:
        assert self._started_at is not None
        self._stopped_at = self._clock()
        self.last_ns = self._stopped_at - self._started_at
        self._recent.append(self.last_ns)
        self._longest_ns = max(self._longest_ns, self.last_ns)
        self._started_at = None

    def running_ms(self) -> int:
        """Return the age of the operation in progress, or 0."""
        started_at = self._started_at
        return 0 if started_at is None else (self._clock() - started_at) // MILLISECOND

    def shortest_ms(self, idle_ms_max: int) -> int:
        """Return the shortest of the recent durations, or 0 if nothing has finished for `idle_ms_max`."""
        if self._clock() - self._stopped_at > idle_ms_max * MILLISECOND:
            return 0
        return min(self._recent.copy()) // MILLISECOND

    def take_longest_ms(self) -> int:
        """Return the longest duration since the last call, including the last operation and the one in progress."""
        longest_ns = max(self._longest_ns, self.last_ns)
        self._longest_ns = 0
        return max(longest_ns // MILLISECOND, self.running_ms())


@final
class SliceCounter:
    """Counts how often a coroutine lets other tasks run without waiting for anything, as `asyncio.sleep(0)` does.

    That tells a state machine that computes a large entry in slices from one that waits for a hung disk.
    """

    _work: Coroutine[Any, Any, None]

    def __init__(self) -> None:
        self.count = 0

    async def run(self, work: Coroutine[Any, Any, None]) -> None:
        self._work = work
        await self

    def __await__(self) -> Any:
        return self

    def __next__(self) -> Any:
        awaited = self._work.send(None)
        if awaited is None:
            self.count += 1
        return awaited

    def throw(self, *error: Any) -> Any:
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()
