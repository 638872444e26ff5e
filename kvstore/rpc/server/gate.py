"""The admission checks, which decide whether a call or a stream reaches its service.

    gate = Gate(rules, "/etcdserverpb.KV/Put")
    CallAdmission(gate, handler, counts).deliver(calls)     # for a unary method
    StreamAdmission(gate, factory).open(stream)             # for a bidirectional method

The checks are hooks in the server's `Rules`. A unary call passes them in this order:

    audit       records a request, and may refuse one that it cannot record
    limiter     refuses a call if its client sends too many
    diversion   refuses a request while this member is unfit to serve it, so that the client tries another member
    guard       checks the caller's permissions
    turns       lets the call wait while the member has enough work (waiting/)

The limiter and the guard return the calls that may proceed now. The guard's last argument is a callback for the calls
that it postpones, so each call takes the next step only once.

A stream has another order: diversion, guard, audit, and then the quota of open streams.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, ExitStack, nullcontext
from functools import partial
from typing import final

import structlog

from kvstore.common.histogram import Histogram
from kvstore.common.reserved import HEARTBEAT_SECONDS, HEARTBEATS
from kvstore.common.rpcs import TAKE_TURNS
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
from kvstore.rpc.server.rate_limits import Sender
from kvstore.rpc.server.rules import Rules, Sampler
from kvstore.rpc.server.stream_lifetime import HandlerWithCleanup, RefusedHandler, send_heartbeats

log = structlog.get_logger(__name__)


class Gate:
    """The server's rules, applied to one method."""

    __slots__ = ("_is_declared", "_room", "audit", "method", "rules")

    def __init__(self, rules: Rules, method: str) -> None:
        self.rules = rules
        self.method = method
        self._is_declared = rules.declares(method)
        self._room = rules.waiting_room if method in TAKE_TURNS else None
        self.audit = rules.audit(method)  # None if the method is not audited

    def refusal(self) -> KvError | None:
        """Return why the method is refused, or None. A method without declared permissions is always refused."""
        return self.rules.refusal(self.method) if self._is_declared else PERMISSION_DENIED

    def diversion_error(self, caller: Sender, request: bytes = b"") -> KvError | None:
        """Return the error that sends the caller to another member, or None."""
        diversion = self.rules.diversion
        return None if diversion is None else diversion.refusal(self.method, caller, request)

    def note_failure(self, caller: Caller, request: bytes, error: KvError | None) -> None:
        """Report the error if it is a denial. Lock and Election keep only the text of that error."""
        if error is not None and error.message == PERMISSION_DENIED.message:
            self.rules.on_denied(self.method, caller, request)

    def in_turns(self, handler: CallHandler) -> CallHandler:
        """Return a handler that passes each call to `handler` at its turn."""
        if self._room is None:
            return handler
        return self._room.lane(self.method, partial(handle, handler=handler)).enter

    def turn(self, caller: Sender, time_remaining: float | None, request: bytes) -> AbstractAsyncContextManager[None]:
        """Return a context that begins at the turn of a call to a generated servicer. Entering may raise KvError."""
        if self._room is None:
            return nullcontext()
        return self._room.lane(self.method).turn(caller, time_remaining, request)


@final
class _SampledCall(WatchedCall):
    """Reports its request and its response to a sampler."""

    def __init__(self, call: Call, method: str, sampler: Sampler) -> None:
        super().__init__(call, answered=self._report)
        self._method = method
        self._sampler = sampler
        self._began = Histogram.now()
        self._response_bytes = 0
        sampler(method, call, call.request, None, 0.0)

    def reply(self, response: bytes) -> None:
        self._response_bytes = len(response)
        super().reply(response)

    def reply_in_parts(self, parts: list[bytes]) -> None:
        self._response_bytes = sum(map(len, parts))
        super().reply_in_parts(parts)

    def _report(self, _: KvError | None) -> None:
        self._sampler(self._method, self, self.request, self._response_bytes, Histogram.now() - self._began)


@final
class CallAdmission:
    """Passes the unary calls of one method through the checks, and then to `handler`."""

    def __init__(self, gate: Gate, handler: CallHandler, counts: MethodCounts) -> None:
        self._gate = gate
        self._handler = handler
        self._counts = counts

    def deliver(self, calls: list[Call], is_inner: bool = False) -> None:
        """Step 1: sample and audit the calls, and limit their rate.

        `is_inner` marks calls that the member makes while it serves another call. They skip this step.
        """
        gate = self._gate
        self._counts.started += len(calls)
        for sampler in () if is_inner else gate.rules.samplers:
            calls = [_SampledCall(call, gate.method, sampler) for call in calls]
        if gate.audit is not None and not is_inner:
            calls = gate.audit.calls(calls)  # those that it admits, wrapped to record their outcomes

        limiter = gate.rules.limiter
        if limiter is not None and not is_inner:
            calls = limiter.admit(gate.method, calls)
            if not calls:
                return
        self._measure_and_admit(calls)

    def _measure_and_admit(self, calls: list[Call]) -> None:
        """Step 2: start timing and tracing the calls, run the remaining checks, and call the handler."""
        gate = self._gate
        rules = gate.rules
        # Timing and tracing come first, so that they include the calls that are refused below.
        if self._counts.durations is not None:
            record_duration = _start_measuring(self._counts.durations)
            calls = [WatchedCall(call, record_duration) for call in calls]
        wrap_for_tracing = rules.watched
        if wrap_for_tracing is not None:
            calls = wrap_for_tracing(gate.method, calls)

        error = gate.refusal()
        if error is not None:
            for call in calls:
                call.fail(error)
            return

        if rules.diversion is not None and rules.diversion.is_on:
            calls = self._fail_diverted(calls)
        if rules.guard is not None and rules.guard.is_on:
            calls = rules.guard.admit(gate.method, calls, self._handler)  # postponed calls reach the handler later
        handle(calls, self._handler)

    def _fail_diverted(self, calls: list[Call]) -> list[Call]:
        """Fail the calls that should go to another member, and return the others."""
        remaining = []
        for call in calls:
            error = self._gate.diversion_error(call, call.request)
            if error is None:
                remaining.append(call)
            else:
                call.fail(error)
        return remaining


def _start_measuring(durations: Histogram) -> Callable[[KvError | None], None]:
    """Return a callback that records how much time has passed since now."""
    began = Histogram.now()
    return lambda _: durations.observe(Histogram.now() - began)


def handle(calls: list[Call], handler: CallHandler) -> None:
    """Pass admitted calls to their handler, and fail them all if it raises."""
    try:
        handler(calls)
    except Exception:  # a bug in a handler must not leave its callers waiting
        log.exception("call handler failed")
        for call in calls:
            call.fail(UNEXPECTED)


@final
class StreamAdmission:
    """Opens the streams of one method. Each step refuses a stream or passes it on, and the last calls `factory`."""

    def __init__(self, gate: Gate, factory: StreamHandlerFactory) -> None:
        self._gate = gate
        self._factory = factory

    def open(self, stream: Stream) -> StreamHandler:
        """Step 1: send the caller to another member if necessary, and let the guard identify it."""
        error = self._gate.diversion_error(stream)
        if error is not None:
            stream.close(error)
            return RefusedHandler()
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
                stream_quota = rules.open_stream(method, stream)
                cleanup.enter_context(stream_quota)
            except KvError as error:
                stream.close(error.fresh())
                return RefusedHandler()
            if rules.diversion is not None:
                close_when_unfit = rules.diversion.watching(method, stream, stream.close)
                cleanup.enter_context(close_when_unfit)
            if stream.text(HEARTBEATS):  # the client has requested heartbeats in its metadata
                heartbeats = asyncio.create_task(send_heartbeats(stream, HEARTBEAT_SECONDS))
                cleanup.callback(heartbeats.cancel)
            # `pop_all` keeps the contexts open beyond this block. The handler exits them when the stream closes.
            return HandlerWithCleanup(self._factory(stream), cleanup.pop_all())
