"""One HTTP/1.1 connection: uvicorn's protocol, extended with certificate checks and resource limits.

The number of connections is limited, and each connection within that limit holds a slot (slots.py). A partly received
request head counts against the memory budget for uploads.

Attributes that are not defined here come from uvicorn:

    conn                      the h11 parser, with the states of both sides
    cycle, scope              the current request with its response, and its ASGI scope
    app, app_state            the ASGI application, and the state that each request passes to it
    flow                      whether reading or writing is paused
    timeout_keep_alive_task   the timer that closes an idle connection
"""

import asyncio
from functools import partial
from typing import Any, Final, final

from h11 import IDLE, SEND_BODY, SEND_RESPONSE, Request
from uvicorn.config import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.rpc.certificate_policy import Admission
from kvstore.rpc.server.base import HANG_UP
from kvstore.rpc.server.connection.tcp_liveness import TcpLiveness
from kvstore.rpc.server.http1.slots import ClientWait, Slots, Stall
from kvstore.rpc.server.http1.writing import WRITE_CHUNK, CoalescingTransport, write_chunk

BAD_REQUEST_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\nconnection: close\r\n\r\n"
    b"Invalid HTTP request received."
)


@final
class Connection(H11Protocol):
    """A connection from its admission until it closes or is upgraded to a WebSocket.

    Slots polls it through `waits_for`, `stall`, `liveness` and `is_serving_get`, to choose connections to evict.
    """

    def __init__(
        self,
        slots: Slots,
        uploads: ResponseBudget,
        config: Config,
        state: ServerState,
        loop: asyncio.AbstractEventLoop,
        admission: Admission | None,
    ) -> None:
        super().__init__(config, state, {}, loop)  # the dictionary becomes `app_state`
        self._slots = slots
        self._uploads = uploads
        self._certificate_policy = admission
        self.stall = Stall()  # how long `waits_for` has stayed the same
        self.liveness: TcpLiveness  # whether the client's machine is reachable; set by `connection_made`
        self._partial_head: Backlog  # counts a partly received request head against the upload budget
        self._received_bytes = 0
        self._address_check: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        coalescing = CoalescingTransport(transport, self.loop)
        self.liveness = coalescing.liveness
        self._partial_head = Backlog(self._uploads, transport.abort)
        super().connection_made(coalescing)  # type: ignore[arg-type]  # it has all methods of a transport
        self.app_state[WRITE_CHUNK] = partial(write_chunk, self.transport, self.flow)
        self.app_state[HANG_UP] = self._hang_up
        self._admit(transport)

    def _hang_up(self) -> None:
        self.cycle.disconnected = True  # keeps uvicorn from sending a response of its own
        self.transport.close()

    def _admit(self, transport: asyncio.Transport) -> None:
        """Check the client's certificate, and take a slot. The connection is closed if either fails."""
        policy = self._certificate_policy
        if policy is not None and not policy.admits(transport):
            transport.abort()
            return

        if not self._slots.admit(self, may_overflow=True):
            return  # Slots has responded with 503 and closed the connection
        if self._slots.is_overflow(self):
            self.app = self._serve_overflow

        if policy is not None and policy.checks_address:
            transport.pause_reading()
            self._address_check = self.loop.create_task(self._check_address(policy))

    @property
    def is_serving_get(self) -> bool:
        return self.cycle is not None and self.scope["method"] == "GET"

    async def _serve_overflow(self, scope: Any, receive: Any, send: Any) -> None:
        """Serve a connection that has no slot. It may make one GET, such as a health check. Other requests get 503."""
        if scope["method"] == "GET":
            self.cycle.default_headers = [*self.cycle.default_headers, (b"connection", b"close")]
            await self.config.loaded_app(scope, receive, send)
            return

        self._slots.refuse(self.transport)
        # Read the body before closing. Otherwise, the client would get a broken pipe instead of the response.
        self.cycle.waiting_for_100_continue = False
        while (await receive()).get("more_body"):
            pass
        self.cycle.disconnected = True  # keeps uvicorn from sending a response of its own
        self.transport.close()

    async def _check_address(self, policy: Admission) -> None:
        """Resume reading if the certificate names the address that the client connects from, or else disconnect."""
        if not await policy.admits_address(self.transport):
            self.transport.abort()
        elif not self.transport.is_closing():
            self.transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self._received_bytes += len(data)
            super().data_received(data)
            unparsed, _ = self.conn.trailing_data
            self._partial_head.hold(len(unparsed))

    def connection_lost(self, exc: Exception | None) -> None:
        self.app_state.pop(HANG_UP, None)  # the reference cycle would keep this object alive
        self._partial_head.close()
        if self._address_check is not None:
            self._address_check.cancel()
        self._slots.release(self)
        super().connection_lost(exc)
        # After an error uvicorn leaves its timer running, which would keep this object alive.
        self._unset_keepalive_if_required()

    def send_400_response(self, msg: str) -> None:
        """Respond with 400, unless a response has already begun.

        uvicorn's own method does not handle a request body that turns out to be invalid after the response has begun.
        """
        if self.cycle is not None:
            self.cycle.disconnected = True
        if self.conn.our_state in (IDLE, SEND_RESPONSE):
            self.transport.write(BAD_REQUEST_RESPONSE)
        self.transport.close()

    def handle_websocket_upgrade(self, event: Request) -> None:
        self._partial_head.close()
        self._slots.release(self)  # a WebSocket takes over the connection's slot
        super().handle_websocket_upgrade(event)

    def waits_for(self) -> ClientWait | None:
        """Return what the server is waiting for the client to do, or None if it is not waiting for the client."""
        if self.transport.is_closing() or self.flow.write_paused:
            return ClientWait(client_must="read", byte_count=self.transport.get_write_buffer_size())
        if self.timeout_keep_alive_task is not None:
            return None  # the connection is idle, and uvicorn's timer will close it

        # A body that continues after the response has begun is a request stream, which the client may pause.
        is_body_due = self.conn.their_state is SEND_BODY and not self.cycle.response_started
        if self.conn.their_state is IDLE or is_body_due:
            return ClientWait(client_must="send", byte_count=self._received_bytes)
        return None  # the connection waits for the application, not for the client
