"""Tests the warning about an election timeout that is too short for the measured round trip."""

import pytest
from structlog.testing import capture_logs

from kvstore.store.leadership import SETTLED_SECONDS, TimeoutAdvice


@pytest.mark.parametrize(
    ("round_trip", "leader_for", "advised"),
    [
        (0.090, SETTLED_SECONDS, []),
        (0.130, SETTLED_SECONDS - 1, []),
        (0.130, SETTLED_SECONDS, ["--heartbeat-interval=150 --election-timeout=1500"]),
        (9.0, SETTLED_SECONDS, ["--heartbeat-interval=5000 --election-timeout=50000"]),
    ],
)
def test_established_leader_warns_once_and_suggests_valid_settings(
    round_trip: float, leader_for: float, advised: list[str]
) -> None:
    advice = TimeoutAdvice(election_timeout_ms=1000)
    with capture_logs() as events:
        for _ in range(2):
            advice.check(round_trip, leader_for)
    assert [event["set_on_all_members"] for event in events] == advised
