"""SimClock: virtual time in microseconds, and a heap of future events.

Time jumps from one event to the next. Events of the same moment happen in the order in which they were added, so that
a seed can be replayed.
"""

from collections.abc import Callable, Generator
from heapq import heappop, heappush
from typing import Any, final

SECOND = 1_000_000
MILLISECOND = 1_000

Handler = Callable[[Any], None]  # called with the argument that was scheduled with the event
type Script[Result] = Generator[int, None, Result]  # a generator that acts, and yields how many microseconds to wait


@final
class SimClock:
    def __init__(self) -> None:
        self.now = 0  # microseconds
        self.events = 0  # the number of events that have happened
        self._heap: list[tuple[int, int, Handler, Any]] = []
        self._made = 0

    def at(self, time: int, handler: Handler, argument: Any) -> None:
        """Call handler(argument) at `time`, or now if that has passed."""
        self._made += 1
        heappush(self._heap, (max(time, self.now), self._made, handler, argument))

    def after(self, delay: int, handler: Handler, argument: Any) -> None:
        self._made += 1
        heappush(self._heap, (self.now + delay, self._made, handler, argument))

    def play(self, script: Script[None]) -> None:
        """Run `script`, resuming it after each delay that it yields."""
        delay = next(script, None)
        if delay is not None:
            self.after(delay, self.play, script)

    def run(self, until: int) -> None:
        """Run all events up to and including the time `until`."""
        heap = self._heap
        while heap and heap[0][0] <= until:
            self.now, _, handler, argument = heappop(heap)
            self.events += 1
            handler(argument)
        self.now = max(self.now, until)
