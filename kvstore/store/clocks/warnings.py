"""Logs that a member's clock or the cluster time is wrong (clocks.py).

Each problem is logged once, and again only after it has clearly gone away in between. For example, a skew that moves
between 0.9 s and 1.1 s causes one warning. Times are in nanoseconds.
"""

from typing import Final, final

import structlog

from kvstore.store.membership.peers import Peers
from kvstore.store.requests.entry_clock import SKEW_MAX_NS

log = structlog.get_logger(__name__)

NS_PER_SECOND: Final = 1_000_000_000
DIFFERENCE_MAX_NS: Final = 60 * NS_PER_SECOND


@final
class ClockWarnings:
    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._warned_of_skew: set[int] = set()  # members whose skew has been logged
        self._has_warned_of_time = False

    def check_members(self, skews: dict[int, int]) -> None:
        """skews: how far each member's clock is ahead of the time on which the voters agree."""
        for member, skew in skews.items():
            if abs(skew) > SKEW_MAX_NS and member not in self._warned_of_skew:
                self._warned_of_skew.add(member)
                name = self._peers.name_of(member)
                log.warning(
                    "a member's clock differs from the agreed time",
                    member=name,
                    ahead_seconds=round(skew / NS_PER_SECOND, 1),
                )
            elif abs(skew) < SKEW_MAX_NS // 2 and member in self._warned_of_skew:
                self._warned_of_skew.remove(member)
                log.info("a member's clock agrees again", member=self._peers.name_of(member))

    def check_cluster_time(self, ahead: int) -> None:
        """ahead: how far the cluster time is ahead of the time on which the voters agree; negative if behind."""
        if abs(ahead) > DIFFERENCE_MAX_NS and not self._has_warned_of_time:
            log.warning(
                "the cluster's time is ahead of the clocks" if ahead > 0 else "the cluster's time is behind the clocks",
                ahead_seconds=ahead // NS_PER_SECOND,
                what_to_do="kvctl time --correct",
            )
            self._has_warned_of_time = True
        elif abs(ahead) <= SKEW_MAX_NS:
            self._has_warned_of_time = False
