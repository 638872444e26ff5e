"""The grpcio implementation of RpcServer, built on grpc.aio.

grpc.aio runs a task for each call, and this module adds none for unary calls. A fast-path unary call waits for a
future, and all calls to a method from one event loop iteration go to its handler as one list:

    socket -> grpc-core -> behaviour(request, context) ... behaviour(request, context)
                                    |  call_soon, once                |  await future
                              handler([call, call, ...])  ....  call.reply(bytes)

A bidirectional stream is a LocalStream (local.py) with two tasks, a reader and a writer. `Stream.send` only queues. A
write returns when flow control has released the message, so `queued_bytes` counts the bytes that do not fit the
client's window yet.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any, Final, final

import grpc
import grpc.aio

from kvstore.common.descriptors import Callers, lend_to_grpcio
from kvstore.common.memory_budget import SMALL_BYTES, ResponseBudget
from kvstore.common.urls import is_secure
from kvstore.errors import RESPONSE_DROPPED, STOPPED, Code, KvError
from kvstore.rpc.address import host_port
from kvstore.rpc.options import MESSAGE_BYTES_MAX, ServerOptions, grpc_arguments
from kvstore.rpc.server.base import Call, CallHandler, StreamHandlerFactory
from kvstore.rpc.server.counts import Counts, MethodCounts
from kvstore.rpc.server.gate import Gate, deliver
from kvstore.rpc.server.generated import (
    GenericHandler,
    MethodHandler,
    UnknownMethods,
    WrappingRegistry,
    abort,
    common_name,
)
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.local import LocalMethods, LocalStream, LocalStreams, Origin
from kvstore.rpc.server.sockets import bound_url, can_listen
from kvstore.rpc.tls import ServerTls

CONNECTIONS_MAX: Final = "grpc.max_allowed_incoming_connections"  # for each address that the server listens on


def peer_server(arguments: list[tuple[str, Any]], tls: ServerTls | None = None) -> grpc.aio.Server:
    server = grpc.aio.server(options=[*arguments, (CONNECTIONS_MAX, lend_to_grpcio(Callers.PEERS))])
    if tls is not None:
        # The peer transport always calls add_insecure_port, so that method is replaced by one that uses TLS.
        server.add_insecure_port = partial(_add_secure_port, server, tls)  # type: ignore[method-assign]
    return server


def _add_secure_port(server: grpc.aio.Server, tls: ServerTls, address: str) -> int:
    return server.add_secure_port(address, tls.grpc_credentials())


def server_arguments(options: ServerOptions) -> list[tuple[str, int]]:
    connections = min(options.connections_max, lend_to_grpcio(Callers.CLIENTS) // options.addresses)
    return [
        *grpc_arguments(options),
        (CONNECTIONS_MAX, max(connections, 1)),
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
class Unread:
    """Counts each large unary response against the memory budget until grpc-core has sent it.

    grpc.aio cannot drop a response, so the budget cannot reclaim this memory. It stays in use until the client reads
    the response or disconnects.
    """

    def __init__(self, budget: ResponseBudget) -> None:
        self._budget = budget
        self._by_peer: Counter[str] = Counter()

    def admit(self, response: bytes, peer: str, task: "asyncio.Task[Any]") -> bool:
        """Count the response until the call's task finishes. Return False if it does not fit into the budget."""
        size = 2 * len(response)  # grpc-core makes a copy
        if not self._budget.admits(size, self._by_peer[peer]):
            return False
        self._add(peer, size)
        task.add_done_callback(lambda _: self._add(peer, -size))
        return True

    def _add(self, peer: str, size: int) -> None:
        self._budget.used += size
        self._by_peer[peer] += size
        if not self._by_peer[peer]:
            del self._by_peer[peer]


@final
class GrpcioCall(Call):
    """A fast-path unary call. `end` drops grpcio's context, which would crash if used after the call has ended."""

    __slots__ = ("_context", "_future", "_task", "_unread", "request")

    def __init__(self, request: bytes, context: Any, future: asyncio.Future[bytes | KvError], unread: Unread) -> None:
        self._context = context
        self._task = asyncio.current_task()
        self._unread = unread
        self.request = request
        self._future = future

    def end(self) -> None:
        self._context = None

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        if not self._context:
            return {}
        return dict(self._context.invocation_metadata() or ())

    @property
    def peer(self) -> str:
        return str(self._context.peer()) if self._context else ""

    @property
    def common_name(self) -> str:
        return common_name(self._context.auth_context()) if self._context else ""

    @property
    def time_remaining(self) -> float | None:
        return self._context.time_remaining() if self._context else 0.0

    @property
    def cancelled(self) -> bool:
        return self._future.cancelled()

    def reply(self, response: bytes) -> None:
        if not self._future.done():
            assert self._task is not None
            fits = len(response) <= SMALL_BYTES or self._unread.admit(response, self.peer, self._task)
            self._future.set_result(response if fits else RESPONSE_DROPPED)

    def fail(self, error: KvError) -> None:
        # Pass the error as a result, because asyncio logs exceptions that are never retrieved.
        if not self._future.done():
            self._future.set_result(error)


@final
class CallCollector:
    """A fast-path unary method. It batches the calls of one event loop iteration."""

    __slots__ = ("_calls", "_counts", "_gate", "_handler", "_loop", "_unread")

    def __init__(self, handler: CallHandler, gate: Gate, counts: MethodCounts, unread: Unread) -> None:
        self._unread = unread
        self._counts = counts
        self._handler = handler
        self._gate = gate
        self._calls: list[Call] = []
        self._loop = asyncio.get_running_loop()

    async def serve(self, request: bytes, context: Any) -> bytes:
        future: asyncio.Future[bytes | KvError] = self._loop.create_future()
        if not self._calls:
            self._loop.call_soon(self._deliver)
        call = GrpcioCall(request, context, future, self._unread)
        self._calls.append(call)

        code = Code.CANCELLED  # the status for the metrics if the wait below is cancelled
        try:
            outcome = await future
            code = outcome.code if isinstance(outcome, KvError) else Code.OK
        finally:
            call.end()
            self._counts.ended(code)
        if isinstance(outcome, KvError):
            await abort(context, outcome)
        return outcome

    def _deliver(self) -> None:
        calls = self._calls
        self._calls = []
        deliver(calls, self._handler, self._gate, self._counts)


@final
class StreamMethod:
    """A fast-path bidirectional method and its open streams."""

    def __init__(self, method: LocalStreams) -> None:
        self._method = method
        self._streams: set[LocalStream] = set()

    async def serve(self, requests: AsyncIterator[bytes], context: Any) -> None:
        """Run until the service has closed the stream and everything is written, or until the client has gone."""
        metadata = dict(context.invocation_metadata() or ())
        origin = Origin(metadata, str(context.peer()), common_name=common_name(context.auth_context()))
        try:
            await self._write(self._method.open(origin), requests, context)
        except KvError as error:
            await abort(context, error)

    async def _write(self, stream: LocalStream, requests: AsyncIterator[bytes], context: Any) -> None:
        self._streams.add(stream)
        try:
            async with aclosing(stream.run(requests)) as responses:
                async for response in responses:
                    await context.write(response)
        finally:
            self._streams.discard(stream)

    def stop(self) -> None:
        for stream in self._streams:
            stream.close(STOPPED)


@final
class FastPathMethods(GenericHandler):
    """The fast-path methods by path."""

    def __init__(self) -> None:
        self.handlers: dict[str, MethodHandler] = {}

    def service(self, details: grpc.HandlerCallDetails) -> "MethodHandler | None":
        return self.handlers.get(details.method)


@final
class GrpcioServer(RpcServer):
    def __init__(self, options: ServerOptions) -> None:
        self._tls = options.tls
        self._server = grpc.aio.server(options=server_arguments(options))
        self._fast_path = FastPathMethods()
        self._unread = Unread(options.responses)
        self._stream_methods: list[StreamMethod] = []
        self._unknown = UnknownMethods()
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
        self._unknown.add(method)

    def add_servicer(self, add_to_server: Callable[[Any, Any], None], servicer: object) -> None:
        registry = WrappingRegistry(self._server, self._unknown.services, partial(Gate, self), self.local)
        add_to_server(servicer, registry)

    async def start(self, urls: list[str]) -> list[str]:
        bound_urls = []
        for url in urls:
            address = host_port(url)
            await can_listen(address)
            try:
                if is_secure(url):
                    port = self._server.add_secure_port(address, self._credentials(url))
                else:
                    port = self._server.add_insecure_port(address)
            except RuntimeError as error:
                raise OSError(f"cannot listen on {address}: {error}") from None
            bound_urls.append(bound_url(url, port))

        self._server.add_generic_rpc_handlers((self._unknown,))  # last, because it matches every path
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
