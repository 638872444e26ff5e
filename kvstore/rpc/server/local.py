"""In-process calls to the methods of an RPC server, without a connection.

The JSON gateway (kvstore/operations/gateway), Lock and Election use them. They reach the same handlers as gRPC clients
do: generated servicers, and fast-path methods, whose handlers are plain callbacks that take bytes. Each server
therefore also registers its methods here.

    response = await methods.call("/etcdserverpb.KV/Put", request, Origin(...))
    async for response in methods.stream("/etcdserverpb.Watch/Watch", requests, Origin(...)): ...

Cancelling the caller or closing the generator cancels the call.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any, Final, final

from kvstore.common.memory_budget import ResponseBudget
from kvstore.errors import Code, KvError
from kvstore.rpc.server.base import DEADLINE_EXCEEDED, Call, CallHandler, StreamHandlerFactory
from kvstore.rpc.server.counts import Counts, MethodCounts
from kvstore.rpc.server.gate import CallAdmission, Gate, StreamAdmission
from kvstore.rpc.server.local_stream import LocalStream
from kvstore.rpc.server.origin import Deadline, LocalCall, LocalContext, Origin

__all__ = ["GATEWAY_ACCEPT", "LocalCall", "LocalMethods", "LocalStream", "LocalStreamMethod", "Origin"]

GATEWAY_ACCEPT: Final = "grpcgateway-accept"  # the metadata by which etcd recognises a call from its JSON gateway


class _Method:
    """The handler for one method path. Subclasses override `call` or `stream`, whichever they support."""

    async def call(self, request: bytes, origin: Origin) -> bytes:
        raise AssertionError("a streaming method was called as a unary method")

    def stream(self, requests: AsyncIterator[bytes], origin: Origin) -> AsyncGenerator[bytes]:
        raise AssertionError("a unary method was called as a stream")


@final
class LocalUnaryMethod(_Method):
    """A fast-path unary method."""

    def __init__(self, handler: CallHandler, gate: Gate, counts: MethodCounts) -> None:
        self._admission = CallAdmission(gate, gate.in_turns(handler), counts)
        self._admission_of_parts = CallAdmission(gate, handler, counts)
        self.gate = gate
        self.counts = counts

    def deliver(self, calls: list[Call]) -> None:
        """Start the parts of a call that has had its turn. The caller tells `counts` and `gate` how each ends."""
        self._admission_of_parts.deliver(calls)

    async def call(self, request: bytes, origin: Origin) -> bytes:
        call = LocalCall(request, origin)
        self._admission.deliver([call], origin.is_inner)
        code = Code.CANCELLED  # the status for the metrics if the wait below is cancelled
        try:
            outcome = await call.answer
            code = outcome.code if isinstance(outcome, KvError) else Code.OK
        finally:
            self.counts.ended(code)
        if isinstance(outcome, KvError):
            if not origin.is_inner:
                self.gate.note_failure(call, request, outcome)
            raise outcome.fresh()
        return outcome


@final
class LocalStreamMethod(_Method):
    """A fast-path bidirectional method."""

    def __init__(self, factory: StreamHandlerFactory, gate: Gate, counts: MethodCounts, budget: ResponseBudget) -> None:
        self._budget = budget
        self._factory = StreamAdmission(gate, factory).open
        self._gate = gate
        self._counts = counts

    def stream(self, requests: AsyncIterator[bytes], origin: Origin) -> AsyncGenerator[bytes]:
        return self.open(origin).run(requests)

    def open(self, origin: Origin) -> LocalStream:
        """Open a stream. Raises KvError if the method is refused."""
        self._counts.started += 1
        refused = self._gate.refusal()
        if refused is not None:
            self._counts.ended(refused.code)
            raise refused.fresh()
        return LocalStream(origin, self._factory, self._gate, self._counts, self._budget)


@final
class LocalGeneratedMethod(_Method):
    """A method of a generated servicer. `handler` is a `grpc.RpcMethodHandler` that takes and returns bytes."""

    def __init__(self, handler: Any) -> None:
        self._handler = handler

    async def call(self, request: bytes, origin: Origin) -> bytes:
        handler = self._handler
        if handler.unary_unary is None:
            raise AssertionError("a streaming method was called as a unary method")
        response: bytes = await handler.unary_unary(request, LocalContext(origin))
        return response

    async def stream(self, requests: AsyncIterator[bytes], origin: Origin) -> AsyncGenerator[bytes]:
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
        self._methods[path] = LocalUnaryMethod(handler, gate, self.counts.add_method(path))

    def add_stream(self, path: str, factory: StreamHandlerFactory, gate: Gate) -> LocalStreamMethod:
        counts = self.counts.add_method(path, "bidi_stream")
        method = LocalStreamMethod(factory, gate, counts, budget=self.counts.responses)
        self._methods[path] = method
        return method

    def add_generated(self, path: str, handler: Any) -> None:
        self._methods[path] = LocalGeneratedMethod(handler)

    def calls(self, path: str) -> LocalUnaryMethod:
        """Return the unary method that `add_calls` has added."""
        method = self._methods[path]
        assert isinstance(method, LocalUnaryMethod)
        return method

    def paths(self) -> list[str]:
        return sorted(self._methods)

    async def call(self, path: str, request: bytes, origin: Origin) -> bytes:
        """Call a unary method and return its response. Raises KvError."""
        try:
            async with asyncio.timeout(origin.timeout):
                return await self._method(path).call(request, origin)
        except TimeoutError:
            raise DEADLINE_EXCEEDED.fresh() from None

    async def stream(self, path: str, requests: AsyncIterator[bytes], origin: Origin) -> AsyncGenerator[bytes]:
        """Call a streaming method. To stop early, close the generator (contextlib.aclosing). Raises KvError."""
        async with aclosing(self._method(path).stream(requests, origin)) as responses:
            deadline = Deadline(origin)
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
