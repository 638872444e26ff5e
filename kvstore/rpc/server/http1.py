"""Serve HTTP/1.1, both on the gRPC ports and on dedicated ports.

    a connection to gRPC's port that does not begin with HTTP/2's preface --> Http1Handover.take
    every connection to an Http1Listener -----------------------------------> Http1Handover.protocol

From there on, uvicorn's protocol class parses requests and writes responses, on the same loop and with the same ASGI
application. Uvicorn's server, signal handlers and access log are not used.

This module adds the limits that uvicorn lacks. Every second it checks for stalled connections: a request is incomplete,
a response is not being read, or a close is not acknowledged. As in etcd, a stall is no error, since the output may go
to a pager. A stalled connection is closed only when a new connection needs its slot.

A connection beyond the limit is an overflow one. It serves a single GET, so that health checks and metrics still work
while watches hold all slots. Any other request on it gets a 503.
"""

import asyncio
import json
import logging
from collections.abc import Callable
from dataclasses import dataclass
from email.utils import formatdate
from functools import partial
from typing import Any, Final, final

from h11 import IDLE, SEND_BODY, SEND_RESPONSE, Request
from uvicorn.config import Config
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.websockets.wsproto_impl import WSProtocol
from uvicorn.server import ServerState

from kvstore.common.descriptors import Callers, ceiling, http1_ceiling
from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.common.urls import is_secure
from kvstore.errors import Code
from kvstore.rpc.address import host_port
from kvstore.rpc.certificate_policy import Admission
from kvstore.rpc.server.accepting import Listener, Refusals
from kvstore.rpc.server.sockets import bound_url, can_listen, listen, port_of, remove_file
from kvstore.rpc.server.tcp_liveness import TcpLiveness
from kvstore.rpc.tls import LiveTls, ServerTls

POLL_SECONDS: Final = 1.0
SMALL_BYTES: Final = 16 * 1024  # larger writes are sent separately, because joining would copy them
PIECE_BYTES: Final = 128 << 10  # large bodies are written in pieces, since a transport's buffer cannot be freed
WRITE_CHUNK: Final = "write_chunk"  # the key of `_write_chunk` in the `state` of an ASGI scope
UNAVAILABLE: Final = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
TOO_MANY: Final = "kvstore: this member has too many HTTP connections"
_BUSY_BODY: Final = json.dumps({"error": TOO_MANY, "code": int(Code.UNAVAILABLE), "message": TOO_MANY, "details": []})
BUSY: Final = (
    "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nconnection: close\r\n"
    f"content-length: {len(_BUSY_BODY)}\r\n\r\n{_BUSY_BODY}"
).encode()
INVALID: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\nconnection: close\r\n\r\n"
    b"Invalid HTTP request received."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Http1Limits:
    # At this limit, or at `http1_ceiling`, a new connection evicts a stalled one or is an overflow one.
    connections_max: int = 20_000
    overflow_max: int = 1_000  # overflow connections beyond `connections_max`; further ones get a 503 at once
    overflow_seconds: float = (
        10.0  # an overflow connection is closed after this long; a health check times out after 7 s
    )
    head_bytes_max: int = 64 * 1024  # for the request line and headers; the same limit as for gRPC's metadata
    still_seconds: float = 10.0  # a connection counts as stalled after this long without progress
    handshake_seconds: float = 10.0  # the timeout of the TLS handshake
    idle_seconds: int = 75  # keep-alive timeout between requests; longer than Prometheus's scrape interval
    websocket_bytes_max: int = 4 * 1024 * 1024  # the size limit of one WebSocket message


@final
class Http1Handover:
    """Serves HTTP/1.1 connections with an ASGI 3 application that has no lifespan. Create it on the event loop."""

    def __init__(
        self,
        app: Any,
        limits: Http1Limits | None = None,
        uploads: ResponseBudget | None = None,
        close_streams: Callable[[], None] | None = None,
    ) -> None:
        """`uploads` is charged for incomplete WebSocket messages, which the application cannot see.

        `stop` calls `close_streams`, since the application's streams would otherwise use up the grace period.
        """
        self.app = app
        self._close_streams = close_streams
        self.uploads = uploads or ResponseBudget.unlimited()
        self.limits = limits or Http1Limits()
        self._config = Config(
            self._serve,
            http=H11Protocol,
            ws=partial(_WebSocket, self),  # type: ignore[arg-type]  # uvicorn calls it like a class
            ws_max_size=self.limits.websocket_bytes_max,
            ws_per_message_deflate=False,  # a few compressed bytes could expand to a huge message
            lifespan="off",
            interface="asgi3",
            log_config=None,
            log_level=logging.ERROR,  # do not log errors that clients cause
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=self.limits.idle_seconds,
            h11_max_incomplete_event_size=self.limits.head_bytes_max,
        )
        self._config.load()
        self._state = ServerState()
        self._loop = asyncio.get_running_loop()
        self._open: set[_Connection | _WebSocket] = set()
        self._overflow: dict[_Connection | _WebSocket, asyncio.TimerHandle] = {}  # with the timers that close them
        self._stalled: list[_Connection | _WebSocket] = []  # as of the last poll; the longest stall is last
        self._refusals = Refusals("http/1.1")
        self._poll: asyncio.TimerHandle | None = None
        self._empty = asyncio.Event()
        self._stopping = False

    @property
    def connections(self) -> int:
        return len(self._open)

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        try:
            await self.app(scope, receive, send)
        except asyncio.CancelledError:
            if not self._stopping:  # uvicorn would log a traceback for each request that `stop` cancels
                raise

    def protocol(self, admission: Admission | None = None) -> asyncio.Protocol:
        """Create the protocol for a new connection. `admission` checks client certificates."""
        return _Connection(self, self._config, self._state, self._loop, admission)

    def take(self, transport: asyncio.Transport, first_bytes: bytes) -> None:
        """Take over a connection after `first_bytes` were read from it. Its old protocol is not called again."""
        protocol = self.protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        if first_bytes and not transport.is_closing():
            protocol.data_received(first_bytes)

    async def stop(self, grace: float) -> None:
        """Refuse new requests, give those in progress `grace` seconds, and then close the connections."""
        self._stopping = True
        if self._close_streams is not None:
            self._close_streams()
        for connection in list(self._open):
            connection.shutdown()
        try:
            async with asyncio.timeout(grace):
                while self._open:
                    self._empty.clear()
                    await self._empty.wait()
        except TimeoutError:
            for connection in list(self._open):
                connection.transport.abort()
        tasks = list(self._state.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._poll is not None:
            self._poll.cancel()

    def opened(self, connection: "_Connection | _WebSocket") -> bool:
        """Register a new connection, or refuse it. Return whether it is admitted."""
        if self._stopping:
            connection.transport.write(UNAVAILABLE)
            connection.transport.close()
            return False
        if not self._has_slot(connection.transport):
            self._evict_stalled()
        if not self._has_slot(connection.transport):  # an eviction does not lower the new connection's descriptor
            if isinstance(connection, _WebSocket) or len(self._overflow) >= self.limits.overflow_max:
                self.refuse(connection.transport)
                connection.transport.close()
                return False
            if _descriptor(connection.transport) >= (http1_ceiling() + ceiling(Callers.CLIENTS)) // 2:
                self._evict_overflow()  # the last descriptors must stay free
            self._overflow[connection] = self._loop.call_later(self.limits.overflow_seconds, connection.transport.abort)
        self._open.add(connection)
        if self._poll is None:
            self._poll_connections()
        return True

    def is_overflow(self, connection: "_Connection") -> bool:
        return connection in self._overflow

    def refuse(self, transport: asyncio.Transport) -> None:
        """Respond with 503, and log that. The caller closes the connection."""
        self._refusals.add(f"{len(self._open) - len(self._overflow)} HTTP/1.1 connections are open")
        transport.write(BUSY)

    def _has_slot(self, transport: asyncio.Transport) -> bool:
        count = len(self._open) - len(self._overflow)
        return count < self.limits.connections_max and _descriptor(transport) < http1_ceiling()

    def _evict_stalled(self) -> None:
        while self._stalled:
            longest = self._stalled.pop()
            if longest in self._open and longest not in self._overflow:
                longest.transport.abort()
                self._open.discard(longest)
                return

    def _evict_overflow(self) -> None:
        for oldest in self._overflow:
            is_checking = isinstance(oldest, _Connection) and oldest.cycle and oldest.scope["method"] == "GET"
            if not (is_checking or oldest.transport.is_closing()):
                oldest.transport.abort()
                return

    def closed(self, connection: "_Connection | _WebSocket") -> None:
        self._open.discard(connection)
        if connection in self._overflow:
            self._overflow.pop(connection).cancel()
        if not self._open:
            self._empty.set()

    def _poll_connections(self) -> None:
        now = self._loop.time()
        self._state.default_headers = [(b"date", formatdate(usegmt=True).encode())]
        self._stalled = []
        for connection in list(self._open):
            sign = connection.waits_for()
            liveness = connection.liveness
            connection.stall.poll(sign, now)
            if connection.stall.seconds >= self.limits.still_seconds:
                self._stalled.append(connection)
            # TCP keepalive covers idle connections, which saves a system call for each of thousands of watches.
            if (liveness.is_owed or sign is not None) and liveness.is_unreachable(connection.transport, now):
                connection.transport.abort()
        self._stalled.sort(key=lambda connection: connection.stall.seconds)
        self._poll = self._loop.call_later(POLL_SECONDS, self._poll_connections) if self._open else None


def _descriptor(transport: asyncio.Transport) -> int:
    found = transport.get_extra_info("socket")
    # A relay reports the descriptor in its own process, which has the same limit.
    return int((transport.get_extra_info("descriptor") or 0) if found is None else found.fileno())


@final
class _Stall:
    """Measures how long a connection has been waiting for the client without progress."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._sign: object = None
        self._since = 0.0

    def poll(self, sign: object, now: float) -> None:
        """`sign` is a value that changes when the client makes progress, or None if the server is not waiting."""
        if sign != self._sign:
            self._sign = sign
            self._since = now
        self.seconds = now - self._since if sign is not None else 0.0


@final
class _CoalescingTransport:
    """A transport that joins the small writes of one event loop iteration.

    uvicorn writes the headers and the body separately, so a client could time out between the two. Joined, a small
    response arrives in one piece, as it does from etcd.
    """

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self._loop = loop
        self._small: list[bytes] = []
        self.liveness = TcpLiveness()
        self.is_closing = transport.is_closing  # each poll calls it, and `__getattr__` is slow

    def write(self, data: bytes) -> None:
        if len(data) > SMALL_BYTES:
            self._send()
            self._transport.write(data)
        elif data:
            if not self._small:
                self._loop.call_soon(self._send)
            self._small.append(data)

    def close(self) -> None:
        self._send()
        self._transport.close()

    def _send(self) -> None:
        self.liveness.is_owed = True
        small = b"".join(self._small)
        self._small = []
        if small and not self._transport.is_closing():
            self._transport.write(small)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


async def _write_chunk(transport: asyncio.Transport, flow: FlowControl, data: bytes) -> None:
    """Write `data` as one chunk of a chunked response, as fast as the client reads.

    Clients such as etcd3gw parse each chunk as one message. uvicorn would make a chunk of each piece.
    """
    transport.write(b"%x\r\n" % len(data))
    for at in range(0, len(data), PIECE_BYTES):
        await flow.drain()
        if transport.is_closing():
            return
        transport.write(data[at : at + PIECE_BYTES])
    transport.write(b"\r\n")


@final
class _Connection(H11Protocol):
    def __init__(
        self,
        handover: Http1Handover,
        config: Config,
        state: ServerState,
        loop: asyncio.AbstractEventLoop,
        admission: Admission | None,
    ) -> None:
        super().__init__(config, state, {}, loop)
        self._handover = handover
        self._admission = admission
        self.stall = _Stall()
        self.liveness: TcpLiveness
        self._received = 0  # bytes received on this connection
        self._checking: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        coalescing = _CoalescingTransport(transport, self.loop)
        self.liveness = coalescing.liveness
        self._head = Backlog(self._handover.uploads, transport.abort)  # a request's head that has partly arrived
        super().connection_made(coalescing)  # type: ignore[arg-type]  # it has all methods of a transport
        self.app_state[WRITE_CHUNK] = partial(_write_chunk, self.transport, self.flow)
        if self._admission is not None and not self._admission.admits(transport):
            transport.abort()
        elif self._handover.opened(self):
            if self._handover.is_overflow(self):
                self.app = self._serve_overflow
            if self._admission is not None and self._admission.of_its_address:
                transport.pause_reading()
                self._checking = self.loop.create_task(self._check_address(self._admission))

    async def _serve_overflow(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["method"] == "GET":
            self.cycle.default_headers = [*self.cycle.default_headers, (b"connection", b"close")]
            await self.config.loaded_app(scope, receive, send)
        else:
            self._handover.refuse(self.transport)
            # Read the body before closing. Otherwise, the client would get a broken pipe instead of the response.
            self.cycle.waiting_for_100_continue = False
            while (await receive()).get("more_body"):
                pass
            self.cycle.disconnected = True
            self.transport.close()

    async def _check_address(self, admission: Admission) -> None:
        if not await admission.admits_address(self.transport):
            self.transport.abort()
        elif not self.transport.is_closing():
            self.transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self._received += len(data)
            super().data_received(data)
            self._head.hold(len(self.conn.trailing_data[0]))

    def connection_lost(self, exc: Exception | None) -> None:
        self._head.close()
        if self._checking is not None:
            self._checking.cancel()
        self._handover.closed(self)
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
            self.transport.write(INVALID)
        self.transport.close()

    def handle_websocket_upgrade(self, event: Request) -> None:
        self._head.close()
        self._handover.closed(self)  # a _WebSocket takes over the connection's slot
        super().handle_websocket_upgrade(event)

    def waits_for(self) -> object:
        """Return a value that changes when the client makes progress, or None if the server is not waiting for it."""
        if self.transport.is_closing() or self.flow.write_paused:
            return "a reader", self.transport.get_write_buffer_size()
        if self.timeout_keep_alive_task is not None:
            return None  # the connection is idle, and uvicorn's timer will close it
        if self.conn.their_state is IDLE or (
            # A body that continues after the response has begun is a request stream, which the client may pause.
            self.conn.their_state is SEND_BODY and not self.cycle.response_started
        ):
            return "a request", self._received
        return None  # the connection waits for the application, not for the client


@final
class _WebSocket(WSProtocol):
    def __init__(self, handover: Http1Handover, config: Config, server_state: ServerState, app_state: Any) -> None:
        super().__init__(config, server_state, app_state)
        self._handover = handover
        self._upload = Backlog(handover.uploads, self._drop_upload)
        self._is_stopping = False
        self._is_finished = False  # whether the application has closed the WebSocket
        self.stall = _Stall()
        self.liveness: TcpLiveness

    def connection_made(self, transport: Any) -> None:
        """`transport` is the _CoalescingTransport of the connection that was upgraded."""
        self.liveness = transport.liveness
        super().connection_made(transport)
        # uvicorn sets the protocol only after a successful handshake. Set it early, so that a failure frees the slot.
        transport.set_protocol(self)
        self._handover.opened(self)

    def shutdown(self) -> None:
        """Leave an open WebSocket to the application, which sends the reason before it closes."""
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
        if not self.transport.is_closing():
            try:
                super().data_received(data)
            except UnicodeError:  # wsproto decodes some headers of the handshake without checking them
                self.transport.write(INVALID)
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
        self._handover.closed(self)
        super().connection_lost(exc)

    def waits_for(self) -> object:
        """Return a value that changes when the client reads, or None if the server is not waiting for it to read."""
        if self.writable.is_set() and not self.transport.is_closing():
            return None
        return "a reader", self.transport.get_write_buffer_size()


@final
class Http1Listener:
    """Listens on HTTP/1.1-only ports. Listeners may share an Http1Handover, so closing one does not stop it."""

    def __init__(
        self, handover: Http1Handover, tls: ServerTls | None = None, callers: Callers = Callers.CLIENTS
    ) -> None:
        self._handover = handover
        self._callers = callers
        self._tls = tls
        self._servers: list[Listener] = []
        self._reloading: asyncio.Task[None] | None = None

    async def start(self, urls: list[str]) -> list[str]:
        """Listen and return the URLs with their actual ports.

        Raises OSError if a port is in use, and ssl.SSLError if the TLS files are unusable.
        """
        live = self._live() if any(is_secure(url) for url in urls) else None
        seconds = self._handover.limits.handshake_seconds
        bound = []
        for url in urls:
            address = host_port(url)
            await can_listen(address)
            found = listen(address)
            tls = live if is_secure(url) else None
            protocol = partial(self._handover.protocol, None if tls is None else tls.admission)
            for listening in found:
                self._servers.append(Listener(listening, protocol, self._callers, tls=tls, handshake_seconds=seconds))
            bound.append(bound_url(url, port_of(found[0])))
        if live is not None:
            self._reloading = asyncio.create_task(live.keep_fresh())
        return bound

    def close(self) -> None:
        """Stop accepting connections. Open connections are not affected."""
        if self._reloading is not None:
            self._reloading.cancel()
        for server in self._servers:
            remove_file(server.socket)
            server.close()
        self._servers.clear()

    def _live(self) -> LiveTls:
        if self._tls is None:
            raise ValueError("https:// needs a certificate and its key")
        return LiveTls(self._tls, ("http/1.1",))  # these ports cannot serve h2
