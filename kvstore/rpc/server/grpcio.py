"""The implementation of RpcServer that is built on the grpcio library. native.py is the alternative.

grpc.aio looks for the handler of a call in this order:

1. FastPathMethods, whose handlers are plain callbacks that take bytes (`add_calls` and `add_stream`).
2. The generated servicers (`add_servicer`).
3. UnknownMethods, which responds with UNIMPLEMENTED.
"""

from collections.abc import Callable, Container
from functools import partial
from typing import Any, Final, final

import grpc
import grpc.aio

from kvstore.common.descriptors import Callers, lend_to_grpcio
from kvstore.common.urls import is_secure
from kvstore.rpc.address import host_port
from kvstore.rpc.options import MESSAGE_BYTES_MAX, ServerOptions, grpc_arguments
from kvstore.rpc.server.base import CallHandler, StreamHandlerFactory
from kvstore.rpc.server.counts import Counts
from kvstore.rpc.server.gate import Gate
from kvstore.rpc.server.generated import GenericHandler, UnknownMethods, WrappingRegistry
from kvstore.rpc.server.generated_method import MethodHandler
from kvstore.rpc.server.grpcio_methods import CallCollector, StreamMethod, UnreadResponses
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.local import LocalMethods
from kvstore.rpc.server.sockets import bound_url, can_listen
from kvstore.rpc.tls import ServerTls

CONNECTION_LIMIT_ARGUMENT: Final = "grpc.max_allowed_incoming_connections"  # applies to each listening address


def peer_server(
    arguments: list[tuple[str, Any]], tls: ServerTls | None = None, plain: Container[str] = ()
) -> grpc.aio.Server:
    """Return a plain grpc.aio server for the traffic between members."""
    descriptor_allowance = lend_to_grpcio(Callers.PEERS)
    server = grpc.aio.server(options=[*arguments, (CONNECTION_LIMIT_ARGUMENT, descriptor_allowance)])
    if tls is not None:
        # The peer transport always calls add_insecure_port, so that method is replaced by one that uses TLS.
        server.add_insecure_port = partial(_add_port, server, tls, plain)  # type: ignore[method-assign]
    return server


def _add_port(server: grpc.aio.Server, tls: ServerTls, plain: Container[str], address: str) -> int:
    if address in plain:
        return type(server).add_insecure_port(server, address)
    return server.add_secure_port(address, tls.grpc_credentials())


def server_arguments(options: ServerOptions) -> list[tuple[str, int]]:
    """Return gRPC's arguments for the server that clients connect to."""
    # Each connection needs a file descriptor. Those that grpcio may use are split between the listening addresses.
    descriptor_allowance = lend_to_grpcio(Callers.CLIENTS)
    connections = min(options.connections_max, descriptor_allowance // options.addresses)
    return [
        *grpc_arguments(options),
        (CONNECTION_LIMIT_ARGUMENT, max(connections, 1)),
        ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
        ("grpc.max_metadata_size", options.metadata_bytes_max),
        ("grpc.absolute_max_metadata_size", 2 * options.metadata_bytes_max),
        # Without the next two options, a client may ping an idle connection only once every 2 hours.
        ("grpc.http2.min_recv_ping_interval_without_data_ms", options.ping_interval_min_ms),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.server.max_pending_requests_hard_limit", 2 * options.pending_calls_max),
        ("grpc.so_reuseport", 0),  # a second member on the same port must fail to start
    ]


@final
class FastPathMethods(GenericHandler):
    """The fast-path methods by path."""

    def __init__(self) -> None:
        self.handlers: dict[str, MethodHandler] = {}

    def service(self, details: grpc.HandlerCallDetails) -> MethodHandler | None:
        return self.handlers.get(details.method)


@final
class GrpcioServer(RpcServer):
    """Registers each method with a grpc.aio server, and with `local` for in-process callers."""

    def __init__(self, options: ServerOptions) -> None:
        super().__init__()
        self._tls = options.tls
        self._server = grpc.aio.server(options=server_arguments(options))
        self._fast_path = FastPathMethods()
        self._unread = UnreadResponses(options.responses)
        self._stream_methods: list[StreamMethod] = []
        self._fallback = UnknownMethods()
        self.counts = Counts(measured=options.measure_calls, responses=options.responses, uploads=options.uploads)
        self.local = LocalMethods(self.counts)
        self._server.add_generic_rpc_handlers((self._fast_path,))

    def add_calls(self, method: str, handler: CallHandler) -> None:
        gate = Gate(self, method)
        collector = CallCollector(handler, gate, self.counts.add_method(method), self._unread)
        self.local.add_calls(method, handler, gate)
        self._add_fast_path(method, grpc.unary_unary_rpc_method_handler(collector.serve))

    def add_stream(self, method: str, factory: StreamHandlerFactory) -> None:
        stream_method = StreamMethod(self.local.add_stream(method, factory, Gate(self, method)))
        self._stream_methods.append(stream_method)
        self._add_fast_path(method, grpc.stream_stream_rpc_method_handler(stream_method.serve))

    def _add_fast_path(self, method: str, handler: MethodHandler) -> None:
        assert method not in self._fast_path.handlers, f"{method} is served twice"
        self._fast_path.handlers[method] = handler
        self._fallback.note_service_of(method)

    def add_servicer(self, add_to_server: Callable[[Any, Any], None], servicer: object) -> None:
        registry = WrappingRegistry(self._server, self._fallback.known_services, partial(Gate, self), self.local)
        add_to_server(servicer, registry)

    async def start(self, urls: list[str]) -> list[str]:
        bound_urls = []
        for url in urls:
            address = host_port(url)
            await can_listen(address)  # raises OSError if not
            try:
                if is_secure(url):
                    port = self._server.add_secure_port(address, self._credentials(url))
                else:
                    port = self._server.add_insecure_port(address)
            except RuntimeError as error:
                raise OSError(f"cannot listen on {address}: {error}") from None
            bound_urls.append(bound_url(url, port))

        self._server.add_generic_rpc_handlers((self._fallback,))  # last, because it matches every path
        await self._server.start()
        return bound_urls

    def _credentials(self, url: str) -> Any:
        if self._tls is None:
            raise ValueError(f"{url}: https:// needs a certificate and its key")
        return self._tls.grpc_credentials()

    async def stop(self, grace: float) -> None:
        # Streams do not close by themselves, so waiting for them would always use up the grace period.
        for stream_method in self._stream_methods:
            stream_method.stop()
        await self._server.stop(grace)
