"""Moves a call or a stream away from an *unfit* member, which is one that is slow, stalled or without a leader.

With the header `MAY_FAIL_OVER`, the client asks an unfit member to refuse the request, so that the client can try
another member. Such a refusal is called a *diversion*.

If the client cannot reach a fit member, it omits the header for a while. A slow member then serves the request, and a
member without a leader makes the request wait.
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
DIVERSIONS_MAX: Final = 12  # a load balancer may choose the same member several times in a row
CONNECT_SECONDS: Final = 0.5  # how long to wait for a connection to another member
POLL_SECONDS: Final = 0.02


@final
class Diversions:
    """Follows and counts the diversions of one call, or the diversions of a stream since its last message."""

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
        """Dial all other endpoints at once. Return the first that is connected, or None after `seconds`.

        The wait is short, because using a slow member is better than waiting long for a connection to another member.
        """
        for _ in range(1 + int(seconds / POLL_SECONDS)):
            if self._pool.is_closed:
                break
            for endpoint in sorted(self._pool.in_preferred_order(avoid=[unfit]), key=lambda other: other.failures):
                if endpoint.channel.get_state(try_to_connect=True).name == "READY":
                    return endpoint
            await asyncio.sleep(POLL_SECONDS)
        return None
