"""Bounds the work of a quiet cluster, so that no change adds to it unnoticed."""

import pytest

from tests.sim.costs.cluster import simulate
from tests.sim.costs.counting import count_all

# The most calls and turns. They leave about 3 % of room, since a change may shift the timers against each other.
BOUNDS = {
    ("put", "client"): (81, 4.2),
    ("put", "followers"): (895, 7.9),
    ("put", "leader"): (881, 12.4),
    ("submission", "client"): (83, 4.2),
    ("submission", "followers"): (981, 7.9),
    ("submission", "leader"): (942, 12.6),
    ("idle second", "followers"): (5077, 135.9),
    ("idle second", "leader"): (4533, 104.8),
}


@pytest.mark.plain_only("compiled functions are not counted")
def test_calls_and_turns_stay_within_their_bounds() -> None:
    costs = simulate(count_all)
    excesses = []
    for (operation, role), (calls, turns) in BOUNDS.items():
        cost = costs[operation][role]
        print(f"{operation}, {role}: {cost}")
        if cost.calls > calls or cost.turns > turns:
            excesses.append(
                f"{operation}, {role}: {cost.calls:.1f} of {calls} calls, {cost.turns:.1f} of {turns} turns"
            )
    assert not excesses, "\n".join([*excesses, "Compare with `python -m tests.sim.costs` before your change."])
