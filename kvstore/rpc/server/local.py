"""In-process calls to the methods of an RPC server, without a connection.

The JSON gateway (kvstore/gateway), Lock and Election use them. They reach the same handlers as gRPC clients do: batched
unary methods, fast-path streams and generated servicers. Each server therefore also registers its methods here.

    response = await methods.call("/etcdserverpb.KV/Put", request, Origin(...))
    async for response in methods.stream("/etcdserverpb.Watch/Watch", requests, Origin(...)): ...

Cancelling the caller or closing the generator cancels the call.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn, final

import structlog

from kvstore.common.memory_budget import Backlog, ResponseBudget
from kvstore.errors import STREAM_DROPPED, Code, KvError
from kvstore.rpc.server.base import DEADLINE_EXCEEDED, UNEXPECTED, Call, CallHandler, Rpc, Stream, StreamHandlerFactory
from kvstore.rpc.server.counts import Counts, MethodCounts
from kvstore.rpc.server.gate import Gate, deliver

log = structlog.get_logger(__name__)

GATEWAY_ACCEPT: Final = "grpcgateway-accept"  # the metadata by which etcd recognises a call from its JSON gateway


@dataclass(frozen=True, slots=True)
class Origin:
    """The identity, metadata and timeout of a caller."""

    # The metadata, with lower-case keys. It is left out of `repr` because it may hold a token.
    metadata: Mapping[str, str | bytes] = field(default_factory=dict, repr=False)
    peer: str = ""
    seconds: float | None = None  # the timeout, or None
    # The common name in a gRPC client's certificate. The gateway leaves it empty, since the certificate that it sees
    # may belong to a proxy (CVE-2018-16886).
    common_name: str = ""
    # True for a nested call, which the member makes while serving a call that has already passed the rate limit.
    is_inner: bool = False


class _Deadline:
    """Tracks the caller's remaining time."""

    def __init__(self, origin: Origin) -> None:
        self._loop = asyncio.get_running_loop()
        self._expires_at = None if origin.seconds is None else self._loop.time() + origin.seconds

    @property
    def remaining(self) -> float | None:
        return None if self._expires_at is None else max(0.0, self._expires_at - self._loop.time())


class _FromOrigin(Rpc):
    """A call or stream whose caller is described by an Origin."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        return self._origin.metadata

    @property
    def peer(self) -> str:
        return self._origin.peer

    @property
    def common_name(self) -> str:
        return self._origin.common_name


@final
class LocalCall(_FromOrigin, Call):
    def __init__(self, request: bytes, origin: Origin) -> None:
        super().__init__(origin)
        self.request = request
        self._deadline = _Deadline(origin)
        self.answer: asyncio.Future[bytes | KvError] = asyncio.get_running_loop().create_future()

    @property
    def time_remaining(self) -> float | None:
        return self._deadline.remaining

    @property
    def cancelled(self) -> bool:
        return self.answer.cancelled()

    def reply(self, response: bytes) -> None:
        if not self.answer.done():
            self.answer.set_result(response)

    def fail(self, error: KvError) -> None:
        # Pass the error as a result, because asyncio logs exceptions that are never retrieved.
        if not self.answer.done():
            self.answer.set_result(error)


@final
class LocalStream(_FromOrigin, Stream):
    """A fast-path stream, driven by async iterators. The grpcio server uses it for its network streams too."""

    def __init__(
        self, origin: Origin, factory: StreamHandlerFactory, counts: MethodCounts, budget: ResponseBudget
    ) -> None:
        super().__init__(origin)
        self._counts = counts
        self._queue: deque[bytes] = deque()
        self._budget = budget
        self._backlog = Backlog(budget, self._drop_to_free_memory)  # counts the queue against the memory budget
        self._changed = asyncio.Event()  # set when a message is queued or the stream closes
        self._is_ended = False
        self._error: KvError | None = None
        self._handler = factory(self)

    @property
    def queued_bytes(self) -> int:
        return self._backlog.size

    def send(self, messages: list[bytes]) -> None:
        if not self._is_ended:
            self._queue.extend(messages)
            self._backlog.add(sum(map(len, messages)))
            self._counts.sent_messages += len(messages)
            self._changed.set()
            self._budget.enforce_ceiling()

    def _drop_to_free_memory(self) -> None:
        """Drop the queued messages and fail the stream."""
        self._queue.clear()
        self.close()
        self._error = STREAM_DROPPED  # replaces the status even if the stream was already closed

    def close(self, error: KvError | None = None) -> None:
        if not self._is_ended:
            self._is_ended = True
            self._error = error
            self._changed.set()

    async def run(self, requests: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
        """Pass the requests to the handler, and yield its responses. Raises the error that closes the stream.

        A response counts towards `queued_bytes` until the caller asks for the next one.
        """
        reading = asyncio.create_task(self._read(requests))
        try:
            while True:
                while self._queue:
                    message = self._queue.popleft()
                    yield message
                    self._backlog.add(-len(message))
                    del message  # an idle stream must not keep a response that the budget no longer counts
                    if not self._queue and not self._is_ended:
                        self._call_handler(self._handler.drained)
                if self._is_ended:
                    break
                self._changed.clear()
                if not self._queue:
                    await self._changed.wait()
        finally:
            reading.cancel()
            self._queue.clear()
            self._backlog.close()
            code = self._error.code if self._error is not None else Code.OK
            self._counts.ended(code if self._is_ended else Code.CANCELLED)
            self._is_ended = True
            self._handler.closed()

        if self._error is not None:
            raise self._error.fresh()

    async def _read(self, requests: AsyncIterator[bytes]) -> None:
        try:
            async for request in requests:
                if self._is_ended:
                    return
                self._counts.received_messages += 1
                self._call_handler(self._handler.received, [request])
            self._call_handler(self._handler.half_closed)
        except KvError as error:
            self.close(error)

    def _call_handler(self, callback: Callable[..., None], *arguments: Any) -> None:
        try:
            callback(*arguments)
        except Exception:  # a bug in a handler must not leave its caller waiting
            log.exception("stream handler failed")
            self.close(UNEXPECTED)


@final
class LocalContext:
    """The subset of grpc.aio's ServicerContext that our servicers use."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._deadline = _Deadline(origin)

    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        return tuple(self._origin.metadata.items())

    def peer(self) -> str:
        return self._origin.peer

    def auth_context(self) -> Mapping[str, Any]:
        name = self._origin.common_name
        return {"x509_common_name": [name.encode()]} if name else {}

    def time_remaining(self) -> float | None:
        return self._deadline.remaining

    async def abort(self, code: Any, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        number, _name = code.value
        raise KvError(Code(number), details)


class _Method:
    """The handler for one method path. Subclasses override `call` or `stream`, whichever they support."""

    async def call(self, request: bytes, origin: Origin) -> bytes:
        raise AssertionError("a streaming method was called as a unary method")

    def stream(self, requests: AsyncIterator[bytes], origin: Origin) -> AsyncGenerator[bytes, None]:
        raise AssertionError("a unary method was called as a stream")


@final
class LocalCalls(_Method):
    """A fast-path unary method."""

    def __init__(self, handler: CallHandler, gate: Gate, counts: MethodCounts) -> None:
        self._handler = handler
        self._gate = gate
        self.counts = counts

    def deliver(self, calls: list[Call]) -> None:
        """Start calls as if they came from the network. The caller records in `counts` how each of them ends."""
        deliver(calls, self._handler, self._gate, self.counts)

    async def call(self, request: bytes, origin: Origin) -> bytes:
        call = LocalCall(request, origin)
        deliver([call], self._handler, self._gate, self.counts, origin.is_inner)
        code = Code.CANCELLED  # the status for the metrics if the wait below is cancelled
        try:
            outcome = await call.answer
            code = outcome.code if isinstance(outcome, KvError) else Code.OK
        finally:
            self.counts.ended(code)
        if isinstance(outcome, KvError):
            raise outcome.fresh()
        return outcome


@final
class LocalStreams(_Method):
    """A fast-path bidirectional method."""

    def __init__(self, factory: StreamHandlerFactory, gate: Gate, counts: MethodCounts, budget: ResponseBudget) -> None:
        self._budget = budget
        self._factory = gate.opening(factory)
        self._gate = gate
        self._counts = counts

    def stream(self, requests: AsyncIterator[bytes], origin: Origin) -> AsyncGenerator[bytes, None]:
        return self.open(origin).run(requests)

    def open(self, origin: Origin) -> LocalStream:
        """Open a stream. Raises KvError if the method is refused."""
        self._counts.started += 1
        refused = self._gate.refusal()
        if refused is not None:
            self._counts.ended(refused.code)
            raise refused.fresh()
        return LocalStream(origin, self._factory, self._counts, self._budget)


@final
class _Generated(_Method):
    """A handler as wrapped by generated.py, which takes and returns bytes."""

    def __init__(self, handler: Any) -> None:
        self._handler = handler

    async def call(self, request: bytes, origin: Origin) -> bytes:
        handler = self._handler
        if handler.unary_unary is None:
            raise AssertionError("a streaming method was called as a unary method")
        response: bytes = await handler.unary_unary(request, LocalContext(origin))
        return response

    async def stream(self, requests: AsyncIterator[bytes], origin: Origin) -> AsyncGenerator[bytes, None]:
        context = LocalContext(origin)
        if self._handler.unary_stream is not None:
            responses = self._handler.unary_stream(await anext(requests, b""), context)
        else:
            responses = self._handler.stream_stream(requests, context)

        if not hasattr(responses, "aclose"):  # an unimplemented method is a coroutine that only raises an error
            await responses
            return
        async with aclosing(responses):
            async for response in responses:
                yield response
                del response  # an idle stream must not keep its last response


@final
class LocalMethods:
    """All methods of one server, by path."""

    def __init__(self, counts: Counts | None = None) -> None:
        """Pass the server's `counts`, so that in-process calls are counted together with network calls."""
        self._methods: dict[str, _Method] = {}
        self.counts = counts or Counts()

    def add_calls(self, path: str, handler: CallHandler, gate: Gate) -> None:
        self._methods[path] = LocalCalls(handler, gate, self.counts.add_method(path))

    def add_stream(self, path: str, factory: StreamHandlerFactory, gate: Gate) -> LocalStreams:
        streams = LocalStreams(factory, gate, self.counts.add_method(path, "bidi_stream"), self.counts.responses)
        self._methods[path] = streams
        return streams

    def add_generated(self, path: str, handler: Any) -> None:
        self._methods[path] = _Generated(handler)

    def calls(self, path: str) -> LocalCalls:
        """Return a fast-path unary method that has been added."""
        method = self._methods[path]
        assert isinstance(method, LocalCalls)
        return method

    def paths(self) -> list[str]:
        return sorted(self._methods)

    async def call(self, path: str, request: bytes, origin: Origin) -> bytes:
        """Call a unary method and return its response. Raises KvError."""
        try:
            async with asyncio.timeout(origin.seconds):
                return await self._method(path).call(request, origin)
        except TimeoutError:
            raise DEADLINE_EXCEEDED.fresh() from None

    async def stream(self, path: str, requests: AsyncIterator[bytes], origin: Origin) -> AsyncGenerator[bytes, None]:
        """Call a streaming method. To stop early, close the generator (contextlib.aclosing). Raises KvError."""
        async with aclosing(self._method(path).stream(requests, origin)) as responses:
            deadline = _Deadline(origin)
            while True:
                try:
                    async with asyncio.timeout(deadline.remaining):
                        response = await anext(responses, None)
                except TimeoutError:
                    raise DEADLINE_EXCEEDED.fresh() from None
                if response is None:
                    return
                yield response
                del response  # an idle stream must not keep its last response

    def _method(self, path: str) -> _Method:
        method = self._methods.get(path)
        if method is None:
            service, _, _ = path.lstrip("/").partition("/")
            raise KvError(Code.UNIMPLEMENTED, f"unknown service {service}")
        return method
