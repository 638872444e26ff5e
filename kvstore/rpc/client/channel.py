"""The interface of grpc.aio's Channel, as generated stubs use it, implemented on libnghttp2.

    Channel --> Connector (connector.py) --> ClientSession (session.py): one HTTP/2 connection
       |                                        |  events
    multicallables --> calls (calls.py) --> streams (stream.py)

A call needs no task and no timer: it is a stream of the session, plus a future for each waiter.
"""

from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeAlias, final

from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.rpc.client.calls import (
    Requests,
    StreamStreamCall,
    StreamUnaryCall,
    UnaryStreamCall,
    UnaryUnaryCall,
    usage_error,
)
from kvstore.rpc.client.connectivity import State
from kvstore.rpc.client.connector import Connector
from kvstore.rpc.client.direct import DirectConnection
from kvstore.rpc.client.response_stream import ResponseStream
from kvstore.rpc.client.stream import Method, Stream
from kvstore.rpc.client.unary_response import UnaryResponse
from kvstore.rpc.options import ChannelOptions
from kvstore.rpc.wire import metadata as headers

if TYPE_CHECKING:
    import grpc

Metadata: TypeAlias = Iterable[tuple[str, str | bytes]] | Mapping[str, str | bytes] | None
Serializer: TypeAlias = Callable[[Any], bytes] | None
Deserializer: TypeAlias = Callable[[bytes], Any] | None

CLOSED: Final = "Channel is closed."
_IDEMPOTENCY_HEADER: Final = IDEMPOTENCY_KEY.encode()
_SHUTDOWN: Final = State.SHUTDOWN  # a constant, because looking up a member of an enum is slow


class _MultiCallable:
    """Creates calls to one method. `stream_type` and `call_type` depend on whether requests or responses stream."""

    __slots__ = ("_call_type", "_connector", "_method", "_stream_type")

    def __init__(
        self, connector: Connector, method: Method, stream_type: type[Stream], call_type: Callable[..., Any]
    ) -> None:
        self._connector = connector
        self._method = method
        self._stream_type = stream_type
        self._call_type = call_type

    def _new_stream(self, timeout: float | None, metadata: Metadata, wait_for_ready: bool | None) -> Stream:
        """Create a stream without starting it."""
        if self._connector.state is _SHUTDOWN:
            raise usage_error(CLOSED)

        extra_headers: list[tuple[bytes, bytes]] = headers.encode(metadata) if metadata else []
        # Convert the timeout to a float, because the compiled Stream class refuses other number types, such as NumPy's.
        # `float` would also accept a string, so 0 is added first, which raises TypeError for a string.
        seconds = None if timeout is None else float(timeout + 0)
        return self._stream_type(self._method, seconds, extra_headers, bool(wait_for_ready))


class UnaryRequest(_MultiCallable):
    """A method that takes one request."""

    __slots__ = ()

    def __call__(
        self,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Metadata = None,
        wait_for_ready: bool | None = None,
    ) -> Any:
        stream = self._new_stream(timeout, metadata, wait_for_ready)
        stream.unary_request = stream.frame_or_fail(request)
        if stream.unary_request is not None:  # otherwise the serializer has raised, and the call has already failed
            stream.start()
        return self._call_type(stream)


@final
class UnaryUnary(UnaryRequest):
    __slots__ = ()

    def begin(self, request: Any, timeout: float, wake_seconds: float, metadata: Metadata, key: str) -> UnaryResponse:
        """Start a call on a connected channel, and return the bare stream. grpc.aio has no such method.

        The tasks that wait for the stream are woken after `wake_seconds`, even if the call is still running.
        `wake_seconds` must not exceed `timeout`. `key` is a valid idempotency key, or "" if the call has none.
        """
        extra_headers: list[tuple[bytes, bytes]] = headers.encode(metadata) if metadata else []
        if key:
            extra_headers.append((_IDEMPOTENCY_HEADER, key.encode()))
        timeout = float(timeout)  # the compiled Stream class refuses other number types
        wait_for_ready = False
        stream = UnaryResponse(self._method, timeout, extra_headers, wait_for_ready)
        stream.start_with_wakeup(request, float(wake_seconds))
        return stream

    @staticmethod
    def call_of(stream: UnaryResponse) -> UnaryUnaryCall:
        """Wrap a stream that `begin` returned in a call object."""
        return UnaryUnaryCall(stream)


@final
class StreamRequest(_MultiCallable):
    """A method that takes a stream of requests."""

    __slots__ = ()

    def __call__(
        self,
        request_iterator: Requests | None = None,
        timeout: float | None = None,
        metadata: Metadata = None,
        wait_for_ready: bool | None = None,
    ) -> Any:
        stream = self._new_stream(timeout, metadata, wait_for_ready)
        stream.start()
        return self._call_type(stream, request_iterator)


@final
class Channel:
    """A channel to one server. It connects on the first call. Use it only on the loop that created it."""

    def __init__(self, target: str, options: ChannelOptions) -> None:
        """`target` is "http://host:port", "https://host:port" or "host:port". Raises ValueError."""
        self._connector = Connector(target, options)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close(None)

    # Methods

    def unary_unary(
        self,
        method: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        _registered_method: bool | None = False,
    ) -> UnaryUnary:
        method_info = self._connector.make_method(method, request_serializer, response_deserializer)
        return UnaryUnary(self._connector, method_info, UnaryResponse, UnaryUnaryCall)

    def unary_stream(
        self,
        method: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        _registered_method: bool | None = False,
    ) -> UnaryRequest:
        method_info = self._connector.make_method(method, request_serializer, response_deserializer)
        return UnaryRequest(self._connector, method_info, ResponseStream, UnaryStreamCall)

    def stream_unary(
        self,
        method: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        _registered_method: bool | None = False,
    ) -> StreamRequest:
        method_info = self._connector.make_method(method, request_serializer, response_deserializer)
        return StreamRequest(self._connector, method_info, UnaryResponse, StreamUnaryCall)

    def stream_stream(
        self,
        method: str,
        request_serializer: Serializer = None,
        response_deserializer: Deserializer = None,
        _registered_method: bool | None = False,
    ) -> StreamRequest:
        method_info = self._connector.make_method(method, request_serializer, response_deserializer)
        return StreamRequest(self._connector, method_info, ResponseStream, StreamStreamCall)

    def open_direct(self, method: str) -> DirectConnection | None:
        """Return a blocking connection for a unary method, or None if the channel is not ready. Not in grpc.aio."""
        return self._connector.open_direct(method)

    # Connectivity

    @property
    def state(self) -> State:
        """The channel's state. Unlike `get_state`, this does not import grpc. grpc.aio has no such property."""
        return self._connector.state

    async def try_to_connect(self) -> State:
        """Connect if necessary, and return READY, TRANSIENT_FAILURE or SHUTDOWN. Not in grpc.aio."""
        while self.state in (State.IDLE, State.CONNECTING):
            self._connector.connect()
            await self._connector.changed()
        return self.state

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        state = self._connector.state
        if try_to_connect:
            self._connector.connect()
        return state.as_grpc

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until the state differs from `last_observed_state`."""
        while self.state.as_grpc is last_observed_state:
            await self._wait_for_change()

    async def channel_ready(self) -> None:
        while self.state is not State.READY:
            self._connector.connect()
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        if self.state is State.SHUTDOWN:
            raise usage_error(CLOSED)
        await self._connector.changed()

    async def close(self, grace: float | None = None) -> None:
        """Close the channel. Calls in progress get `grace` seconds and are then cancelled."""
        await self._connector.close(grace)
