"""Calls and streams as services see them, independent of the RPC implementation.

Fast-path services (KV, Watch, Lease, Tasks) work on bytes and batches. All unary requests for one method that arrive in
one event loop iteration are delivered as one list of `Call`s. A `Call` is answered at any later time by a plain method
call, so no request needs its own asyncio task. Other services are written against the code that grpcio-tools generates
(`async def Status(self, request, context)`); see generated.py.
"""

from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from kvstore.common.idempotency import IDEMPOTENCY_KEY, warn_of_empty_key
from kvstore.errors import Code, KvError
from kvstore.rpc.server.waiting.window import Place

# What a client gets when a handler has a bug. The traceback goes to the log.
UNEXPECTED: Final = KvError(Code.INTERNAL, "etcdserver: internal error; see the member's log")
DEADLINE_EXCEEDED: Final = KvError(Code.DEADLINE_EXCEEDED, "context deadline exceeded")

# The key, in the `state` of an ASGI scope, of a function that closes the connection instead of responding.
HANG_UP: Final = "hang_up"
# The header with which an ASGI application closes the connection after its response.
CONNECTION_CLOSE: Final = (b"connection", b"close")


def text_of(name: str, value: str | bytes | None) -> str:
    """Return a metadata value, or "" if it is missing or binary. Warn if it is an empty idempotency key."""
    if value == "" and name == IDEMPOTENCY_KEY:
        warn_of_empty_key()
    return value if isinstance(value, str) else ""


class Caller(Protocol):
    """Identifies a caller. It is implemented by Call, Stream and ContextCaller."""

    def text(self, name: str) -> str: ...
    @property
    def common_name(self) -> str: ...
    @property
    def peer(self) -> str: ...


class Rpc(Protocol):
    """What a Call and a Stream have in common: the client's metadata and its connection."""

    @property
    @abstractmethod
    def metadata(self) -> Mapping[str, str | bytes]:
        """The request metadata, with lower-case keys."""

    def text(self, name: str) -> str:
        """Return one metadata value, or "" if it is missing. Cheaper than `metadata`, but not for -bin keys."""
        return text_of(name, self.metadata.get(name))

    @property
    @abstractmethod
    def peer(self) -> str: ...

    @property
    def common_name(self) -> str:
        """The common name of the verified client certificate, or "" if there is none."""
        return ""

    @property
    def is_inner(self) -> bool:
        """Whether the member itself makes this call while it serves another one. No client can claim that."""
        return False

    def slow_down(self) -> None:
        """Temporarily throttle reads from the caller's connection, if the RPC implementation supports it."""
        return

    def hang_up(self) -> None:
        """Close the caller's connection once its open calls have finished, if the RPC implementation supports it."""
        return


class Call(Rpc, Protocol):
    """A unary request that is waiting for its response. Only the first `reply` or `fail` has an effect."""

    request: bytes

    @property
    @abstractmethod
    def time_remaining(self) -> float | None:
        """The seconds until the client's deadline, or None if there is no deadline."""

    @property
    @abstractmethod
    def cancelled(self) -> bool:
        """Whether the client has gone, so that a response would be discarded."""

    @abstractmethod
    def reply(self, response: bytes) -> None: ...

    def reply_in_parts(self, parts: list[bytes]) -> None:
        """Send a large response in parts. The native server avoids joining them, which would block the event loop."""
        self.reply(b"".join(parts))

    @abstractmethod
    def fail(self, error: KvError) -> None: ...

    def holding(self, place: Place) -> Call:
        """Return this call, or a wrapper of it, that leaves the place when its service responds.

        A cancellation does not stop the work, so it frees no place. A service must respond to a cancelled call too.
        """
        return WatchedCall(self, answered=None).holding(place)

    def leave_place(self) -> None:
        """Leave the place before the response, because the call only waits from now on."""
        return


class WatchedCall(Call):
    """Wraps a call and runs a callback when it is answered."""

    __slots__ = ("_answered", "_call", "_place", "request")

    def __init__(self, call: Call, answered: Callable[[KvError | None], None] | None) -> None:
        """`answered` is called once, just before the response is sent, with the error or None."""
        self.request = call.request
        self._call = call
        self._answered = answered
        self._place: Place | None = None

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        return self._call.metadata

    def text(self, name: str) -> str:
        return self._call.text(name)

    @property
    def peer(self) -> str:
        return self._call.peer

    @property
    def common_name(self) -> str:
        return self._call.common_name

    @property
    def is_inner(self) -> bool:
        return self._call.is_inner

    @property
    def time_remaining(self) -> float | None:
        return self._call.time_remaining

    @property
    def cancelled(self) -> bool:
        return self._call.cancelled

    def slow_down(self) -> None:
        self._call.slow_down()

    def hang_up(self) -> None:
        self._call.hang_up()

    def reply(self, response: bytes) -> None:
        self._notify(None)
        self._call.reply(response)

    def reply_in_parts(self, parts: list[bytes]) -> None:
        self._notify(None)
        self._call.reply_in_parts(parts)

    def fail(self, error: KvError) -> None:
        self._notify(error)
        self._call.fail(error)

    def holding(self, place: Place) -> Call:
        self._place = place
        return self

    def leave_place(self) -> None:
        if self._place is not None:
            self._place.leave(self)
            self._place = None

    def _notify(self, error: KvError | None) -> None:
        self.leave_place()
        answered = self._answered
        self._answered = None
        if answered is not None:
            answered(error)


CallHandler = Callable[[list[Call]], None]


class Stream(Rpc, Protocol):
    """A bidirectional stream of messages, as a service sees it."""

    @property
    @abstractmethod
    def queued_bytes(self) -> int:
        """Bytes passed to `send` that the transport has not taken yet. They pile up if the client reads slowly."""

    @abstractmethod
    def send(self, messages: list[bytes]) -> None:
        """Queue messages in order. This never blocks, so the service must watch `queued_bytes`."""

    def hurry(self) -> None:
        """Write queued messages now. A service calls this when it has no more to send in this loop iteration."""
        return

    @abstractmethod
    def close(self, error: KvError | None = None) -> None:
        """Close the stream after the queued messages, with the error's status or OK."""


class StreamHandler(Protocol):
    """A service's handler for one stream."""

    def received(self, messages: list[bytes]) -> None:
        """Handle the messages from one read of the socket, in order."""

    def drained(self) -> None:
        """Called when `queued_bytes` has dropped to 0."""

    def half_closed(self) -> None:
        """Called when the client has finished sending. It may still read."""

    def closed(self) -> None:
        """Called last, when the stream has closed for any reason."""


StreamHandlerFactory = Callable[[Stream], StreamHandler]
