"""TCP liveness distinguishes a vanished machine from a client that does not read.

See also tests/jepsen/test_vanished.py.
"""

import asyncio
import socket
import struct
from typing import Any

from kvstore.rpc.server.accepting import Listener
from kvstore.rpc.server.connection.tcp_liveness import UNREACHABLE_SECONDS, TcpLiveness
from kvstore.rpc.server.sockets import listen


class Transport(asyncio.BaseTransport):
    """A fake transport whose TCP_INFO values are set by the test."""

    family = socket.AF_INET
    retransmits = 0

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self

    def getsockopt(self, *wanted: int) -> bytes:
        return struct.pack("2x3B19xI", self.retransmits, 0, self.retransmits, 1)


def test_brief_packet_loss_after_a_long_idle_time_is_tolerated() -> None:
    transport, presence = Transport(), TcpLiveness()
    assert not presence.poll_unreachable(transport, 0)
    transport.retransmits = 3  # an hour later, the network is down for a few seconds
    assert not presence.poll_unreachable(transport, 3600)
    assert not presence.poll_unreachable(transport, 3600 + UNREACHABLE_SECONDS - 1)
    transport.retransmits = 0
    assert not presence.poll_unreachable(transport, 3600 + UNREACHABLE_SECONDS)
    transport.retransmits = 2
    assert not presence.poll_unreachable(transport, 3600 + UNREACHABLE_SECONDS + 1)
    assert presence.poll_unreachable(transport, 3600 + 2 * UNREACHABLE_SECONDS + 1)


async def test_client_that_does_not_read_is_still_reachable() -> None:
    """The client's kernel still acknowledges each zero-window probe."""
    presence = TcpLiveness()
    [listening] = listen("127.0.0.1:0")
    accepted: asyncio.Future[asyncio.Transport] = asyncio.get_running_loop().create_future()

    class Flood(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            transport.write(bytes(32 << 20))
            accepted.set_result(transport)

    server = Listener(listening, Flood)
    with socket.create_connection(listening.getsockname()):
        transport = await accepted
        tcp = transport.get_extra_info("socket")
        backoff = 0
        while backoff < 3:  # the number of zero-window probes that found the window still closed
            assert not presence.poll_unreachable(transport, backoff * 3600.0)
            backoff = tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[4]
            await asyncio.sleep(0.001)
        assert presence.awaits_ack
        transport.abort()
    server.close()
