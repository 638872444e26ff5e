"""Detect an unreachable client machine from the kernel's TCP state.

By default the kernel retransmits for 15 minutes before it gives up. TCP_USER_TIMEOUT would shorten that, but it would
also disconnect clients that are reachable and merely not reading, such as a stopped process or a pager.
"""

import asyncio
import socket
import struct
from typing import Final, final

POLL_SECONDS: Final = 5.0  # the interval between two checks of a connection
UNREACHABLE_SECONDS: Final = 20.0  # a machine that acknowledges nothing for this long is unreachable (as in gRFC A18)

# Extracts four fields from Linux's struct tcp_info: tcpi_retransmits, tcpi_probes, tcpi_backoff and tcpi_unacked.
_TCP_INFO: Final = struct.Struct("2x3B19xI")


@final
class TcpLiveness:
    """The liveness of one connection."""

    __slots__ = ("_unanswered_since", "awaits_ack")

    def __init__(self) -> None:
        self.awaits_ack = True  # at the last check, some sent data was still unacknowledged
        self._unanswered_since: float | None = None

    def mark_reachable(self) -> None:
        """Note that data has arrived, which proves that the other machine is reachable."""
        self._unanswered_since = None

    def poll_unreachable(self, transport: asyncio.BaseTransport, now: float) -> bool:
        """Query the kernel, update `awaits_ack`, and return whether the other machine is unreachable.

        Call this at least every POLL_SECONDS.
        """
        retransmits, probes, backoff, unacknowledged = _tcp_info(transport)
        self.awaits_ack = bool(unacknowledged or backoff)

        # The sum counts unacknowledged retransmits and probes. Allow one, since it may still be in transit.
        if retransmits + probes < 2:
            self._unanswered_since = None
            return False
        if self._unanswered_since is None:
            self._unanswered_since = now
        return now - self._unanswered_since >= UNREACHABLE_SECONDS


def _tcp_info(transport: asyncio.BaseTransport) -> tuple[int, int, int, int]:
    """Return the fields of _TCP_INFO, or zeros if the transport has no TCP socket or the system is not Linux."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family == socket.AF_UNIX or not hasattr(socket, "TCP_INFO"):
        return 0, 0, 0, 0
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    if len(info) < _TCP_INFO.size:
        return 0, 0, 0, 0
    retransmits, probes, backoff, unacknowledged = _TCP_INFO.unpack(info)
    return retransmits, probes, backoff, unacknowledged
