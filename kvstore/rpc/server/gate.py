"""The gate in front of each method: which calls reach its handler."""

from collections.abc import Callable
from typing import Protocol

import structlog

from kvstore.common.histogram import Histogram
from kvstore.errors import NO_LEADER, PERMISSION_DENIED, KvError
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

log = structlog.get_logger(__name__)


class Guard(Protocol):
    """Checks the rights of callers while authentication is on."""

    @property
    def is_on(self) -> bool: ...

    def admit(self, method: str, calls: list[Call], handler: CallHandler) -> list[Call]:
        """Returns the calls that may go on now. It fails the others, or hands them to the handler later."""

    async def check(self, method: str, caller: Caller, request: bytes) -> None:
        """The same for a call of generated code. Raises KvError."""

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler: ...


class Rules:
    """What decides whether a server lets a call through. Services set it; each method's Gate asks it."""

    # Why the method with this full path is not served now; None when it is.
    refusal: Callable[[str], KvError | None] = staticmethod(lambda method: None)

    # Whether to refuse callers that insist on a leader. Hot streams check that themselves.
    is_leaderless: Callable[[], bool] = staticmethod(lambda: False)

    # Whether it is known which rights a method needs. Set before any method is added.
    declares: Callable[[str], bool] = staticmethod(lambda method: True)

    # None: every caller has every right. Set before the server starts.
    guard: Guard | None = None

    # Puts something around calls that are to be traced. Set before the server starts.
    watched: Callable[[str, list[Call]], list[Call]] | None = None


class Gate:
    """The way in to one method."""

    __slots__ = ("_is_declared", "method", "rules")

    def __init__(self, rules: Rules, method: str) -> None:
        self.rules = rules
        self.method = method
        self._is_declared = rules.declares(method)

    def refusal(self) -> KvError | None:
        """A method whose needed rights are not known is closed to everybody."""
        return self.rules.refusal(self.method) if self._is_declared else PERMISSION_DENIED

    def opening(self, factory: StreamHandlerFactory) -> StreamHandlerFactory:
        """The factory behind the guard."""

        def open_(stream: Stream) -> StreamHandler:
            guard = self.rules.guard
            return guard.open(stream, factory) if guard is not None and guard.is_on else factory(stream)

        return open_


def deliver(calls: list[Call], handler: CallHandler, gate: Gate, counts: MethodCounts) -> None:
    """Pass one turn's calls of a method through its gate to its handler."""
    counts.started += len(calls)
    if counts.seconds is not None:
        answered = _measuring(counts.seconds)
        calls = [WatchedCall(call, answered) for call in calls]
    if gate.rules.watched is not None:
        calls = gate.rules.watched(gate.method, calls)
    refused = gate.refusal()
    if refused is not None:
        for call in calls:
            call.fail(refused)
        return
    if gate.rules.is_leaderless():
        calls = [call for call in calls if not _is_refused_for_it(call)]
    guard = gate.rules.guard
    if guard is not None and guard.is_on:
        calls = guard.admit(gate.method, calls, handler)
    handle(calls, handler)


def _measuring(seconds: Histogram) -> Callable[[KvError | None], None]:
    began = seconds.now()
    return lambda _: seconds.observe(seconds.now() - began)


def wants_leader(caller: Caller) -> bool:
    """Whether the client would rather go to another member than wait at one that has no leader."""
    return caller.text("hasleader") == "true"


def _is_refused_for_it(call: Call) -> bool:
    wants = wants_leader(call)
    if wants:
        call.fail(NO_LEADER)
    return wants


def handle(calls: list[Call], handler: CallHandler) -> None:
    try:
        handler(calls)
    except Exception:  # a bug in a handler must not leave its callers waiting
        log.exception("call handler failed")
        for call in calls:
            call.fail(UNEXPECTED)
