"""Measures how late two kinds of regular events are: the reports of a node's peers, and its own polls.

Distance delays all reports alike, so it does not count. Lost packets and a starved or blocked process do. The polls
show starvation first, before requests have piled up and a handover itself takes seconds.
"""

from collections import deque
from typing import Final, NamedTuple, final

from raft.fitness.meters import MILLISECOND, RECENT
from raft.runtime import Clock
from raft.types import NodeId

REMEMBERED_INTERVALS: Final = 50
# A request needs about this many iterations of the event loop, so it suffers the delays of as many polls.
ITERATIONS: Final = 3
BUSY_SHARE: Final = 0.2  # a process that computes for this share of the time is not starved of CPU time


class _Event(NamedTuple):
    at_ns: int
    cpu_ns: int
    delay_ms: int
    was_busy: bool  # this process was computing meanwhile

    @property
    def idle_delay_ms(self) -> int:
        """The delay, unless this process was computing. Load is no sickness, since it would follow the clients."""
        return 0 if self.was_busy else self.delay_ms


@final
class DelayMeter:
    def __init__(self, clock: Clock, cpu_clock: Clock, interval_ms: int) -> None:
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._interval_ms = interval_ms
        self._reports: dict[NodeId, deque[_Event]] = {}
        self._polls: deque[_Event] = deque(maxlen=ITERATIONS)

    def arrived(self, sender: NodeId) -> None:
        self._record(self._reports.setdefault(sender, deque(maxlen=REMEMBERED_INTERVALS)))

    def polled(self) -> None:
        self._record(self._polls)
        self._forget_old_reports()

    def repeated_ms(self) -> int:
        """Return the delay that counts against this node: two reports of every peer had it, or all recent polls."""
        reports_ms = min(map(_repeated_delay, self._reports.values()), default=0)
        poll_ms = min([poll.idle_delay_ms for poll in self._polls], default=0)
        return max(reports_ms, ITERATIONS * poll_ms)

    def longest_ms(self) -> int:
        """Return the delay that the peers compare theirs with. It includes hiccups and load."""
        reports_ms = min(map(_longest_delay, self._reports.values()), default=0)
        return max(reports_ms, sum([poll.delay_ms for poll in self._polls]))

    def _record(self, events: deque[_Event]) -> None:
        now = self._clock()
        cpu = self._cpu_clock()
        if not events:
            events.append(_Event(now, cpu, delay_ms=0, was_busy=False))
            return
        gap = now - events[-1].at_ns
        delay_ms = max(0, gap // MILLISECOND - self._interval_ms)
        was_busy = cpu - events[-1].cpu_ns >= BUSY_SHARE * gap
        events.append(_Event(now, cpu, delay_ms, was_busy))

    def _forget_old_reports(self) -> None:
        oldest = self._clock() - REMEMBERED_INTERVALS * self._interval_ms * MILLISECOND
        for sender, reports in list(self._reports.items()):
            while reports and reports[0].at_ns < oldest:
                reports.popleft()
            if not reports:
                del self._reports[sender]


def _repeated_delay(reports: deque[_Event]) -> int:
    return _second_longest([report.idle_delay_ms for report in reports if report.delay_ms])


def _longest_delay(reports: deque[_Event]) -> int:
    """A single hiccup is soon forgotten, since it would hide another member's trouble."""
    delays = [report.delay_ms for report in reports]
    return max(_second_longest(delays), *delays[-RECENT:])


def _second_longest(delays: list[int]) -> int:
    return sorted(delays)[-2] if len(delays) > 1 else 0
