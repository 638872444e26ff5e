"""HTTP/1.1, on gRPC's ports and on ports of its own.

    a connection to gRPC's port that does not begin with HTTP/2's preface --> Http1Handover.take
    every connection to an Http1Listener -----------------------------------> Http1Handover.protocol

From there on uvicorn's protocol class parses and answers, on the same loop and with the same ASGI application. Nothing
else of uvicorn is used: neither its server nor its signal handlers nor its access log.

What uvicorn does not bound is bounded here. Once a second each connection is looked at, to find those that stand still:
a request does not arrive whole, nobody reads an answer, or the other side does not acknowledge a close. As at etcd they
may (a pager reads when it likes), until another connection needs the place.
"""

import asyncio
import logging
from dataclasses import dataclass
from email.utils import formatdate
from functools import partial
from typing import Any, Final, final

import structlog
from h11 import IDLE, SEND_BODY, Request
from uvicorn.config import Config
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.websockets.wsproto_impl import WSProtocol
from uvicorn.server import ServerState

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.common.urls import is_secure
from kvstore.rpc.address import host_port
from kvstore.rpc.certificate_policy import Admission
from kvstore.rpc.server.sockets import bound_url, can_listen, listen, port_of, remove_file, serve
from kvstore.rpc.server.tcp_liveness import Presence
from kvstore.rpc.tls import RELOAD_SECONDS, LiveTls, ServerTls

log = structlog.get_logger(__name__)

LOOK_SECONDS: Final = 1.0
SMALL_BYTES: Final = 16 * 1024  # larger writes are not joined with others, which would copy them
BUSY: Final = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"


@dataclass(frozen=True, slots=True, kw_only=True)
class Http1Limits:
    connections_max: int = 1_000  # another one takes the place of one that stands still, or is answered 503
    head_bytes_max: int = 64 * 1024  # request line and headers; as much as gRPC's metadata may have
    still_seconds: float = 10.0  # a connection stands still when nothing has moved for so long
    handshake_seconds: float = 10.0  # for TLS
    idle_seconds: int = 75  # between two requests; longer than the pause between two scrapes of Prometheus
    websocket_bytes_max: int = 4 * 1024 * 1024  # of one message


@final
class Http1Handover:
    """Serves connections that speak HTTP/1.1. Make it on the loop. app: an ASGI 3 application without a lifespan."""

    def __init__(self, app: Any, limits: Http1Limits | None = None, uploads: ResponseBudget | None = None) -> None:
        """uploads: counts incomplete WebSocket messages, which the application cannot see."""
        self.app = app
        self.uploads = uploads or ResponseBudget.unlimited()
        self.limits = limits or Http1Limits()
        self._config = Config(
            app,
            http=H11Protocol,
            ws=partial(_WebSocket, self),  # type: ignore[arg-type]  # uvicorn calls it like a class
            ws_max_size=self.limits.websocket_bytes_max,
            ws_per_message_deflate=False,  # a few compressed bytes could become very many
            lifespan="off",
            interface="asgi3",
            log_config=None,
            log_level=logging.ERROR,  # a client's mistakes do not belong in our log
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
        self._look: asyncio.TimerHandle | None = None
        self._empty = asyncio.Event()
        self._stopping = False

    @property
    def connections(self) -> int:
        return len(self._open)

    def protocol(self, admission: Admission | None = None) -> asyncio.Protocol:
        """For a new connection. admission: decides about clients that show a certificate."""
        return _Connection(self, self._config, self._state, self._loop, admission)

    def take(self, transport: asyncio.Transport, first_bytes: bytes) -> None:
        """Take over a connection of which `first_bytes` have been read. Its old protocol is not called again."""
        protocol = self.protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        if first_bytes and not transport.is_closing():
            protocol.data_received(first_bytes)

    async def stop(self, grace: float) -> None:
        """Take no new requests, give those under way `grace` seconds, then cut the connections."""
        self._stopping = True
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
        if self._look is not None:
            self._look.cancel()

    def opened(self, connection: "_Connection | _WebSocket") -> bool:
        """Whether the connection may stay."""
        if self._stopping or (len(self._open) >= self.limits.connections_max and not self._make_place()):
            return False
        self._open.add(connection)
        if self._look is None:
            self._look_at_all()
        return True

    def _make_place(self) -> bool:
        stillest = max(self._open, key=lambda connection: connection.stillness.seconds, default=None)
        if stillest is None or stillest.stillness.seconds < self.limits.still_seconds:
            return False
        stillest.transport.abort()
        self._open.discard(stillest)
        return True

    def closed(self, connection: "_Connection | _WebSocket") -> None:
        self._open.discard(connection)
        if not self._open:
            self._empty.set()

    def _look_at_all(self) -> None:
        now = self._loop.time()
        self._state.default_headers = [(b"date", formatdate(usegmt=True).encode())]
        for connection in list(self._open):
            connection.stillness.look(connection.waits_for(), now)
            if connection.presence.has_vanished(connection.transport, now):
                connection.transport.abort()
        self._look = self._loop.call_later(LOOK_SECONDS, self._look_at_all) if self._open else None


@final
class _Stillness:
    """How long a connection has stood still while it was the client's turn."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._sign: object = None
        self._since = 0.0

    def look(self, sign: object, now: float) -> None:
        """sign: something that changes whenever the client does anything; None while it is not the client's turn."""
        if sign != self._sign:
            self._sign, self._since = sign, now
        self.seconds = now - self._since if sign is not None else 0.0


@final
class _Together:
    """A transport that joins the small writes of one turn of the event loop.

    uvicorn writes headers and body separately. Some clients give up as soon as they have the headers, because their
    timeout ends there, and would miss the body. Small answers of etcd reach them whole, and so do ours.
    """

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self._loop = loop
        self._small: list[bytes] = []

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
        small, self._small = b"".join(self._small), []
        if small and not self._transport.is_closing():
            self._transport.write(small)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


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
        self.stillness = _Stillness()
        self.presence = Presence()
        self._received = 0  # bytes
        self._checking: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        super().connection_made(_Together(transport, self.loop))  # type: ignore[arg-type]  # it does all that a transport does
        if self._admission is not None and not self._admission.admits(transport):
            transport.abort()
        elif not self._handover.opened(self):
            transport.write(BUSY)
            transport.close()
        elif self._admission is not None and self._admission.of_its_address:
            transport.pause_reading()
            self._checking = self.loop.create_task(self._check_address(self._admission))

    async def _check_address(self, admission: Admission) -> None:
        if not await admission.admits_address(self.transport):
            self.transport.abort()
        elif not self.transport.is_closing():
            self.transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self._received += len(data)
            super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._checking is not None:
            self._checking.cancel()
        self._handover.closed(self)
        super().connection_lost(exc)
        # After an error uvicorn leaves its timer running, which would keep this object alive.
        self._unset_keepalive_if_required()

    def handle_websocket_upgrade(self, event: Request) -> None:
        self._handover.closed(self)  # another object takes its place
        super().handle_websocket_upgrade(event)

    def waits_for(self) -> object:
        """For `_Stillness.look`."""
        if self.transport.is_closing() or self.flow.write_paused:
            return "a reader", self.transport.get_write_buffer_size()
        if self.timeout_keep_alive_task is not None:
            return None  # idle: uvicorn's timer ends it
        if self.conn.their_state is IDLE or (
            self.conn.their_state is SEND_BODY and not self.cycle.response_started  # a stream may send more requests
        ):
            return "a request", self._received
        return None  # it is the application's turn


@final
class _WebSocket(WSProtocol):
    def __init__(self, handover: Http1Handover, config: Config, server_state: ServerState, app_state: Any) -> None:
        super().__init__(config, server_state, app_state)
        self._handover = handover
        self._upload = Backlog(handover.uploads, self._drop_upload)
        self.stillness = _Stillness()
        self.presence = Presence()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        super().connection_made(transport)
        if not self._handover.opened(self):
            transport.write(BUSY)
            transport.close()

    def data_received(self, data: bytes) -> None:
        if not self.transport.is_closing():
            super().data_received(data)
            # Older versions of uvicorn have no buffer. A pong leaves its length as it is, and is no progress.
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
        """For `_Stillness.look`. Pings find out whether somebody is there."""
        if self.writable.is_set() and not self.transport.is_closing():
            return None
        return "a reader", self.transport.get_write_buffer_size()


@final
class Http1Listener:
    """Ports that speak only HTTP/1.1. Several may share a handover, which is stopped by whoever made it."""

    def __init__(self, handover: Http1Handover, tls: ServerTls | None = None) -> None:
        self._handover = handover
        self._tls = tls
        self._servers: list[asyncio.Server] = []
        self._reloading: asyncio.Task[None] | None = None

    async def start(self, urls: list[str]) -> list[str]:
        """The URLs with their real ports. Raises OSError when one is taken, ssl.SSLError for unusable files."""
        live = self._live() if any(is_secure(url) for url in urls) else None
        bound = []
        for url in urls:
            address = host_port(url)
            await can_listen(address)
            found = listen(address)
            for listening in found:
                server = await serve(
                    listening,
                    partial(self._handover.protocol, live.admission if live is not None and is_secure(url) else None),
                    ssl=live.context if live is not None and is_secure(url) else None,
                    ssl_handshake_timeout=self._handover.limits.handshake_seconds if is_secure(url) else None,
                )
                self._servers.append(server)
            bound.append(bound_url(url, port_of(found[0])))
        if live is not None:
            self._reloading = asyncio.create_task(self._reload(live))
        return bound

    def close(self) -> None:
        """Accept no more connections. The open ones go on."""
        if self._reloading is not None:
            self._reloading.cancel()
        for server in self._servers:
            for listening in server.sockets:
                remove_file(listening)
            server.close()

    def _live(self) -> LiveTls:
        if self._tls is None:
            raise ValueError("https:// needs a certificate and its key")
        return LiveTls(self._tls, ("http/1.1",))  # a client that chose h2 would get no answer here

    async def _reload(self, live: LiveTls) -> None:
        """New connections get new certificates."""
        while True:
            await asyncio.sleep(RELOAD_SECONDS)
            live.refresh()
