"""Whether the machine at the other end of a connection is still there, according to this machine's kernel.

Left alone, the kernel repeats a packet for 15 minutes before it gives up. TCP_USER_TIMEOUT would shorten that, but it
would also cut clients that are there and do not read, such as a stopped process or a pager.
"""

import asyncio
import socket
import struct
from typing import Final, final

LOOK_SECONDS: Final = 5.0  # between two looks at a connection
ABSENT_SECONDS: Final = 20.0  # a machine that acknowledges nothing for so long has vanished (gRFC A18 has 20 s too)

_TCP_INFO: Final = struct.Struct("2x3B19xI")  # retransmits, probes, backoff and unacked of Linux's struct tcp_info


@final
class Presence:
    """One connection's."""

    __slots__ = ("_unanswered_since", "is_owed")

    def __init__(self) -> None:
        self.is_owed = True  # at the last look, the other machine had not acknowledged all that was sent
        self._unanswered_since: float | None = None

    def heard(self) -> None:
        self._unanswered_since = None

    def has_vanished(self, transport: asyncio.BaseTransport, now: float) -> bool:
        """To be asked at least every LOOK_SECONDS."""
        retransmits, probes, backoff, unacknowledged = _tcp_info(transport)
        self.is_owed = bool(unacknowledged or backoff)
        if retransmits + probes < 2:  # an answer sets both to 0, and the first one may be under way
            self._unanswered_since = None
        elif self._unanswered_since is None:
            self._unanswered_since = now
        return self._unanswered_since is not None and now - self._unanswered_since >= ABSENT_SECONDS


def _tcp_info(transport: asyncio.BaseTransport) -> tuple[int, int, int, int]:
    found = transport.get_extra_info("socket")
    if found is None or found.family == socket.AF_UNIX or not hasattr(socket, "TCP_INFO"):
        return 0, 0, 0, 0
    info = found.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    if len(info) < _TCP_INFO.size:
        return 0, 0, 0, 0
    retransmits, probes, backoff, unacknowledged = _TCP_INFO.unpack(info)
    return retransmits, probes, backoff, unacknowledged
