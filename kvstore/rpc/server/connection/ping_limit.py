"""Disconnect a client that pings too often, as gRPC's servers do (gRFC A8).

A ping is a strike if it follows the previous ping too soon, and the server has sent nothing but ping acknowledgements
in between. Pings that follow a response are always allowed, because clients use them to measure bandwidth.
"""

from typing import Final, final

from kvstore.rpc.http2.frames import Reason, Violation

STRIKES_MAX: Final = 2  # consecutive strikes that are tolerated
PING_ACK_BYTES: Final = 17


@final
class PingLimit:
    """The pings of one connection."""

    def __init__(self, interval_seconds_min: float) -> None:
        self._interval_seconds_min = interval_seconds_min
        self._strikes = 0
        self._pings = 0
        self._last_ping_at = 0.0
        self._response_bytes = 0  # bytes sent up to the last ping, excluding ping acknowledgements

    def count_ping(self, now: float, sent_bytes: int) -> None:
        """Count a ping. `sent_bytes` is the total that the server has sent on the connection. Raises Violation."""
        # Subtract the acknowledgements of earlier pings, since they do not count as responses. If one of them has not
        # been sent yet, the result is too low, which is harmless.
        response_bytes = sent_bytes - PING_ACK_BYTES * self._pings
        has_responded = response_bytes > self._response_bytes
        is_early = now - self._last_ping_at < self._interval_seconds_min
        if is_early and not has_responded:
            self._strikes += 1
        else:
            self._strikes = 0

        self._response_bytes = max(response_bytes, self._response_bytes)
        self._pings += 1
        self._last_ping_at = now
        if self._strikes > STRIKES_MAX:
            raise Violation("too_many_pings", Reason.ENHANCE_YOUR_CALM)
