"""Measures the round trip to a quorum: the shortest time that a recent read round has taken.

A read round rarely waits for an fsync, and the shortest of many has hardly waited for a busy member, so this is the
time that the network takes. A leader begins a round with each heartbeat, which costs no extra message. A follower
measures only the rounds of its own reads: the way to the leader and back, plus the leader's round if it needs one.

The measurement decides how much work is in flight at once, and never whether a result is correct.
"""

from collections import deque
from typing import Final, final

from raft.runtime import Clock

# At or above this round trip time, batches are pipelined: waiting for each would cost more than larger batches save.
LONG_SECONDS: Final = 0.0015
IN_FLIGHT_MAX: Final = 64  # limits the batches in flight, which pile up while there is no quorum
# The minimum is kept for one to two periods of this length, so that a load spike is not mistaken for a slow network.
PERIOD_NS: Final = 15_000_000_000


def in_flight_max(round_trip: float) -> int:
    """Return how many batches (entries or read rounds) may be in flight at once, given the round trip in seconds."""
    return IN_FLIGHT_MAX if round_trip >= LONG_SECONDS else 1


@final
class RoundTrip:
    def __init__(self, clock: Clock) -> None:
        self.seconds = 0.0  # 0 until a round has been measured
        self._clock = clock
        self._begun: deque[tuple[int, int]] = deque(maxlen=IN_FLIGHT_MAX)  # (context, start time) of unconfirmed rounds
        self._period_end = 0
        self._period_least = 0.0  # the shortest round of the current period

    @property
    def is_measuring(self) -> bool:
        """Whether a read round has begun and is not confirmed yet."""
        return bool(self._begun)

    @property
    def allows_another(self) -> bool:
        """Whether a new read round may begin while earlier rounds are unconfirmed."""
        return self.seconds >= LONG_SECONDS and len(self._begun) < IN_FLIGHT_MAX

    def began(self, context: int) -> None:
        self._begun.append((context, self._clock()))

    def confirmed(self, context: int) -> None:
        """Record how long the round `context` took. Forget older rounds, whose messages may have been lost."""
        while self._begun and self._begun[0][0] <= context:
            oldest, began = self._begun.popleft()
            if oldest == context:
                self._add(began, self._clock())

    def reset(self) -> None:
        """Forget everything after a change of the leader, which may be nearer or farther than the last."""
        self.seconds = 0.0
        self._begun.clear()
        self._period_end = 0

    def _add(self, began: int, now: int) -> None:
        seconds = (now - began) / 1e9
        if now >= self._period_end:
            self.seconds = self._period_least if self._period_end else seconds
            self._period_least = seconds
            self._period_end = now + PERIOD_NS
        self._period_least = min(self._period_least, seconds)
        self.seconds = min(self.seconds, seconds)
