"""Decides when a stream has been silent for too long.

A proxy responds to pings itself, so only a stream's own heartbeats show that its member is alive. A stream gives up
early only if it can reach another member. etcd sends no heartbeats, and only has to respond once.

Time is counted in polls, since a deadline would also pass while the program blocks its own event loop.
"""

from typing import Any, Final, final

from kvstore.client.calls.endpoints import EndpointPool
from kvstore.common.reserved import HEARTBEAT_SECONDS

POLLS_PER_HEARTBEAT: Final = 20
POLL_SECONDS: Final = HEARTBEAT_SECONDS / POLLS_PER_HEARTBEAT
SILENT_SECONDS: Final = 2.5  # the limit if the heartbeats are frequent and there is another member
MISSED_HEARTBEATS: Final = 3  # the limit otherwise
QUICK_ATTEMPTS: Final = 8  # so many streams in a row get one poll to respond, while a member hangs behind a balancer


@final
class Silence:
    """Times the successive streams of one `Resumption`."""

    def __init__(self, pool: EndpointPool) -> None:
        self._pool = pool
        self._limit_factor = 1  # doubles with each timeout, since a large message may need longer on a slow link
        self._quick_attempts = 0  # the streams in a row that were given up early because of a hung member

        # The state of the current stream
        self._silent_seconds = 0.0
        self.has_responded = False
        self._has_heartbeats = False
        self._has_rare_heartbeats = False  # an older member sends only one every HEARTBEAT_SECONDS

    def begin(self) -> None:
        """Begin to time a new stream."""
        self._silent_seconds = 0.0
        self.has_responded = False
        self._has_heartbeats = False
        self._has_rare_heartbeats = False

    def heard(self, message: Any) -> bool:
        """Take note of a message, and return whether it is a heartbeat."""
        self._silent_seconds = 0.0
        self.has_responded = True
        self._quick_attempts = 0
        is_heartbeat = not message.ListFields()
        if not is_heartbeat:
            return False

        if self._has_heartbeats:  # the first heartbeat comes at once, so only a later one shows that the link is free
            self._limit_factor = 1
        self._has_heartbeats = True
        # A member marks frequent heartbeats with an undeclared field, which `ListFields` omits but `ByteSize` counts.
        self._has_rare_heartbeats = not message.ByteSize()
        return True

    def poll(self) -> bool:
        """Count a poll without a message, and return whether the stream should be given up."""
        if self.has_responded and not self._has_heartbeats:  # this server sends no heartbeats, so silence is normal
            return False
        self._silent_seconds += POLL_SECONDS
        if self._may_be_at_hung_member():
            self._quick_attempts += 1
            return True
        if self._silent_seconds < self._limit_factor * self._limit():
            return False
        self._limit_factor *= 2
        return True

    def _may_be_at_hung_member(self) -> bool:
        """Return whether a load balancer may have given this stream to a hung member, and probe for such a member."""
        if self.has_responded or self._quick_attempts >= QUICK_ATTEMPTS:
            return False
        balancer = self._pool.preferred.balancer
        if balancer.is_present:
            balancer.probe()
        return balancer.has_hung_member()

    def _limit(self) -> float:
        """Return the seconds of silence that are allowed."""
        # Finding out whether there is another member takes a moment, so that begins before the limit.
        is_overdue = not self._has_rare_heartbeats and self._silent_seconds > SILENT_SECONDS / 2
        if is_overdue and self._pool.has_alternative():
            return SILENT_SECONDS
        return MISSED_HEARTBEATS * HEARTBEAT_SECONDS
