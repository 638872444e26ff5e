"""Wrap one method of a generated servicer, so that it behaves the same on every server.

    request bytes -> audit -> admission checks -> parse -> servicer -> serialize -> response bytes

A KvError becomes its status with its exact text, a malformed message gets INTERNAL as on Go servers, and a method
without an implementation gets UNIMPLEMENTED.
"""

import inspect
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any, NoReturn, Self, final

import grpc
import grpc.aio
import structlog
from google.protobuf.message import DecodeError

from kvstore.common.histogram import Histogram
from kvstore.errors import MALFORMED, REQUEST_CANCELED, Code, KvError, unimplemented
from kvstore.rpc.server.base import UNEXPECTED
from kvstore.rpc.server.contexts import ContextCaller, abort, code_of
from kvstore.rpc.server.counts import Counts, MethodCounts
from kvstore.rpc.server.diverted_streams import until_diverted
from kvstore.rpc.server.gate import Gate
from kvstore.rpc.server.rules import AuditEvent

log = structlog.get_logger(__name__)

type MethodHandler = grpc.RpcMethodHandler[Any, Any]


def behaviour_of(handler: Any) -> Any:
    """Return the function of a `grpc.RpcMethodHandler`, which is in one of four attributes."""
    return handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream


@final
class GeneratedMethod:
    """One method of a generated servicer."""

    def __init__(self, gate: Gate, handler: Any, counts: Counts) -> None:
        self._path = gate.method
        self._counts = counts.add_method(gate.method, _kind(handler))
        self._gate = gate
        self._parse = handler.request_deserializer
        self._serialize = handler.response_serializer
        self._servicer_method = behaviour_of(handler)
        # Unimplemented methods are plain functions of the generated base class. Implemented ones are async.
        is_coroutine = inspect.iscoroutinefunction(self._servicer_method)
        self._is_implemented = is_coroutine or inspect.isasyncgenfunction(self._servicer_method)

    def wrapped(self, handler: Any) -> MethodHandler:
        """Return a handler that takes and returns bytes, to be registered in place of `handler`."""
        if not self._is_implemented:
            if handler.request_streaming or handler.response_streaming:
                return grpc.stream_stream_rpc_method_handler(self._unimplemented)
            return grpc.unary_unary_rpc_method_handler(self._unimplemented)

        if handler.request_streaming:
            assert handler.response_streaming, f"{self._path}: no service of ours has a client stream"
            return grpc.stream_stream_rpc_method_handler(self._serve_stream)
        if handler.response_streaming:
            return grpc.unary_stream_rpc_method_handler(self._serve_stream)
        return grpc.unary_unary_rpc_method_handler(self._serve_unary_timed)

    async def _serve_unary_timed(self, request: bytes, context: Any) -> bytes:
        if self._counts.durations is None:
            return await self._serve_unary(request, context)
        with self._counts.durations.time():
            return await self._serve_unary(request, context)

    async def _serve_unary(self, request: bytes, context: Any) -> bytes:
        began = Histogram.now()
        async with _CallOutcome(self._gate, self._counts, context) as outcome:
            outcome.begin(request)
            await self._admit(request, context)
            async with self._gate.turn(ContextCaller(context), context.time_remaining(), request):
                message = await self._servicer_method(self._parse(request), context)
            outcome.response = outcome.sampled(self._serialize(message), Histogram.now() - began)
        return outcome.response

    async def _serve_stream(self, request: bytes | AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        """Serve a method that streams its responses. `request` is one message or a stream of messages."""
        if isinstance(request, bytes):
            self._counts.received_messages += 1
            checked_request = request
            parse = self._parse
        else:
            checked_request = b""  # a stream of requests is admitted before its first message
            parse = self._parse_each

        async with _CallOutcome(self._gate, self._counts, context) as outcome:
            outcome.begin(checked_request)
            await self._admit(checked_request, context)
            outcome.audit_stream_start()

            stream_quota = self._gate.rules.open_stream(self._path, ContextCaller(context))
            with stream_quota:
                async with aclosing(self._responses(parse(request), context)) as responses:
                    async for response in responses:
                        self._counts.sent_messages += 1
                        yield outcome.sampled(self._serialize(response))

    def _responses(self, request: Any, context: Any) -> AsyncGenerator[Any]:
        """Call the servicer. The streams of some methods are ended early if this member becomes unfit to serve them."""
        responses: AsyncGenerator[Any] = self._servicer_method(request, context)
        diversion = self._gate.rules.diversion
        if diversion is not None and diversion.ends(self._path):
            return until_diverted(responses, diversion, self._path, ContextCaller(context))
        return responses

    async def _admit(self, request: bytes, context: Any) -> None:
        """Check the rate limit, the method's availability and the caller's permissions. Raises KvError."""
        limiter = self._gate.rules.limiter
        if limiter is not None:
            await limiter.admit_or_raise(self._path, ContextCaller(context), context.time_remaining())
        refused = self._gate.refusal() or self._gate.diversion_error(ContextCaller(context), request)
        if refused is not None:
            raise refused.fresh()
        guard = self._gate.rules.guard
        if guard is not None:
            await guard.check(self._path, ContextCaller(context), request)

    async def _parse_each(self, requests: AsyncIterator[bytes]) -> AsyncIterator[Any]:
        async for request in requests:
            self._counts.received_messages += 1
            yield self._parse(request)

    async def _unimplemented(self, _: Any, context: Any) -> NoReturn:
        self._counts.started += 1
        self._counts.ended(Code.UNIMPLEMENTED)
        await abort(context, unimplemented(self._path))


@final
class _CallOutcome:
    """Surrounds one call. It counts and audits how the call ends, and turns an exception into the call's status."""

    def __init__(self, gate: Gate, counts: MethodCounts, context: Any) -> None:
        self.response = b""  # the response of a unary call, for the audit
        self._gate = gate
        self._counts = counts
        self._context = context
        self._caller = ContextCaller(context)
        self._request = b""
        self._event: AuditEvent | None = None

    def begin(self, request: bytes) -> None:
        """Raises KvError if the audit cannot record the call."""
        self._request = request
        for sampler in self._gate.rules.samplers:
            sampler(self._gate.method, self._caller, request, None, 0.0)
        if self._gate.audit is not None:
            self._event = self._gate.audit.begin(self._caller, request)

    def sampled(self, response: bytes, seconds: float = 0.0) -> bytes:
        for sampler in self._gate.rules.samplers:
            sampler(self._gate.method, self._caller, self._request, len(response), seconds)
        return response

    def audit_stream_start(self) -> None:
        if self._event is not None:
            self._event.started()

    async def __aenter__(self) -> Self:
        self._counts.started += 1
        return self

    async def __aexit__(self, _type: object, exception: BaseException | None, _traceback: object) -> None:
        if exception is None:
            self._record(error=None)
        elif isinstance(exception, grpc.aio.AbortError):  # the servicer has already sent its own status
            self._record(KvError(code_of(self._context), ""))
        elif isinstance(exception, Exception):
            error = self._status_of(exception)
            self._record(error)
            await abort(self._context, error)
        else:
            self._record(REQUEST_CANCELED)

    def _status_of(self, exception: Exception) -> KvError:
        if isinstance(exception, DecodeError):
            return MALFORMED
        if isinstance(exception, KvError):
            return exception
        log.error("servicer failed", method=self._gate.method, exc_info=exception)
        return UNEXPECTED

    def _record(self, error: KvError | None) -> None:
        self._counts.ended(Code.OK if error is None else error.code)
        self._gate.note_failure(self._caller, self._request, error)
        if self._event is not None:
            self._event.end(error, self.response)


def _kind(handler: Any) -> str:
    """Return the method type as gRPC's metrics name it."""
    if handler.request_streaming:
        return "bidi_stream" if handler.response_streaming else "client_stream"
    return "server_stream" if handler.response_streaming else "unary"
