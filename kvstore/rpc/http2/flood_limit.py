"""Limit the rate of useless frames: those that cost the server work and carry no request, such as resets.

This protects against floods such as Rapid Reset (CVE-2023-44487).
"""

from collections.abc import Callable
from typing import Final, final

from kvstore.rpc.http2.frames import Reason, Violation

# Both limits are generous, because a client sends a reset for every missed deadline.
BURST_FRAMES_MAX: Final = 20_000.0
FRAMES_PER_SECOND: Final = 2_000.0


@final
class FloodLimit:
    """A leaky bucket of the useless frames of one connection."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._frames = 0.0
        self._updated_at = now()

    def charge(self, useless_frames: int) -> None:
        """Add frames to the bucket. Raises Violation if it overflows."""
        now = self._now()
        leaked_frames = (now - self._updated_at) * FRAMES_PER_SECOND
        self._frames = max(0.0, self._frames - leaked_frames) + useless_frames
        self._updated_at = now
        if self._frames > BURST_FRAMES_MAX:
            raise Violation("too many resets or useless frames", Reason.ENHANCE_YOUR_CALM)
