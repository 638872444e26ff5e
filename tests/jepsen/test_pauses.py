"""The verdict `availability` of tests/jepsen/sick fails if any one client pauses or loses its lock."""

import pytest

from tests.jepsen.sick.probes import experiences
from tests.jepsen.sick.verdict import availability


@pytest.mark.parametrize(
    ("times", "lost", "complaints"),
    [
        (range(0, 40, 5), [], []),
        (range(0, 40, 6), [], ["freeze: lock.sick paused for 6.0 s"]),
        ([*range(20), 31], [], ["freeze: lock.sick paused for 11.0 s"]),
        ([-1], [], ["freeze: lock.sick paused for 30.0 s"]),
        (range(40), ["lock.sick"], ["freeze: lock.sick lost its lock"]),
    ],
)
def test_each_client_counts(times, lost, complaints):
    served = {"put.healthy": [(at, 0.01) for at in range(40)], "lock.sick": [(at, 0.01) for at in times]}
    clients = experiences({"served": served, "failed": {}, "lost": lost}, 0, 30)
    assert availability({"freeze": clients}).complaints == complaints
