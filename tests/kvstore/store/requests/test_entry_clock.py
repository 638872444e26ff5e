"""Entry timestamps never go back, follow only a majority of the clocks, and jump only when a leader is new."""

import pytest

from kvstore.store.requests.entry_clock import Bounds, EntryClock

SECOND = 1_000_000_000
NOW = 10_000 * SECOND
FAR = 5000 * SECOND


class Member:
    """An entry clock in a cluster of three voters. `skews` holds the clock skews of the reachable voters."""

    def __init__(self, *skews: int) -> None:
        self.skews = skews
        self.passed = 0
        self.clock = EntryClock(lambda: 5 * SECOND + self.passed)

    def error(self, term: int, seconds: int = 0, applied_time: int = 0) -> int:
        """Let `seconds` pass, and return how many seconds a new timestamp is ahead of the true time."""
        self.clock.stamp(applied_time)
        for step in [0, *[SECOND] * seconds]:
            self.passed += step
            bounds = Bounds.of([NOW + self.passed + skew for skew in self.skews], 3)
            if bounds is not None:
                self.clock.steer(bounds, term)
        return round((self.clock.stamp(applied_time) - NOW - self.passed) / SECOND)


@pytest.mark.parametrize("skews", [(0, 0, 0), (0, 0, FAR), (-FAR, 0, 0), (0, FAR), (0, 0)], ids=str)
def test_a_new_leader_starts_at_the_time_of_the_majority(skews: tuple[int, ...]) -> None:
    member = Member(*skews)
    assert member.error(1) == 0
    assert member.error(1, seconds=100) == 0


@pytest.mark.parametrize("skews", [(0, FAR), (-FAR, 0), (FAR,), (-FAR,), (0, 0, FAR), (-FAR, 0, 0)], ids=str)
def test_one_wrong_clock_does_not_move_an_established_cluster_time(skews: tuple[int, ...]) -> None:
    member = Member(*skews)
    assert member.error(0, seconds=100, applied_time=NOW) == 0
    assert member.error(2, seconds=100) == 0


@pytest.mark.parametrize(("skew", "error"), [(FAR, 10), (-FAR, -10)])
def test_time_adjusts_gradually_if_all_clocks_jump_during_a_term(skew: int, error: int) -> None:
    member = Member(0, 0, 0)
    member.error(1)
    member.skews = (skew,) * 3
    assert member.error(1, seconds=100) == error


def test_new_leader_jumps_to_the_majority_time_even_if_the_majority_forms_late() -> None:
    member = Member(-FAR, 0)
    assert member.error(1) == -FAR // SECOND
    member.skews = (-FAR, 0, 0)
    assert member.error(1) == 0


def test_entry_clock_of_a_follower_never_jumps() -> None:
    assert Member(FAR, FAR, FAR).error(0, seconds=10, applied_time=NOW) == 1


def test_timestamps_increase_while_the_clock_is_slowed_down() -> None:
    member = Member(0, 0, 0)
    member.passed = SECOND
    before = member.clock.stamp(NOW + FAR)
    member.clock.steer(Bounds(NOW, NOW), 1)
    assert NOW + FAR < before < member.clock.stamp(before) < member.clock.stamp(before)
