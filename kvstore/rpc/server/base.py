"""Calls and streams as services see them, whichever gRPC front has brought them.

Hot services (KV, Watch, Lease) work on bytes and on lists: all unary requests for one method that arrive in one turn of
the event loop come as one list of `Call`s, and a `Call` is answered at any later time by a plain method call, so no
request needs an asyncio task of its own. All other services are written once against the code that grpcio-tools
generates (`async def Status(self, request, context)`): see generated.py.
"""

from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Final, Protocol, final

from kvstore.errors import Code, KvError

# What a client sees of a bug of ours; the traceback is in the log.
UNEXPECTED: Final = KvError(Code.INTERNAL, "etcdserver: internal error; see the member's log")
DEADLINE_EXCEEDED: Final = KvError(Code.DEADLINE_EXCEEDED, "context deadline exceeded")


class Caller(Protocol):
    """What says who is calling: a Call, a Stream, or the context of generated code."""

    def text(self, name: str) -> str: ...
    @property
    def common_name(self) -> str: ...


class Call(Protocol):
    """One unary request that waits for its answer. Only the first `reply` or `fail` has an effect."""

    request: bytes

    @property
    @abstractmethod
    def metadata(self) -> Mapping[str, str | bytes]:
        """What the client sent beside the message; keys in lower case."""

    @abstractmethod
    def text(self, name: str) -> str:
        """One value of the metadata, or "" when there is none. Not for -bin names. Cheaper than `metadata`."""

    @property
    @abstractmethod
    def peer(self) -> str: ...

    @property
    def common_name(self) -> str:
        """From the client's certificate, when the port has verified one; else ""."""
        return ""

    @property
    @abstractmethod
    def time_remaining(self) -> float | None:
        """Seconds until the client's deadline; None without one."""

    @property
    @abstractmethod
    def cancelled(self) -> bool:
        """The client is gone: an answer would reach nobody."""

    @abstractmethod
    def reply(self, response: bytes) -> None: ...

    @abstractmethod
    def fail(self, error: KvError) -> None: ...


@final
class WatchedCall(Call):
    """A call that tells when it is answered."""

    __slots__ = ("_answered", "_call", "request")

    def __init__(self, call: Call, answered: Callable[[KvError | None], None]) -> None:
        """answered: called once, just before the client gets the answer; with the error if it is one."""
        self.request = call.request
        self._call = call
        self._answered: Callable[[KvError | None], None] | None = answered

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
    def time_remaining(self) -> float | None:
        return self._call.time_remaining

    @property
    def cancelled(self) -> bool:
        return self._call.cancelled

    def reply(self, response: bytes) -> None:
        self._tell(None)
        self._call.reply(response)

    def fail(self, error: KvError) -> None:
        self._tell(error)
        self._call.fail(error)

    def _tell(self, error: KvError | None) -> None:
        answered, self._answered = self._answered, None
        if answered is not None:
            answered(error)


CallHandler = Callable[[list[Call]], None]


class Stream(Protocol):
    """One bidirectional stream of messages, as a service sees it."""

    @property
    @abstractmethod
    def metadata(self) -> Mapping[str, str | bytes]: ...

    def text(self, name: str) -> str:
        """As Call.text."""
        value = self.metadata.get(name, "")
        return value if isinstance(value, str) else ""

    @property
    def common_name(self) -> str:
        """As Call.common_name."""
        return ""

    @property
    @abstractmethod
    def peer(self) -> str: ...

    @property
    @abstractmethod
    def queued_bytes(self) -> int:
        """Given to `send` and not yet taken by the transport. It grows when the client reads slowly."""

    @abstractmethod
    def send(self, messages: list[bytes]) -> None:
        """Queue messages in order. Never blocks; the service watches `queued_bytes`."""

    def hurry(self) -> None:
        """No more is sent in this turn of the loop, so what is queued need not wait for its end."""
        return

    @abstractmethod
    def close(self, error: KvError | None = None) -> None:
        """End the stream after what is queued, with the error's status or OK."""


class StreamHandler(Protocol):
    """What a service makes for each stream."""

    def received(self, messages: list[bytes]) -> None:
        """The messages that one read of the socket brought, in order."""

    def drained(self) -> None:
        """`queued_bytes` is 0 again."""

    def half_closed(self) -> None:
        """The client will send no more; it may still read."""

    def closed(self) -> None:
        """The stream is gone, for whatever reason. Nothing is called after this."""


StreamHandlerFactory = Callable[[Stream], StreamHandler]
