"""A call or a stream asks to be refused by a member that is not fit, as long as the client has somewhere else to go.

If the client reaches no fit member, it stops asking for a while. A slow member then serves it, and one without a leader
lets it wait.
"""

from typing import Final, final

from kvstore.client.calls.endpoints import Endpoint, EndpointPool
from kvstore.client.errors import ClientError, NotConnected
from kvstore.common.reserved import FAILOVER
from kvstore.errors import Reason

MAY_FAIL_OVER: Final = (FAILOVER, "true")
DIVERSIONS_MAX: Final = 6  # a load balancer may choose the same member several times in a row


@final
class Diversions:
    """The diversions of one call, or those of a stream since its last message."""

    def __init__(self, pool: EndpointPool) -> None:
        self._pool = pool
        self._count = 0
        self._unfit: Endpoint | None = None

    @property
    def are_wanted(self) -> bool:
        return self._count < DIVERSIONS_MAX and self._pool.wants_diversion

    def follow(self, error: ClientError, endpoint: Endpoint) -> bool:
        """Take note of a failed attempt. Return True if the next attempt should begin at once."""
        if self._count >= DIVERSIONS_MAX:
            return False
        if error.reason_code == Reason.DIVERTED:
            self._unfit = endpoint
            self._count += 1
        elif self._unfit is not None and isinstance(error, NotConnected):
            self._count = DIVERSIONS_MAX
        else:
            return False
        if self._count == DIVERSIONS_MAX:
            self._pool.stay_with(self._unfit)
        return True
