"""The implementation of RpcServer that is built on this project's own HTTP/2 code, instead of the grpcio library.

    server = NativeServer(options)
    server.add_calls("/etcdserverpb.KV/Put", put)
    urls = await server.start(["http://127.0.0.1:0"])

`add_calls` and `add_stream` add fast-path methods: their handlers are plain callbacks, so a call needs no task.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, final

from kvstore.common.urls import is_secure
from kvstore.errors import STOPPED
from kvstore.rpc.address import host_port
from kvstore.rpc.options import ServerOptions
from kvstore.rpc.server.asgi import AsgiMethod
from kvstore.rpc.server.base import CallHandler, StreamHandlerFactory
from kvstore.rpc.server.counts import Counts, Traffic
from kvstore.rpc.server.fast_path.bidi_streams import FastPathStream, StreamMethod
from kvstore.rpc.server.fast_path.unary_calls import UnaryMethod
from kvstore.rpc.server.gate import Gate
from kvstore.rpc.server.generated import UnknownMethods, WrappingRegistry
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.listener import Server
from kvstore.rpc.server.local import LocalMethods
from kvstore.rpc.server.sockets import bound_url, can_listen


@final
class NativeServer(RpcServer):
    """Registers each method with a listening Server, and with `local` for in-process callers."""

    def __init__(self, options: ServerOptions) -> None:
        super().__init__()
        self._options = options
        self._server = Server(options)
        self._shared = self._server.shared  # the open connections, and the state that they share
        self._fallback = UnknownMethods()  # responds to calls for which no method was added
        self.counts = Counts(
            measured=options.measure_calls,
            responses=options.responses,
            uploads=options.uploads,
            read_traffic=self._read_traffic,
        )
        self.local = LocalMethods(self.counts)

    def _read_traffic(self) -> Traffic:
        flusher = self._shared.flusher
        return Traffic(flusher.received_bytes, flusher.sent_bytes, self._shared.versions())

    def add_calls(self, method: str, handler: CallHandler) -> None:
        self._fallback.note_service_of(method)
        gate = Gate(self, method)
        self._server.add_method(method, UnaryMethod(self._shared, handler, gate, self.counts.add_method(method)))
        self.local.add_calls(method, handler, gate)

    def add_stream(self, method: str, factory: StreamHandlerFactory) -> None:
        self._fallback.note_service_of(method)
        gate = Gate(self, method)
        counts = self.counts.add_method(method, "bidi_stream")
        self._server.add_method(method, StreamMethod(factory, self._options.receive_bytes_max, gate, counts))
        self.local.add_stream(method, factory, gate)

    def add_servicer(self, add_to_server: Callable[[Any, Any], None], servicer: object) -> None:
        registry = WrappingRegistry(self._server, self._fallback.known_services, partial(Gate, self), self.local)
        add_to_server(servicer, registry)

    def flush(self) -> None:
        self._shared.flusher.write()

    async def start(self, urls: list[str]) -> list[str]:
        bound_urls = [await self._bind(url) for url in urls]
        self._server.add_generic_rpc_handlers((self._fallback,))
        if self.http1 is not None:  # the same ports also serve an HTTP application, such as the JSON gateway
            self._shared.http1 = self.http1
            self._shared.asgi = AsgiMethod(self.http1.app)
        await self._server.start()
        return bound_urls

    async def _bind(self, url: str) -> str:
        """Bind the URL's address, and return the URL with its actual port. Raises OSError if the port is in use."""
        address = host_port(url)
        tls = None
        if is_secure(url):
            tls = self._options.tls
            if tls is None:
                raise ValueError(f"{url}: https:// needs a certificate and its key (http:// does not)")

        await can_listen(address)  # raises OSError if not
        try:
            port = self._server.add_port(address, tls)
        except RuntimeError as error:
            raise OSError(f"cannot listen on {address}: {error}") from None
        return bound_url(url, port)

    async def stop(self, grace: float) -> None:
        # Streams do not close by themselves, so waiting for them would always use up the grace period.
        for session in list(self._shared.sessions):
            for stream in list(session.streams.values()):
                if isinstance(stream, FastPathStream):
                    stream.stop(STOPPED)
        await self._server.stop(grace)
