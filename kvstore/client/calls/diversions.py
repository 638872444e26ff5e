"""Diversions: an unfit member (slow, stalled or leaderless) refuses a request, so that the client tries another.

The client asks for that with a header. If it reaches no fit member, it omits the header for a while. A slow member then
serves the client, and a member without a leader lets it wait.
"""

import asyncio
import math
from typing import Final, final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.errors import ClientError
from kvstore.common.reserved import FAILOVER
from kvstore.errors import Reason

MAY_FAIL_OVER: Final = (FAILOVER, "true")
DIVERSIONS_MAX: Final = 6  # a load balancer may choose the same member several times in a row
CONNECT_SECONDS: Final = 0.5
POLL_SECONDS: Final = 0.02


@final
class Diversions:
    """The diversions of one call, or those of a stream since its last message."""

    def __init__(self, pool: EndpointPool) -> None:
        self._pool = pool
        self._count = 0
        self._has_given_up = False  # no fit member was reached

    @property
    def are_allowed(self) -> bool:
        """Whether the next attempt should carry the header `MAY_FAIL_OVER`."""
        return not self._has_given_up and self._count < DIVERSIONS_MAX and self._pool.wants_diversion

    @property
    def _is_exhausted(self) -> bool:
        return self._has_given_up or self._count >= DIVERSIONS_MAX

    async def move_if_diverted(self, error: ClientError, endpoint: Endpoint, seconds: float = math.inf) -> bool:
        """If the error is a diversion, choose the endpoint for the next attempt within `seconds`, and return True."""
        if error.reason_code != Reason.DIVERTED or self._is_exhausted:
            return False
        self._count += 1
        successor = await self._connected_successor(endpoint, min(seconds, CONNECT_SECONDS))
        if successor is None or self._is_exhausted:
            self._has_given_up = True
            self._pool.stay_with(endpoint)
        else:
            self._pool.prefer(successor)
        return True

    async def _connected_successor(self, unfit: Endpoint, seconds: float) -> Endpoint | None:
        """Dial all other endpoints at once. A member that is merely slow is better than a long wait for another."""
        for _ in range(1 + int(seconds / POLL_SECONDS)):
            if self._pool.is_closed:
                break
            for endpoint in sorted(self._pool.in_preferred_order(avoid=[unfit]), key=lambda other: other.failures):
                if endpoint.channel.get_state(try_to_connect=True).name == "READY":
                    return endpoint
            await asyncio.sleep(POLL_SECONDS)
        return None
