"""Admission checks for each method: they decide whether a call or a stream reaches its service.

A unary call passes these checks in order:

1. The audit records the call, and may refuse a call that it cannot record.
2. The rate limiter refuses or postpones the call if its client sends too many.
3. The method must be available on this member.
4. The diversion refuses the call if this member is unfit to serve it, so that the client tries another member.
5. The guard checks the caller's permissions.

`_StreamAdmission` has the steps for a stream.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Protocol, final

import structlog

from kvstore.common.histogram import Histogram
from kvstore.common.reserved import FREQUENT, FREQUENT_HEARTBEAT, FREQUENT_HEARTBEATS, HEARTBEAT_SECONDS, HEARTBEATS
from kvstore.errors import PERMISSION_DENIED, KvError
from kvstore.rpc.server.base import (
    UNEXPECTED,
    Call,
    Caller,
    CallHandler,
    Stream,
    StreamHandler,
    StreamHandlerFactory,
    WatchedCall,
)
from kvstore.rpc.server.counts import MethodCounts
from kvstore.rpc.server.rate_limits import RateLimiter, Sender

log = structlog.get_logger(__name__)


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

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler: ...


class Diversion(Protocol):
    """Sends clients to other members while this one cannot serve them."""

    @property
    def is_on(self) -> bool:
        """False if `refusal` would refuse nobody."""

    def refusal(self, method: str, caller: Caller, request: bytes) -> KvError | None: ...

    def ends(self, method: str) -> bool:
        """Return whether the open streams of this method may have to be closed."""

    def watching(self, method: str, caller: Caller, close: Callable[[KvError], None]) -> AbstractContextManager[None]:
        """Return a context in which `close` is called once if the caller's stream should move to another member."""


class AuditEvent(Protocol):
    def started(self) -> None:
        """Called when the request for a stream of responses has been admitted."""

    def end(self, error: KvError | None, response: bytes = b"") -> None: ...


class Audit(Protocol):
    """Records the requests of one method and their outcomes. It may refuse a request that it cannot record."""

    def calls(self, calls: list[Call]) -> list[Call]:
        """Return the calls that may proceed, wrapped so that the audit can record their outcomes."""

    def begin(self, caller: Sender, request: bytes) -> AuditEvent:
        """Begin the event of a call to a generated servicer. Raises KvError."""

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler: ...


class Rules:
    """The hooks that decide whether a server admits a call. Services set them, and each method's Gate calls them."""

    # Returns why the method with this full path is currently unavailable, or None.
    refusal: Callable[[str], KvError | None] = staticmethod(lambda method: None)

    # Sends callers to other members while this member is unfit. None turns that off. Set it before the server starts.
    diversion: Diversion | None = None

    # Returns whether the method's required permissions have been declared. Set this before adding any method.
    declares: Callable[[str], bool] = staticmethod(lambda method: True)

    # None means that every caller has every permission. Set this before the server starts.
    guard: Guard | None = None

    # The rate limiter, or None while no client has a rate limit. It may be replaced at any time.
    limiter: RateLimiter | None = None

    # Takes a method and a caller, and returns a context manager that is held for the lifetime of the caller's stream.
    # Raising KvError on entry rejects the stream.
    open_stream: Callable[[str, Sender], AbstractContextManager[None]] = staticmethod(lambda *_: nullcontext())

    # Returns the method's audit, or None if it has none. Set this before adding any method.
    audit: Callable[[str], Audit | None] = staticmethod(lambda method: None)

    # Wraps calls for tracing. Set this before the server starts.
    watched: Callable[[str, list[Call]], list[Call]] | None = None


class Gate:
    """The admission checks of one method."""

    __slots__ = ("_is_declared", "audit", "method", "rules")

    def __init__(self, rules: Rules, method: str) -> None:
        self.rules = rules
        self.method = method
        self._is_declared = rules.declares(method)
        self.audit = rules.audit(method)

    def refusal(self) -> KvError | None:
        """Return why the method is refused, or None. A method without declared permissions is always refused."""
        return self.rules.refusal(self.method) if self._is_declared else PERMISSION_DENIED

    def diversion_error(self, caller: Caller, request: bytes = b"") -> KvError | None:
        """Return the error that sends the caller to another member, or None."""
        diversion = self.rules.diversion
        return None if diversion is None else diversion.refusal(self.method, caller, request)

    def opening(self, factory: StreamHandlerFactory) -> StreamHandlerFactory:
        """Return a factory that runs the admission checks of a new stream before it calls `factory`."""
        return _StreamAdmission(self, factory).open


@final
class _StreamAdmission:
    """Opens the streams of one method. Each step refuses a stream or passes it on, and the last calls `factory`."""

    def __init__(self, gate: Gate, factory: StreamHandlerFactory) -> None:
        self._gate = gate
        self._factory = factory

    def open(self, stream: Stream) -> StreamHandler:
        """Step 1: send the caller to another member if necessary, and let the guard identify it."""
        error = self._gate.diversion_error(stream)
        if error is not None:
            stream.close(error)
            return _Refused()
        guard = self._gate.rules.guard
        if guard is not None and guard.is_on:
            return guard.open(stream, self._audit)
        return self._audit(stream)

    def _audit(self, stream: Stream) -> StreamHandler:
        """Step 2: let the method's audit observe the stream."""
        audit = self._gate.audit
        if audit is None:
            return self._start_handler(stream)
        return audit.open(stream, self._start_handler)

    def _start_handler(self, stream: Stream) -> StreamHandler:
        """Step 3: count the stream against its caller's limit, and create its handler."""
        rules = self._gate.rules
        method = self._gate.method
        with ExitStack() as cleanup:
            try:
                cleanup.enter_context(rules.open_stream(method, stream))
            except KvError as error:
                stream.close(error.fresh())
                return _Refused()
            if rules.diversion is not None:
                cleanup.enter_context(rules.diversion.watching(method, stream, stream.close))
            if stream.text(HEARTBEATS):  # the client has requested heartbeats in its metadata
                heartbeats = asyncio.create_task(_send_heartbeats(stream))
                cleanup.callback(heartbeats.cancel)
            # `pop_all` keeps the contexts open beyond this block. The handler exits them when the stream closes.
            return _HandlerWithCleanup(self._factory(stream), cleanup.pop_all())


async def _send_heartbeats(stream: Stream) -> None:
    """Send messages without content, from which a client that has asked for them knows that its stream is alive."""
    heartbeat = b""  # an empty protobuf message
    seconds = HEARTBEAT_SECONDS
    if stream.text(HEARTBEATS) == FREQUENT:
        heartbeat = FREQUENT_HEARTBEAT
        seconds /= FREQUENT_HEARTBEATS
    stream.send([heartbeat])
    while True:
        await asyncio.sleep(seconds)
        if not stream.queued_bytes:
            stream.send([heartbeat])


@final
class _HandlerWithCleanup:
    """Wraps a stream's handler, and exits the contexts in `stack` when the stream closes."""

    __slots__ = ("_handler", "_stack", "drained", "half_closed", "received")

    def __init__(self, handler: StreamHandler, stack: ExitStack) -> None:
        self._handler = handler
        self._stack = stack
        # Copy the handler's bound methods, so that this wrapper adds no function call per message.
        self.received = handler.received
        self.drained = handler.drained
        self.half_closed = handler.half_closed

    def closed(self) -> None:
        with self._stack:
            self._handler.closed()


@final
class _Refused:
    """The handler of a stream that was refused. It does nothing."""

    def received(self, messages: list[bytes]) -> None:
        pass

    def drained(self) -> None:
        pass

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        pass


def deliver(calls: list[Call], handler: CallHandler, gate: Gate, counts: MethodCounts, is_inner: bool = False) -> None:
    """Run calls through the admission checks and the handler.

    `is_inner` marks calls that the member makes while it serves another call. They skip the rate limit and the audit.
    """
    counts.started += len(calls)
    if gate.audit is not None and not is_inner:
        calls = gate.audit.calls(calls)

    limiter = gate.rules.limiter
    if limiter is not None and not is_inner:
        calls = limiter.admit(
            gate.method, calls, lambda postponed: _deliver_within_rate(postponed, handler, gate, counts)
        )
        if not calls:
            return
    _deliver_within_rate(calls, handler, gate, counts)


def _deliver_within_rate(calls: list[Call], handler: CallHandler, gate: Gate, counts: MethodCounts) -> None:
    """Run the remaining checks on calls that have passed the rate limit, and pass them to the handler."""
    if counts.durations is not None:
        record_duration = _start_measuring(counts.durations)
        calls = [WatchedCall(call, record_duration) for call in calls]
    if gate.rules.watched is not None:
        calls = gate.rules.watched(gate.method, calls)

    refused = gate.refusal()
    if refused is not None:
        for call in calls:
            call.fail(refused)
        return

    diversion = gate.rules.diversion
    if diversion is not None and diversion.is_on:
        calls = _fail_diverted(calls, gate)
    guard = gate.rules.guard
    if guard is not None and guard.is_on:
        calls = guard.admit(gate.method, calls, handler)
    handle(calls, handler)


def _start_measuring(seconds: Histogram) -> Callable[[KvError | None], None]:
    """Return a callback that records how much time has passed since now."""
    began = seconds.now()
    return lambda _: seconds.observe(seconds.now() - began)


def _fail_diverted(calls: list[Call], gate: Gate) -> list[Call]:
    """Fail the calls that should go to another member, and return the others."""
    remaining = []
    for call in calls:
        error = gate.diversion_error(call, call.request)
        if error is None:
            remaining.append(call)
        else:
            call.fail(error)
    return remaining


def handle(calls: list[Call], handler: CallHandler) -> None:
    try:
        handler(calls)
    except Exception:  # a bug in a handler must not leave its callers waiting
        log.exception("call handler failed")
        for call in calls:
            call.fail(UNEXPECTED)
