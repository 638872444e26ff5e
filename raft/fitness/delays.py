"""Measures how late two kinds of regular events are: a node's own polls, and the reports of its peers.

A late poll means *load* if the process was computing meanwhile, and otherwise that it is starved or blocked. Load is no
sickness, since it would follow the clients. Late reports also show lost packets. Distance delays all reports alike, so
it does not count.
"""

from collections import deque
from typing import Final, NamedTuple, final

from raft.fitness.meters import MILLISECOND, RECENT
from raft.fitness.rule import FACTOR
from raft.runtime import Clock
from raft.types import NodeId

REMEMBERED_REPORTS: Final = 50
# A request needs about this many iterations of the event loop, so it suffers the delays of as many polls.
ITERATIONS: Final = 3
BUSY_SHARE: Final = 0.1  # a process that computes for this share of the time is not starved of CPU time


class _Event(NamedTuple):
    at_ns: int
    delay_ms: int
    is_load: bool  # this node's own load explains the delay


@final
class DelayMeter:
    def __init__(self, clock: Clock, cpu_clock: Clock, interval_ms: int) -> None:
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._interval_ms = interval_ms
        self._reports: dict[NodeId, deque[_Event]] = {}
        self._polls: deque[_Event] = deque(maxlen=ITERATIONS)
        self._cpu_ns = 0  # at the last poll

    def polled(self) -> None:
        self._polls.append(self._next_poll())
        self._cpu_ns = self._cpu_clock()
        self._forget_old_reports()

    def arrived(self, sender: NodeId) -> None:
        reports = self._reports.setdefault(sender, deque(maxlen=REMEMBERED_REPORTS))
        delay_ms = self._delay_after(reports)
        reports.append(_Event(self._clock(), delay_ms, is_load=delay_ms <= self.excused_ms()))

    def excused_ms(self) -> int:
        """Return the longest delay or duration that this node's present load explains."""
        return FACTOR * sum([poll.delay_ms for poll in (*self._polls, self._next_poll()) if poll.is_load])

    def repeated_ms(self) -> int:
        """Return the delay that counts against this node: two reports of every peer had it, or all recent polls."""
        reports_ms = min(map(_repeated_delay, self._reports.values()), default=0)
        poll_ms = min([0 if poll.is_load else poll.delay_ms for poll in self._polls], default=0)
        return max(reports_ms, ITERATIONS * poll_ms)

    def longest_ms(self) -> int:
        """Return the delay that the peers compare theirs with. It includes hiccups and load."""
        reports_ms = min(map(_longest_delay, self._reports.values()), default=0)
        return max(reports_ms, sum([poll.delay_ms for poll in self._polls]))

    def _next_poll(self) -> _Event:
        """Return the next poll, as if it came now."""
        now = self._clock()
        delay_ms = self._delay_after(self._polls)
        if not delay_ms:
            return _Event(now, delay_ms, is_load=False)
        cpu_share = (self._cpu_clock() - self._cpu_ns) / (now - self._polls[-1].at_ns)
        return _Event(now, delay_ms, is_load=cpu_share >= BUSY_SHARE)

    def _delay_after(self, events: deque[_Event]) -> int:
        """Return by how many milliseconds the next of these events is overdue."""
        if not events:
            return 0
        gap_ms = (self._clock() - events[-1].at_ns) // MILLISECOND
        return max(0, gap_ms - self._interval_ms)

    def _forget_old_reports(self) -> None:
        oldest = self._clock() - REMEMBERED_REPORTS * self._interval_ms * MILLISECOND
        for sender, reports in list(self._reports.items()):
            while reports and reports[0].at_ns < oldest:
                reports.popleft()
            if not reports:
                del self._reports[sender]


def _repeated_delay(reports: deque[_Event]) -> int:
    return _second_longest([report.delay_ms for report in reports if not report.is_load])


def _longest_delay(reports: deque[_Event]) -> int:
    """A single hiccup is soon forgotten, since it would hide another member's trouble."""
    delays = [report.delay_ms for report in reports]
    return max(_second_longest(delays), *delays[-RECENT:])


def _second_longest(delays: list[int]) -> int:
    return sorted(delays)[-2] if len(delays) > 1 else 0
