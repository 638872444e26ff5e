"""A sample of the table that `python -m tests.sim.failover` prints."""

import pytest

from tests.sim.failover import DELAYS_MS, SIZES, outage_seconds


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_leader_that_exits_is_replaced_within_a_second_on_the_slowest_network(size: int) -> None:
    assert [seed for seed in range(30) if outage_seconds(size, max(DELAYS_MS), seed) > 1] == []
