"""The interface of grpc.aio's Server for the native implementation: ports, method lookup and graceful shutdown.

A connection reaches the server in three steps:

    Listener    accepts it on a bound socket and handles TLS; with `options.relays`, child processes do that instead
    Acceptor    checks the client's certificate, and finds out whether it speaks HTTP/2 or HTTP/1.1
    session     serves its HTTP/2 requests, and asks this server for the method of each path
"""

import asyncio
import socket
from collections.abc import Container, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn, final

import grpc

from kvstore.common.descriptors import Callers
from kvstore.errors import STOPPED
from kvstore.rpc.live_tls import LiveTls
from kvstore.rpc.options import ServerOptions
from kvstore.rpc.server.accepting import BACKLOG, Listener
from kvstore.rpc.server.acceptor import Acceptor
from kvstore.rpc.server.connection.routing import Method
from kvstore.rpc.server.connection.server_state import ServerState
from kvstore.rpc.server.connection.tcp_liveness import POLL_SECONDS
from kvstore.rpc.server.handlers.method import HandlerMethod
from kvstore.rpc.server.relay.pool import Port, Relays
from kvstore.rpc.server.sockets import listen, port_of, remove_file
from kvstore.rpc.tls import ServerTls

PATHS_MAX: Final = 1_000  # maximum size of the method cache, since clients can request arbitrary paths


class _BoundSocket(NamedTuple):
    listening: socket.socket
    tls: ServerTls | None


@final
class _Details(grpc.HandlerCallDetails):
    def __init__(self, method: str) -> None:
        self.method = method
        self.invocation_metadata = ()


@final
class Server:
    """Add methods and ports, and then call `start`. `shared` is the state that all connections share."""

    def __init__(self, options: ServerOptions, callers: Callers = Callers.CLIENTS, plain: Container[str] = ()) -> None:
        """Call this on the loop that will run the server.

        `callers` says who connects. When file descriptors run short, clients are refused before peers.
        `plain` has the addresses to which `options.tls` does not apply.
        """
        self.shared = ServerState(options, self._find_method)
        self._options = options
        self._callers = callers
        self._plain = plain
        self._loop = self.shared.loop

        self._methods: dict[bytes, Method] = {}  # by path, as registered
        self._resolved: dict[bytes, Method] = {}  # by path; a cache of what the generic handlers returned
        self._generic_handlers: list[Any] = []

        # The bound sockets that no Listener has taken over, and that this server must therefore close itself.
        self._sockets: list[_BoundSocket] = []
        self._listeners: list[Listener] = []
        self._relays: Relays | None = None  # optional child processes that accept the connections and handle TLS

        self._tls: dict[ServerTls, LiveTls] = {}  # by settings: the loaded TLS files, which are reloaded on change
        self._tls_reload_tasks: list[asyncio.Task[NoReturn]] = []
        self._poll_timer: asyncio.TimerHandle | None = None

    # grpc.aio.Server

    def add_generic_rpc_handlers(self, handlers: Sequence[Any]) -> None:
        """Add handlers that are asked for each new path, and drop those from `add_registered_method_handlers`.

        Generated code adds each service in both ways, so its methods are still found through its generic handler.
        """
        self._generic_handlers += handlers
        self._methods = {
            path: method for path, method in self._methods.items() if not isinstance(method, HandlerMethod)
        }

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        for name, handler in handlers.items():
            path = f"/{service}/{name}"
            self.add_method(path, HandlerMethod(handler, self._options.receive_bytes_max, path))

    def add_insecure_port(self, address: str) -> int:
        """Bind immediately and return the port. Raises RuntimeError, as gRPC does.

        Despite the name, the port uses TLS if the server's options enable it, so callers need to know only the address.
        """
        return self.add_port(address, None if address in self._plain else self._options.tls)

    async def start(self) -> None:
        handshake_timeout = self._options.handshake_timeout_ms / 1000
        ports = [self._port_for(bound) for bound in self._sockets]
        if self._options.relays:
            self._relays = Relays(self._options.relays, ports, BACKLOG, handshake_timeout)
        else:
            self._start_listeners(ports, handshake_timeout)

        self._poll_timer = self._loop.call_later(POLL_SECONDS, self._poll)
        self._tls_reload_tasks = [self._loop.create_task(live_tls.keep_fresh()) for live_tls in self._tls.values()]

    async def stop(self, grace: float | None) -> None:
        """Refuse new connections and calls. Calls in progress get `grace` seconds and are then cancelled."""
        shared = self.shared
        shared.is_stopping = True
        self._stop_listening()
        for periodic in (*self._tls_reload_tasks, self._poll_timer):
            if periodic is not None:
                periodic.cancel()

        await self._drain_connections(grace)
        self._close_connections()
        shared.deadlines.close()
        if self._relays is not None:
            await self._relays.stop()

    # For native.py

    def add_port(self, address: str, tls: ServerTls | None) -> int:
        try:
            sockets = listen(address, BACKLOG)
        except OSError as error:
            raise RuntimeError(f"Failed to bind to address {address}: {error.strerror or error}") from error
        self._sockets += [_BoundSocket(listening, tls) for listening in sockets]
        return port_of(sockets[0])

    def add_method(self, path: str, method: Method) -> None:
        key = path.encode()
        assert key not in self._methods, f"{path} is served twice"
        self._methods[key] = method

    # Internals

    def _port_for(self, bound: _BoundSocket) -> Port:
        """Combine a socket with the factory that creates an Acceptor for each of its connections."""
        certificate_check = None
        if bound.tls is not None:
            certificate_check = self._live_tls_for(bound.tls).admission
        acceptor_factory = partial(Acceptor, self.shared, certificate_check)
        return Port(bound.listening, bound.tls, acceptor_factory)

    def _start_listeners(self, ports: list[Port], handshake_timeout: float) -> None:
        for listening, tls, acceptor_factory in ports:
            live_tls = None if tls is None else self._live_tls_for(tls)
            listener = Listener(
                listening, acceptor_factory, self._callers, BACKLOG, tls=live_tls, handshake_seconds=handshake_timeout
            )
            self._listeners.append(listener)
        self._sockets.clear()

    def _stop_listening(self) -> None:
        if self._relays is not None:
            self._relays.stop_listening()
        for listener in self._listeners:
            remove_file(listener.socket)  # only a Unix socket has a file
            listener.close()
        self._listeners.clear()
        for listening, _ in self._sockets:
            remove_file(listening)
            listening.close()
        self._sockets.clear()

    async def _drain_connections(self, grace: float | None) -> None:
        shared = self.shared
        for transport in list(shared.accepted):  # connections that are still with their Acceptor, and so have no calls
            transport.abort()
        for session in list(shared.sessions):
            session.drain()
        # Stop the HTTP/1.1 server before waiting for open streams. That also closes the JSON gateway's streams over
        # HTTP/2, which would otherwise use up the grace period.
        if shared.http1 is not None:
            await shared.http1.stop(grace or 0)
        if grace:
            await shared.wait_idle(grace)

    def _close_connections(self) -> None:
        for session in list(self.shared.sessions):
            for stream in list(session.streams.values()):
                stream.stop(STOPPED)
            session.flush()
            session.close("the server has stopped")

    def _find_method(self, path: bytes) -> Method:
        return self._methods.get(path) or self._resolved.get(path) or self._resolve(path)

    def _resolve(self, path: bytes) -> Method:
        text = path.decode("latin-1")
        method = HandlerMethod(self._handler_for(text), self._options.receive_bytes_max, text)
        if len(self._resolved) < PATHS_MAX:
            self._resolved[path] = method
        return method

    def _handler_for(self, path: str) -> Any:
        for generic in self._generic_handlers:
            handler = generic.service(_Details(path))
            if handler is not None:
                return handler
        return grpc.stream_stream_rpc_method_handler(_not_found)

    def _live_tls_for(self, tls: ServerTls) -> LiveTls:
        """Load the TLS files on first use. Ports with the same settings share the result."""
        if tls not in self._tls:
            self._tls[tls] = LiveTls(tls)
        return self._tls[tls]

    def _poll(self) -> None:
        """Periodically close the connections whose clients are unreachable."""
        self._poll_timer = self._loop.call_later(POLL_SECONDS, self._poll)
        now = self._loop.time()
        for session in list(self.shared.sessions):
            session.abort_if_unreachable(now)


async def _not_found(_: Any, context: Any) -> NoReturn:
    await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
    raise AssertionError("abort returned")
