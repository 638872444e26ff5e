"""The hooks through which a member's services decide which calls its RPC server admits.

The RPC layer knows nothing about users, quotas or leaders. The services supply that knowledge when the member starts:

    rpc.guard = server.auth
    rpc.diversion = FitnessDiversion(server)

Each method's Gate (gate.py) calls the hooks. A `method` is always a full path, such as "/etcdserverpb.KV/Put".

A request reaches a hook in one of three forms, depending on how its method is served:

    unary calls, in batches of `Call`         Guard.admit    Audit.calls
    a bidirectional `Stream`                  Guard.open     Audit.open
    one call to a generated gRPC servicer     Guard.check    Audit.begin

A `Caller` has a client's metadata, certificate name and address. A `Sender` also has the client's connection.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

from kvstore.errors import KvError
from kvstore.rpc.server.base import Call, Caller, CallHandler, Stream, StreamHandler, StreamHandlerFactory
from kvstore.rpc.server.rate_limits import RateLimiter, Sender
from kvstore.rpc.server.waiting.room import WaitingRoom


class Guard(Protocol):
    """Checks the permissions of callers while authentication is enabled."""

    @property
    def is_on(self) -> bool: ...

    def admit(self, method: str, calls: list[Call], handler: CallHandler) -> list[Call]:
        """Return the calls that may proceed now. Fail each other call, or pass it to `handler` later."""

    async def check(self, method: str, caller: Caller, request: bytes) -> None:
        """Check a call to a generated servicer. Raises KvError.

        This is called even if `is_on` is false, because the member may not know yet that authentication is enabled.
        """

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler:
        """Identify the caller of a new stream, and let `factory` create its handler if the caller is permitted."""


class Diversion(Protocol):
    """Sends clients to other members while this one cannot serve them."""

    @property
    def is_on(self) -> bool:
        """False if `refusal` would refuse nobody."""

    def refusal(self, method: str, caller: Sender, request: bytes) -> KvError | None:
        """Return the error that sends the caller to another member, or None if this member serves the call."""

    def ends(self, method: str) -> bool:
        """Return whether the open streams of this method may have to be closed."""

    def watching(self, method: str, caller: Sender, close: Callable[[KvError], None]) -> AbstractContextManager[None]:
        """Return a context in which `close` is called once if the caller's stream should move to another member."""


class AuditEvent(Protocol):
    """The audit record of one call in progress."""

    def started(self) -> None:
        """Record that a call with streamed responses has been admitted. This comes between `Audit.begin` and `end`."""

    def end(self, error: KvError | None, response: bytes = b"") -> None:
        """Record the outcome of the call. `error` is None if it succeeded."""


class Audit(Protocol):
    """Records the requests of one method and their outcomes. It may refuse a request that it cannot record."""

    def calls(self, calls: list[Call]) -> list[Call]:
        """Return the calls that may proceed, wrapped so that the audit can record their outcomes."""

    def begin(self, caller: Sender, request: bytes) -> AuditEvent:
        """Begin the event of a call to a generated servicer. Raises KvError."""

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler:
        """Let `factory` create the handler of a new stream, and record the stream's requests."""


# Counts a caller's request to a method. It gets None and 0 when the request arrives, and later the size of a response
# and the seconds that this has taken. For the responses of a bidirectional stream, the request is b"".
Sampler = Callable[[str, Caller, bytes, int | None, float], None]

# Takes note of a request to a method for which the caller lacks a permission. It must not raise.
OnDenied = Callable[[str, Caller, bytes], None]

# Returns whether the permissions that a method requires have been declared.
IsDeclared = Callable[[str], bool]

# Returns the audit of a method, or None if the method is not audited.
FindAudit = Callable[[str], Audit | None]

# Returns why a method is currently unavailable to all callers, or None.
WhyUnavailable = Callable[[str], KvError | None]

# Returns a context that counts an open stream of a method against its caller's limit. Entering may raise KvError.
StreamQuota = Callable[[str, Sender], AbstractContextManager[None]]

# Returns the calls of a method, wrapped for tracing.
TraceCalls = Callable[[str, list[Call]], list[Call]]


class Rules:
    """The hooks of one server. The defaults admit every call."""

    def __init__(self) -> None:
        # Set these before adding any method.
        self.declares: IsDeclared = lambda method: True  # a method without declared permissions is refused
        self.audit: FindAudit = lambda method: None  # finds a method's audit
        self.waiting_room: WaitingRoom | None = None

        # Set these before the server starts.
        self.refusal: WhyUnavailable = lambda method: None  # refuses all callers, whereas a diversion chooses
        self.open_stream: StreamQuota = lambda method, sender: nullcontext()  # limits a caller's open streams
        self.diversion: Diversion | None = None
        self.guard: Guard | None = None
        self.watched: TraceCalls | None = None  # tracing, unrelated to the Watch API; None while it is off
        self.on_denied: OnDenied = lambda method, caller, request: None

        # These may change at any time.
        self.limiter: RateLimiter | None = None  # None while no client has a rate limit
        self.samplers: list[Sampler] = []  # empty while nobody measures the load
