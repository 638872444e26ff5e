"""Decides when a stream has been silent for too long.

A proxy responds to HTTP/2 pings itself, so only the heartbeats on a stream show that its member is alive. A member
sends one each second. etcd sends no heartbeats, so its streams may stay silent after their first message.

Silence is measured by counting the calls of `poll`, which a timer makes every POLL_SECONDS. A clock would also count
the time during which the program blocks its own event loop and cannot receive anything.

A stream is given up in two cases:

1. It has had no message at all, and a member is known to hang behind the load balancer.
2. It has been silent for SILENT_SECONDS. With no other member, MISSED_HEARTBEATS sets the limit.
"""

from dataclasses import dataclass
from typing import Final, final

from kvstore.client.calls.endpoints import EndpointPool
from kvstore.common.reserved import HEARTBEAT_SECONDS

POLLS_PER_HEARTBEAT: Final = 20
POLL_SECONDS: Final = HEARTBEAT_SECONDS / POLLS_PER_HEARTBEAT
SILENT_SECONDS: Final = 2.5  # the allowed silence if there is another member
MISSED_HEARTBEATS: Final = 3  # otherwise, the allowed silence is this many times HEARTBEAT_SECONDS
# While a member hangs behind a load balancer, a new stream is given up if it has had no message by its first poll. This
# happens to at most this many consecutive streams.
EARLY_GIVE_UPS_MAX: Final = 8
LATE_SECONDS: Final = 1.25  # a heartbeat is late after this much silence


@dataclass(slots=True)
class _StreamState:
    """What is known about the current stream."""

    silent_seconds: float = 0.0
    has_responded: bool = False
    has_heartbeats: bool = False


@final
class SilenceTimer:
    """Times a stream, and the streams that replace it after reconnects."""

    def __init__(self, pool: EndpointPool) -> None:
        self._pool = pool
        # The silence is divided by this before it is compared with a limit. It doubles with each timeout, because on a
        # slow link a large message may delay the heartbeats behind it.
        self._silence_divisor = 1
        self._early_give_ups = 0  # the streams in a row that were given up early because of a hung member

        self._stream = _StreamState()

    @property
    def has_responded(self) -> bool:
        return self._stream.has_responded

    @property
    def has_heartbeats(self) -> bool:
        return self._stream.has_heartbeats

    def begin(self) -> None:
        """Begin to time a new stream."""
        self._stream = _StreamState()

    def note_message(self) -> None:
        """Note that a message of any kind has arrived."""
        self._stream.silent_seconds = 0.0
        self._stream.has_responded = True
        self._early_give_ups = 0

    def note_heartbeat(self) -> None:
        self.note_message()
        # The first heartbeat is sent before any data, so only a later heartbeat shows that no large message is holding
        # up the stream.
        if self._stream.has_heartbeats:
            self._silence_divisor = 1
        self._stream.has_heartbeats = True

    def poll(self) -> bool:
        """Count a poll without a message, and return whether the stream should be given up."""
        stream = self._stream
        if stream.has_responded and not stream.has_heartbeats:
            return False  # this server sends no heartbeats, so silence is normal
        stream.silent_seconds += POLL_SECONDS

        # Case 1: a load balancer may have given this new stream to a hung member.
        if not stream.has_responded and self._early_give_ups < EARLY_GIVE_UPS_MAX:
            has_hung_member = self._probe_balancer()
            if has_hung_member:
                self._early_give_ups += 1
                return True

        # Case 2: the silence has reached its limit.
        scaled_silence = stream.silent_seconds / self._silence_divisor
        is_late = scaled_silence > LATE_SECONDS
        can_move = is_late and self._pool.probe_for_alternative()  # probes cost requests, so only a late stream asks
        allowed_silence = SILENT_SECONDS if can_move else MISSED_HEARTBEATS * HEARTBEAT_SECONDS
        if scaled_silence >= allowed_silence:
            self._silence_divisor *= 2
            return True
        return False

    def _probe_balancer(self) -> bool:
        """Probe the members behind a load balancer, and return whether earlier probes have found one that hangs."""
        endpoint = self._pool.preferred
        # A client that only has streams learns of a load balancer through the probes after its first failure.
        if endpoint.balancer.is_present or endpoint.failures:
            endpoint.balancer.probe()
        return endpoint.balancer.has_hung_member()
