"""Tests the measurement of the round trip from read rounds."""

from raft.round_trip import IN_FLIGHT_MAX, PERIOD_NS, RoundTrip
from tests.raft.nodes import HandClock

MILLISECOND = 1_000_000


class Rounds:
    def __init__(self) -> None:
        self.clock = HandClock()
        self.round_trip = RoundTrip(self.clock)
        self.context = 0

    def begin(self) -> int:
        self.context += 1
        self.round_trip.began(self.context)
        return self.context

    def measure(self, milliseconds: int) -> float:
        """Complete a round that takes this long, and return the estimate in milliseconds."""
        context = self.begin()
        self.clock.now += milliseconds * MILLISECOND
        self.round_trip.confirmed(context)
        return round(self.round_trip.seconds * 1000, 3)


def test_estimate_is_the_shortest_round_of_the_last_two_periods() -> None:
    rounds = Rounds()
    assert [rounds.measure(one) for one in (9, 1, 30)] == [9, 1, 1]
    rounds.clock.now += PERIOD_NS
    assert rounds.measure(31) == 1
    rounds.clock.now += PERIOD_NS
    assert [rounds.measure(one) for one in (32, 30)] == [31, 30]


def test_lost_round_and_repeated_response_are_not_measured() -> None:
    rounds = Rounds()
    lost = rounds.begin()
    assert rounds.measure(30) == 30
    assert not rounds.round_trip.is_measuring
    rounds.begin()
    rounds.round_trip.confirmed(lost)
    assert rounds.round_trip.seconds == 0.030


def test_rounds_overlap_only_on_a_long_round_trip_and_up_to_a_limit() -> None:
    rounds = Rounds()
    assert not rounds.round_trip.allows_another
    rounds.measure(30)
    for _ in range(IN_FLIGHT_MAX):
        assert rounds.round_trip.allows_another
        rounds.begin()
    assert not rounds.round_trip.allows_another
    rounds.measure(1)
    assert not rounds.round_trip.allows_another
