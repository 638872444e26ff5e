"""Measures how long a node's saves and applies take, and whether a long apply is computing."""

from collections import deque
from collections.abc import Coroutine
from typing import Any, Final, TypeAlias, final

from raft.runtime import Clock

RECENT: Final = 8  # the number of operations that are remembered
REPEATS: Final = 3  # a duration counts once it has occurred this often, so that a hiccup does not
MILLISECOND: Final = 1_000_000

# When an operation stopped, its duration, and whether load explains that. A plain tuple, since each save makes one.
_Operation: TypeAlias = tuple[int, int, bool]


@final
class Stopwatch:
    """Times one kind of operation. `start` and `stop` may run in a thread, one operation at a time."""

    def __init__(self, clock: Clock, memory_ms: int) -> None:
        self.last_ns = 0  # the duration of the last operation
        self.excused_ms = 0  # the node's present load explains a duration up to this
        self._clock = clock
        self._started_at: int | None = None
        self._memory_ns = memory_ms * MILLISECOND
        self._recent: deque[_Operation] = deque(maxlen=RECENT)
        self._longest_ns = 0  # since the last `take_longest_ms`

    def start(self) -> None:
        self._started_at = self._clock()

    def stop(self) -> None:
        assert self._started_at is not None
        stopped_at = self._clock()
        self.last_ns = stopped_at - self._started_at
        self._recent.append((stopped_at, self.last_ns, self.last_ns <= self.excused_ms * MILLISECOND))
        self._longest_ns = max(self._longest_ns, self.last_ns)
        self._started_at = None

    def running_ms(self) -> int:
        """Return the age of the operation in progress, or 0."""
        started_at = self._started_at
        return 0 if started_at is None else (self._clock() - started_at) // MILLISECOND

    def repeated_ms(self, *, counts_excused: bool = False) -> int:
        """Return the time that REPEATS recent operations have taken, by default without the excused ones."""
        durations = sorted(
            [duration for _, duration, is_excused in self._unexpired() if counts_excused or not is_excused]
        )
        return durations[-REPEATS] // MILLISECOND if len(durations) >= REPEATS else 0

    def take_longest_ms(self) -> int:
        """Return the longest duration since the last call, including the recent operations and the one in progress."""
        durations = [duration for _, duration, _ in self._unexpired()]
        longest_ns = max([self._longest_ns, *durations])
        self._longest_ns = 0
        return max(longest_ns // MILLISECOND, self.running_ms())

    def _unexpired(self) -> list[_Operation]:
        oldest = self._clock() - self._memory_ns
        return [operation for operation in self._recent.copy() if operation[0] >= oldest]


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
