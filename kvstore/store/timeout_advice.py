"""Warns if the election timeout is too short for the round trip that the leader measures."""

from math import ceil
from typing import Final, final

import structlog

from kvstore.settings.config import ELECTION_TIMEOUT_MS_MAX

log = structlog.get_logger(__name__)

ROUND_TRIPS_PER_ELECTION: Final = 10  # the usual rule, which leaves room for a retransmission and a slow disk
# How long a new leader waits before it checks the round trip. Its first samples are inflated by its first commit.
SETTLED_SECONDS: Final = 10.0
STEP_MS: Final = 50  # the advised heartbeat interval is a multiple of this


@final
class TimeoutAdvice:
    def __init__(self, election_timeout_ms: int) -> None:
        self._election_timeout_ms = election_timeout_ms
        self._has_warned = False

    def check(self, round_trip: float, leader_for: float) -> None:
        """Warn at most once. Both arguments are in seconds, and `leader_for` is how long this member has led."""
        round_trip_ms = round_trip * 1000
        is_too_short = ROUND_TRIPS_PER_ELECTION * round_trip_ms > self._election_timeout_ms
        if self._has_warned or leader_for < SETTLED_SECONDS or not is_too_short:
            return
        self._has_warned = True
        heartbeat = min(STEP_MS * ceil(round_trip_ms / STEP_MS), ELECTION_TIMEOUT_MS_MAX // ROUND_TRIPS_PER_ELECTION)
        log.warning(
            "the election timeout is too short for the round trip to a majority, which may cause needless elections",
            round_trip_ms=round(round_trip_ms),
            set_on_all_members=(
                f"--heartbeat-interval={heartbeat} --election-timeout={ROUND_TRIPS_PER_ELECTION * heartbeat}"
            ),
        )
