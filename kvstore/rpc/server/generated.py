"""Serve generated servicers on any server with the interface of grpc.aio.

Each handler is wrapped at registration, so that protobuf parsing, counting and error handling are the same everywhere.
A KvError becomes its status with its exact text, a malformed message gets INTERNAL as on Go servers, and a method
without an implementation gets UNIMPLEMENTED.

The wrapper also runs the method's admission checks (gate.py). One of them is the diversion: while this member is unfit
to serve clients, it refuses their calls and closes their streams, so that they move to another member.
"""

import asyncio
import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, NoReturn, TypeAlias, final

import grpc
import grpc.aio
import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import MALFORMED, REASON, REQUEST_CANCELED, Code, KvError, reason_of, unimplemented
from kvstore.rpc.server.base import UNEXPECTED, Caller, text_of
from kvstore.rpc.server.counts import Counts
from kvstore.rpc.server.gate import AuditEvent, Diversion, Gate
from kvstore.rpc.server.local import LocalMethods

log = structlog.get_logger(__name__)

MethodHandler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"

if TYPE_CHECKING:
    GenericHandler = grpc.GenericRpcHandler[Any, Any]
else:
    GenericHandler = grpc.GenericRpcHandler  # the class is generic only in the type stubs

STATUS = {Code(status.value[0]): status for status in grpc.StatusCode}  # a StatusCode's value is (number, name)


async def abort(context: Any, error: KvError, *trailers: tuple[str, str]) -> NoReturn:
    """Fail a call with the error's status."""
    await context.abort(STATUS[error.code], error.message, ((REASON, reason_of(error.message)), *trailers))
    raise AssertionError("abort returned")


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
        self._counts.started += 1
        event = None
        try:
            if self._gate.audit is not None:
                event = self._gate.audit.begin(ContextCaller(context), request)
            await self._admit(request, context)
            message = await self._servicer_method(self._parse(request), context)
            response: bytes = self._serialize(message)
        except Exception as error:
            await self._abort_with(context, error, event)
        except BaseException:
            self._record_outcome(event, REQUEST_CANCELED)
            raise
        self._record_outcome(event, error=None, response=response)
        return response

    async def _serve_stream(self, request: bytes | AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        """Serve a method that streams its responses. `request` is one message or a stream of messages."""
        self._counts.started += 1
        unary_request = b""  # stays empty for a request stream, which is admitted before its first message
        if isinstance(request, bytes):
            self._counts.received_messages += 1
            unary_request = request

        event = None
        try:
            if self._gate.audit is not None:
                event = self._gate.audit.begin(ContextCaller(context), unary_request)
            await self._admit(unary_request, context)
            if event is not None:
                event.started()
            with self._gate.rules.open_stream(self._path, ContextCaller(context)):
                parsed = self._parse(request) if isinstance(request, bytes) else self._parse_each(request)
                async with aclosing(self._responses(parsed, context)) as responses:
                    async for response in responses:
                        self._counts.sent_messages += 1
                        yield self._serialize(response)
        except Exception as error:
            await self._abort_with(context, error, event)
        except BaseException:
            self._record_outcome(event, REQUEST_CANCELED)
            raise
        self._record_outcome(event, error=None)

    def _responses(self, request: Any, context: Any) -> AsyncGenerator[Any, None]:
        responses: AsyncGenerator[Any, None] = self._servicer_method(request, context)
        diversion = self._gate.rules.diversion
        if diversion is None or not diversion.ends(self._path):
            return responses
        return self._until_diverted(responses, diversion, ContextCaller(context))

    async def _until_diverted(
        self, responses: AsyncGenerator[Any, None], diversion: Diversion, caller: Caller
    ) -> AsyncGenerator[Any, None]:
        """Yield the responses until the caller must move to another member, and then raise the diversion's error.

        The diversion can interrupt the stream only while the stream is waiting for the servicer's next response.
        """
        errors: list[KvError] = []

        def close(error: KvError) -> None:
            errors.append(error)
            interrupt.reschedule(0)  # makes the timeout below expire now, which interrupts the wait

        async with aclosing(responses):
            while True:
                try:
                    async with asyncio.timeout(None) as interrupt:
                        with diversion.watching(self._path, caller, close):
                            response = await anext(responses)
                except StopAsyncIteration:
                    return
                except TimeoutError:
                    if not errors:
                        raise
                    raise errors[0].fresh() from None
                yield response

    def _record_outcome(self, event: AuditEvent | None, error: KvError | None, response: bytes = b"") -> None:
        self._counts.ended(Code.OK if error is None else error.code)
        if event is not None:
            event.end(error, response)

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

    async def _abort_with(self, context: Any, error: Exception, event: AuditEvent | None) -> NoReturn:
        if isinstance(error, grpc.aio.AbortError):  # the servicer has already sent its own status
            self._record_outcome(event, KvError(_code_of(context), ""))
            raise error
        if isinstance(error, DecodeError):
            error = MALFORMED
        if not isinstance(error, KvError):
            log.error("servicer failed", method=self._path, exc_info=error)
            error = UNEXPECTED
        self._record_outcome(event, error)
        await abort(context, error)


def _kind(handler: Any) -> str:
    """Return the method type as gRPC's metrics name it."""
    if handler.request_streaming:
        return "bidi_stream" if handler.response_streaming else "client_stream"
    return "server_stream" if handler.response_streaming else "unary"


def _code_of(context: Any) -> Code:
    """Return the status that a servicer has set itself."""
    code = context.code() if hasattr(context, "code") else None
    return Code(code.value[0]) if isinstance(code, grpc.StatusCode) else Code.UNKNOWN


@final
class ContextCaller:
    """Adapts a ServicerContext of either RPC implementation to `Caller`."""

    __slots__ = ("_context",)

    def __init__(self, context: Any) -> None:
        self._context = context

    def text(self, name: str) -> str:
        for key, value in self._context.invocation_metadata() or ():
            if key == name:
                return text_of(name, value)
        return ""

    @property
    def common_name(self) -> str:
        return common_name(self._context.auth_context())

    @property
    def peer(self) -> str:
        return str(self._context.peer())

    def slow_down(self) -> None:
        if hasattr(self._context, "slow_down"):  # only the native server supports this
            self._context.slow_down()


def common_name(auth_context: Mapping[str, Any]) -> str:
    """Return the common name of the client's verified certificate. If it has several, use the last, as Go does."""
    names = list(auth_context.get("x509_common_name") or ())
    return names[-1].decode("utf-8", "replace") if names else ""


@final
class WrappingRegistry:
    """Stands in for the server in a generated `add_*Servicer_to_server` function and wraps its handlers."""

    def __init__(self, server: Any, services: set[str], gate: Callable[[str], Gate], local: LocalMethods) -> None:
        self._server = server
        self._services = services
        self._local = local
        self._gate = gate

    def add_generic_rpc_handlers(self, handlers: Any) -> None:
        """Do nothing. Generated code registers the same handlers by name with `add_registered_method_handlers`."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        methods = {}
        for name, handler in handlers.items():
            path = f"/{service}/{name}"
            methods[name] = GeneratedMethod(self._gate(path), handler, self._local.counts).wrapped(handler)
            self._local.add_generated(path, methods[name])
        self._services.add(service)
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, methods),))


def one_stream(service: str, method: str, parse: Callable[[bytes], Any]) -> Callable[[Any, Any], None]:
    """Return an `add_to_server` function for a single server-streaming method that yields bytes."""

    def add(servicer: Any, server: Any) -> None:
        handler = grpc.unary_stream_rpc_method_handler(getattr(servicer, method), parse, bytes)
        server.add_registered_method_handlers(service, {method: handler})

    return add


@final
class UnknownMethods(GenericHandler):
    """The fallback handler. As in Go servers, its error says whether the method or the service is unknown."""

    def __init__(self) -> None:
        self.services: set[str] = set()

    def add(self, path: str) -> None:
        service, _, _ = path.lstrip("/").partition("/")
        self.services.add(service)

    def service(self, details: grpc.HandlerCallDetails) -> MethodHandler:
        service, _, method = details.method.lstrip("/").rpartition("/")
        if service in self.services:
            text = f"unknown method {method} for service {service}"
        else:
            text = f"unknown service {service}"

        async def refuse(_: Any, context: Any) -> NoReturn:
            await abort(context, KvError(Code.UNIMPLEMENTED, text))

        return grpc.stream_stream_rpc_method_handler(refuse)
