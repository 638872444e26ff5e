"""Reads the other members' wall clocks (the Clock RPC), and estimates what they show now.

A reading is extrapolated with this member's monotonic clock: a peer that reported 12:00:00 three seconds ago shows
12:00:03 now. Every member keeps such readings, so a new leader already has them. Times are in nanoseconds.

The leader's response also advances this member's entry clock, as an entry does. So followers learn of a jump of the log
time even while nobody writes.
"""

from typing import Final, NamedTuple, final

from kvstore.pb.peer_pb2 import ClockResponse
from kvstore.store.background import Background
from kvstore.store.membership.leader_calls import CLOCK, LeaderCalls, query
from kvstore.store.replica import Replica
from kvstore.store.requests.entry_clock import Bounds, EntryClock, Nanoseconds

RESPONSE_SECONDS: Final = 1.0
READING_LIFETIME_NS: Final = 10_000_000_000


class _ClockReading(NamedTuple):
    """A reading of a peer's clock, which showed `wall` at some moment between two local monotonic times."""

    wall: int
    sent_at: int
    received_at: int

    def estimate(self, now: int, own_wall: int) -> int:
        """Estimate the peer's clock at `now`, as the value closest to `own_wall` within the measurement error."""
        earliest = self.wall + now - self.received_at
        latest = self.wall + now - self.sent_at
        return min(max(own_wall, earliest), latest)


@final
class WallClocks:
    def __init__(self, replica: Replica, calls: LeaderCalls, entry_clock: EntryClock, monotonic: Nanoseconds) -> None:
        self.voters: list[int] = []  # the ids of the members whose clocks count; the caller keeps them up to date
        self._replica = replica
        self._calls = calls
        self._entry_clock = entry_clock
        self._monotonic = monotonic
        self._readings: dict[int, _ClockReading] = {}  # by member
        self._in_flight: set[int] = set()  # members to which a request is in flight
        self._queries = Background()
        calls.methods[CLOCK] = self._serve_clock

    # Estimates

    def by_member(self) -> dict[int, int]:
        """Estimate what the wall clocks show now, by member."""
        own = self._replica.wall_clock()
        now = self._monotonic()
        walls = {member: reading.estimate(now, own) for member, reading in self._readings.items()}
        walls[self._replica.member_id] = own
        return walls

    def of_voters(self, shift: int) -> list[int]:
        """Return what the known clocks of voters show now, with `shift` added to each."""
        walls = self.by_member()
        return [walls[voter] + shift for voter in self.voters if voter in walls]

    def bounds(self, shift: int = 0) -> Bounds | None:
        """Return the range of times that a majority of the voters' clocks confirms, or None with too few readings.

        With three voters, the clocks [1, 5, 9] confirm exactly 5. If only [1, 9] are known, the range is 1 to 9.
        """
        return Bounds.of(self.of_voters(shift), len(self.voters))

    # Readings

    def read_voters_in_background(self) -> None:
        for voter in self.voters:
            if voter not in self._in_flight:
                self._queries.start(self.read(voter))

    async def read(self, member: int) -> None:
        if member == self._replica.member_id:
            return
        self._in_flight.add(member)
        sent_at = self._monotonic()
        try:
            response = await query(self._calls.ask, member, CLOCK, b"", RESPONSE_SECONDS, ClockResponse)
        finally:
            self._in_flight.discard(member)
        if isinstance(response, ClockResponse):
            self._readings[member] = _ClockReading(response.wall, sent_at, self._monotonic())
            if member == self._replica.leader_id:
                self._entry_clock.advance_to(response.log_time)

    def drop_old_readings(self) -> None:
        oldest = self._monotonic() - READING_LIFETIME_NS
        self._readings = {member: reading for member, reading in self._readings.items() if reading.sent_at >= oldest}

    async def stop(self) -> None:
        await self._queries.stop()

    async def _serve_clock(self, _request: bytes) -> bytes:
        log_time = self._entry_clock.stamp(self._replica.store.last_entry_time)
        return ClockResponse(wall=self._replica.wall_clock(), log_time=log_time).SerializeToString()
