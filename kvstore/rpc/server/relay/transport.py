"""A client's connection to a relay, as a transport in the member.

The relay is the child process that owns the socket. Operations are sent to it over `link`, with the connection's ID.
"""

import asyncio
from collections import deque
from types import SimpleNamespace
from typing import Any, cast, final

from kvstore.rpc.server.relay.link import ABORT, CLOSE, DATA, READING, UNWRITTEN_BYTES_MAX, Link


@final
class RelayedTransport(asyncio.Transport):
    def __init__(self, link: Link, connection_id: int, extra_info: dict[str, Any], protocol: asyncio.Protocol) -> None:
        if "alpn" in extra_info:
            # The relay has done the TLS handshake. Imitate the two methods of SSLObject that report its result.
            certificate = extra_info["peercert"]
            alpn = extra_info["alpn"]
            tls = SimpleNamespace(getpeercert=lambda: certificate, selected_alpn_protocol=lambda: alpn)
            extra_info |= {"ssl_object": tls, "sslcontext": tls}
        super().__init__(extra_info)
        self._link = link
        self._connection_id = connection_id
        self._protocol = protocol
        self._unread: deque[bytes] = deque()  # data that was in transit when reading was paused
        self._unwritten_bytes = 0  # sent to the relay, which has not yet reported them as written
        self._is_full = False
        self._is_reading = True
        self._is_closing = False

    # From the relay

    def received(self, data: bytes) -> None:
        if self._is_closing:
            return
        if self._is_reading and not self._unread:
            self._protocol.data_received(data)
        else:
            self._unread.append(data)

    def written(self, size: int) -> None:
        self._unwritten_bytes -= size
        if self._is_full and self._unwritten_bytes <= UNWRITTEN_BYTES_MAX // 2:
            self._is_full = False
            self._protocol.resume_writing()

    def lost(self) -> None:
        self._is_closing = True
        protocol = self._protocol
        self._protocol = asyncio.Protocol()  # breaks the reference cycle with the real protocol
        protocol.connection_lost(None)

    # asyncio.Transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing:
            return
        self._link.send(DATA, self._connection_id, bytes(data))
        self._unwritten_bytes += len(data)
        if self._unwritten_bytes > UNWRITTEN_BYTES_MAX and not self._is_full:
            self._is_full = True
            self._protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        return self._unwritten_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because the limits of the link apply."""

    def is_reading(self) -> bool:
        return self._is_reading

    def pause_reading(self) -> None:
        self._is_reading = False
        self._link.send(READING, self._connection_id, False)

    def resume_reading(self) -> None:
        self._is_reading = True
        self._link.loop.call_soon(self._deliver_unread)

    def _deliver_unread(self) -> None:
        while self._unread and self._is_reading and not self._is_closing:
            self._protocol.data_received(self._unread.popleft())
        self._link.send(READING, self._connection_id, self._is_reading)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._link.send(CLOSE, self._connection_id)

    def abort(self) -> None:
        self._is_closing = True
        self._link.send(ABORT, self._connection_id)
