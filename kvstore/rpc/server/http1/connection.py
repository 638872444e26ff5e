"""One HTTP/1.1 connection: uvicorn's protocol, extended with certificate checks and resource limits.

The number of connections is limited, and each connection within that limit holds a slot (slots.py). A partly received
request head counts against the memory budget for uploads.

Attributes that are not defined here come from uvicorn:

    parser                    httptools's parser, which calls the methods `on_header` to `on_message_complete`
    cycle, scope              the current request with its response, and its ASGI scope
    app, app_state            the ASGI application, and the state that each request passes to it
    flow                      whether reading or writing is paused
    timeout_keep_alive_task   the timer that closes an idle connection
"""

import asyncio
from functools import partial
from typing import Any, Final, final

from uvicorn.config import Config
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol
from uvicorn.server import ServerState

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.rpc.certificate_policy import Admission
from kvstore.rpc.server.base import HANG_UP
from kvstore.rpc.server.connection.tcp_liveness import TcpLiveness
from kvstore.rpc.server.http1.pieces import Malformed, Pieces
from kvstore.rpc.server.http1.slots import ClientWait, Slots, Stall
from kvstore.rpc.server.http1.writing import WRITE_CHUNK, CoalescingTransport, write_chunk

BAD_REQUEST_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\nconnection: close\r\n\r\n"
    b"Invalid HTTP request received."
)


@final
class _Flow(FlowControl):
    """uvicorn resumes reading for each request, but one read may bring thousands of pipelined ones."""

    def __init__(self, transport: asyncio.Transport, pieces: Pieces) -> None:
        super().__init__(transport)
        self._pieces = pieces

    def resume_reading(self) -> None:
        if not self._pieces.is_full:
            super().resume_reading()


@final
class Connection(HttpToolsProtocol):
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
        self._pieces = Pieces(slots.limits.head_bytes_max)
        self._received_bytes = 0
        self._address_check: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        coalescing = CoalescingTransport(transport, self.loop)
        self.liveness = coalescing.liveness
        self._partial_head = Backlog(self._uploads, transport.abort)
        super().connection_made(coalescing)  # type: ignore[arg-type]  # it has all methods of a transport
        self.flow = _Flow(self.transport, self._pieces)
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
        return self.cycle is not None and self.cycle.scope["method"] == "GET"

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

    def data_received(self, data: bytes | memoryview) -> None:
        if not self.transport.is_closing():
            self._received_bytes += len(data)
            self._unset_keepalive_if_required()
            self._pieces.add(data)
            self._parse()

    def _parse(self) -> None:
        """Parse what has arrived. A pipelined request waits, unparsed, until the response before it is complete."""
        pieces = self._pieces
        while pieces.buffer and not self.transport.is_closing():
            if self._is_responding and not pieces.is_in_body:
                self.flow.pause_reading()
                break
            try:
                piece = pieces.take()
            except Malformed as error:
                self.send_400_response(str(error))
                break
            if not piece:
                break
            super().data_received(piece)
        self._partial_head.hold(pieces.held_bytes)

    @property
    def _is_responding(self) -> bool:
        return self.cycle is not None and not self.cycle.response_complete

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._pieces.is_in_body:  # uvicorn would add a trailer to the headers, which a proxy has checked
            super().on_header(name, value.rstrip(b" \t"))

    def on_headers_complete(self) -> None:
        """Start the request. An exception becomes an error of the parser, for which uvicorn responds with 400."""
        version = self.parser.get_http_version()
        if self.parser.should_upgrade() and not self._should_upgrade():
            raise Malformed("the parser would take the body for the next request")
        length = _body_length(version, self.headers)
        if version == "1.0":
            self.app = partial(self._serve_without_chunks, self.app)
        super().on_headers_complete()
        self._pieces.begin_body(length)

    def on_chunk_header(self) -> None:
        self._pieces.begin_chunk()

    def on_body(self, body: bytes) -> None:
        self._pieces.note_content()
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._pieces.end_body()
        super().on_message_complete()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        if self._pieces.buffer:
            self._parse()

    async def _serve_without_chunks(self, app: Any, scope: Any, receive: Any, send: Any) -> None:
        """Serve HTTP/1.0, as from nginx, whose streams end with the connection. uvicorn would send them in chunks."""
        self.cycle.chunked_encoding = False

        async def send_plain(message: Any) -> None:
            self.cycle.expected_content_length = len(message.get("body", b""))
            await send(message)

        await app(scope, receive, send_plain)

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
        if not (self._pieces.is_in_body and self.cycle.response_started):
            self.transport.write(BAD_REQUEST_RESPONSE)
        self.transport.close()

    def handle_websocket_upgrade(self) -> None:
        self._pieces.buffer.clear()  # a client must wait for the end of the handshake
        self.flow.resume_reading()
        self._partial_head.close()
        self._slots.release(self)  # a WebSocket takes over the connection's slot
        super().handle_websocket_upgrade()

    def waits_for(self) -> ClientWait | None:
        """Return what the server is waiting for the client to do, or None if it is not waiting for the client."""
        if self.transport.is_closing() or self.flow.write_paused:
            return ClientWait(client_must="read", byte_count=self.transport.get_write_buffer_size())
        if self.timeout_keep_alive_task is not None:
            return None  # the connection is idle, and uvicorn's timer will close it

        # A body that continues after the response has begun is a request stream, which the client may pause.
        is_body_due = self._pieces.is_in_body and not self.cycle.response_started
        is_head_due = not self._pieces.is_in_body and not self._is_responding
        if is_head_due or is_body_due:
            return ClientWait(client_must="send", byte_count=self._received_bytes)
        return None  # the connection waits for the application, not for the client


def _body_length(version: str, headers: list[tuple[bytes, bytes]]) -> int | None:
    """Return the length of a request's body, or None if it has chunks. Raises Malformed for what httptools accepts."""
    hosts = 0
    length: int | None = 0
    for name, value in headers:
        if name == b"host":
            hosts += 1
        elif name == b"content-length":
            length = int(value)
        elif name == b"transfer-encoding":
            if value.lower() != b"chunked":
                raise Malformed("the only transfer encoding is chunked")
            length = None
    if (version, hosts) not in (("1.1", 1), ("1.0", 1), ("1.0", 0)):
        raise Malformed("a request has one host, which only HTTP/1.0 may omit")
    return length
