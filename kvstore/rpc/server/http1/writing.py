"""How HTTP/1.1 responses reach the socket: small writes are joined, and large chunks are written in pieces."""

import asyncio
from typing import Any, Final, final

from uvicorn.protocols.http.flow_control import FlowControl

from kvstore.rpc.server.connection.tcp_liveness import TcpLiveness

SMALL_BYTES: Final = 16 * 1024  # larger writes are sent separately, because joining would copy them
# Large bodies are written in pieces of this size. Data that is already in the transport's buffer cannot be dropped when
# the member runs short of memory.
PIECE_BYTES: Final = 128 << 10
WRITE_CHUNK: Final = "write_chunk"  # the key of `write_chunk` in the `state` of an ASGI scope


@final
class CoalescingTransport:
    """A transport that joins the small writes of one event loop iteration.

    uvicorn writes the headers and the body separately, so a client could time out between the two. Joined, a small
    response arrives in one piece, as it does from etcd.
    """

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self._loop = loop
        self._pending_writes: list[bytes] = []
        self.liveness = TcpLiveness()
        # Bind this method directly, because it is called every second for every connection and `__getattr__` is slow.
        self.is_closing = transport.is_closing

    def write(self, data: bytes) -> None:
        if len(data) > SMALL_BYTES:
            self._flush()
            self._transport.write(data)
        elif data:
            if not self._pending_writes:
                self._loop.call_soon(self._flush)
            self._pending_writes.append(data)

    def close(self) -> None:
        self._flush()
        self._transport.close()

    def _flush(self) -> None:
        self.liveness.awaits_ack = True
        small = b"".join(self._pending_writes)
        self._pending_writes = []
        if small and not self._transport.is_closing():
            self._transport.write(small)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


async def write_chunk(transport: asyncio.Transport, flow: FlowControl, data: bytes) -> None:
    """Write `data` as one chunk of a chunked response, as fast as the client reads.

    Clients such as etcd3gw parse each HTTP chunk as one message. uvicorn would turn each piece of a large message into
    a chunk of its own, so this function bypasses uvicorn and writes to the transport.
    """
    transport.write(b"%x\r\n" % len(data))  # a chunk begins with its size in hexadecimal
    for offset in range(0, len(data), PIECE_BYTES):
        await flow.drain()
        if transport.is_closing():
            return
        transport.write(data[offset : offset + PIECE_BYTES])
    transport.write(b"\r\n")
