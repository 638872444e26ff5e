"""One WebSocket: uvicorn's protocol, extended with resource limits.

The number of HTTP/1.1 connections is limited, and a WebSocket holds one of their slots (slots.py). A partly received
message counts against the memory budget for uploads.
"""

from typing import Any, final

from uvicorn.config import Config
from uvicorn.protocols.websockets.wsproto_impl import WSProtocol
from uvicorn.server import ServerState

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.rpc.server.connection.tcp_liveness import TcpLiveness
from kvstore.rpc.server.http1.connection import BAD_REQUEST_RESPONSE
from kvstore.rpc.server.http1.slots import ClientWait, Slots, Stall


@final
class WebSocket(WSProtocol):
    """A connection after its upgrade. `buffer`, `writable` and `handshake_complete` come from uvicorn.

    Slots polls it through `waits_for`, `stall`, `liveness` and `is_serving_get`, to choose connections to evict.
    """

    is_serving_get = False

    def __init__(
        self, slots: Slots, uploads: ResponseBudget, config: Config, server_state: ServerState, app_state: Any
    ) -> None:
        super().__init__(config, server_state, app_state)
        self._slots = slots
        self._upload = Backlog(uploads, self._drop_upload)
        self._is_stopping = False
        self._is_finished = False  # whether the application has closed the WebSocket
        self.stall = Stall()  # how long `waits_for` has stayed the same
        self.liveness: TcpLiveness  # whether the client's machine is reachable; set by `connection_made`

    def connection_made(self, transport: Any) -> None:
        """`transport` is the CoalescingTransport of the connection that was upgraded."""
        self.liveness = transport.liveness
        super().connection_made(transport)
        # uvicorn sets the protocol only after a successful handshake. Set it early, so that a failure frees the slot.
        transport.set_protocol(self)
        self._slots.admit(self, may_overflow=False)

    def shutdown(self) -> None:
        """Close the connection because the server is stopping, unless the application is still using it.

        The application closes an open WebSocket itself, after it has sent the reason to the client.
        """
        self._is_stopping = True
        if self._is_finished:
            self.transport.close()
        elif not self.handshake_complete:
            super().shutdown()

    async def send(self, message: Any) -> None:
        await super().send(message)
        if message["type"] == "websocket.close":
            self._is_finished = True
            if self._is_stopping:  # uvicorn would wait for the client to confirm the close
                self.transport.close()

    def data_received(self, data: bytes) -> None:
        if self.transport.is_closing():
            return
        try:
            super().data_received(data)
        except UnicodeError:  # wsproto decodes some headers of the handshake without checking them
            self.transport.write(BAD_REQUEST_RESPONSE)
            self.transport.close()

        # Charge the incomplete message to the upload budget. Skip this if its length is unchanged, so that a pong
        # does not count as upload progress. Older versions of uvicorn have no `buffer`.
        if hasattr(self, "buffer") and self.buffer.length != self._upload.size:
            self._upload.hold(self.buffer.length)

    def _drop_upload(self) -> None:
        self.buffer.clear()
        self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._upload.close()
        self._slots.release(self)
        super().connection_lost(exc)

    def waits_for(self) -> ClientWait | None:
        """Return what the server is waiting for the client to do, or None if it is not waiting for the client."""
        if self.writable.is_set() and not self.transport.is_closing():
            return None
        return ClientWait(client_must="read", byte_count=self.transport.get_write_buffer_size())
