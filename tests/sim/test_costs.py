"""Bounds the work of a quiet cluster, so that no change adds to it unnoticed."""

import pytest

from tests.sim.costs.cluster import simulate
from tests.sim.costs.counting import count_all

pytestmark = pytest.mark.slow

# The most calls, turns and rows. They leave about 3 % of room, since a change may shift the timers against each other.
BOUNDS = {
    ("put", "client"): (83, 4.2, 0),
    ("put", "followers"): (895, 7.9, 18.5),
    ("put", "leader"): (881, 12.4, 9.3),
    ("submission", "client"): (88, 4.2, 0),
    ("submission", "followers"): (981, 7.9, 26.8),
    ("submission", "leader"): (942, 12.6, 13.4),
    ("task", "client"): (388, 19.0, 0),
    ("task", "followers"): (1616, 14.7, 48.4),
    ("task", "leader"): (1993, 29.1, 28.8),
    ("idle second", "followers"): (5077, 135.9, 0),
    ("idle second", "leader"): (4533, 104.8, 0),
}


@pytest.mark.plain_only("compiled functions are not counted")
def test_calls_turns_and_rows_stay_within_their_bounds() -> None:
    costs = simulate(count_all)
    excesses = []
    for (operation, role), bounds in BOUNDS.items():
        cost = costs[operation][role]
        print(f"{operation}, {role}: {cost}")
        for name, bound in zip(("calls", "turns", "rows"), bounds, strict=True):
            if getattr(cost, name) > bound:
                excesses.append(f"{operation}, {role}: {getattr(cost, name):.1f} of {bound} {name}")
    assert not excesses, "\n".join([*excesses, "Compare with `python -m tests.sim.costs` before your change."])
