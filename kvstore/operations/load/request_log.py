"""Logs slow and denied requests with their callers and keys, at a bounded rate. It never logs a value."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final, final

import structlog

from kvstore.audit_log.record import address_of
from kvstore.auth.table import Identity
from kvstore.common.accesses import Access, named_accesses
from kvstore.operations.audit.lookups import accesses_in, user_of
from kvstore.rpc.server.base import Call, Caller
from kvstore.store.access import Auth
from kvstore.store.state.command import decode_batch_unchecked
from raft.types import Entry, EntryKind

log = structlog.get_logger(__name__)

# These limits apply to each message. That for a user, or else a host, keeps one flood from hiding everybody else.
PERIOD_SECONDS: Final = 10.0
LINES_MAX: Final = 20
USER_LINES_MAX: Final = 5


@final
class RequestLog:
    def __init__(self, auth: Auth, now: Callable[[], float]) -> None:
        self._auth = auth
        self._now = now
        self._period_ends = 0.0
        self._lines: Counter[str | tuple[str, str]] = Counter()  # in this period, by message, and by message and source
        self._skipped: Counter[str] = Counter()  # by message, since its last line

    def slow_call(self, method: str, call: Call, seconds: float, has_waited: bool) -> None:
        user, source = self._identify(call)
        fields = {"size": len(call.request), "waited" if has_waited else "took": round(seconds, 3)}
        accesses = accesses_in(method, call.request)
        self._log("slow request", source, lambda: _fields(method, user, call, accesses) | fields)

    def denied(self, method: str, caller: Caller, request: bytes) -> None:
        user, source = self._identify(caller)
        refused = (access for access in accesses_in(method, request) if self._is_refused(user, access))
        self._log("permission denied", source, lambda: _fields(method, user, caller, refused))

    def _identify(self, caller: Caller) -> tuple[str, str]:
        """Return the caller's user, and the source for whose limit its lines count."""
        try:
            user = user_of(self._auth, caller)
            return user, user or caller.peer.rpartition(":")[0]
        except Exception:  # the call may have ended, and this may run in the middle of apply, which must not fail
            return "", ""

    def _is_refused(self, user: str, access: Access) -> bool:
        table = self._auth.table
        refuse = table.refuse_write if access.kind == "write" else table.refuse_read
        return refuse(Identity(user, table.revision), access.low, access.high or b"\0") is not None

    def slow_apply(self, entries: list[Entry], seconds: float) -> None:
        fields = {"took": round(seconds, 3), "index": entries[-1].index, "entries": len(entries)}
        self._log("slow apply", "", lambda: fields | _contents(entries))

    def _log(self, message: str, source: str, describe: Callable[[], dict[str, Any]]) -> None:
        if self._now() >= self._period_ends:
            self._period_ends = self._now() + PERIOD_SECONDS
            self._lines.clear()
        if self._lines[message] >= LINES_MAX or self._lines[message, source] >= USER_LINES_MAX:
            self._skipped[message] += 1
            return
        self._lines.update([message, (message, source)])
        try:
            log.warning(message, **describe(), skipped=self._skipped.pop(message, 0))
        except Exception:  # this may run in the middle of apply, which must not fail
            log.exception("could not describe a request")


def _fields(method: str, user: str, caller: Caller, accesses: Iterator[Access]) -> dict[str, Any]:
    return {"method": method[1:], "user": user, "address": address_of(caller.peer), "key": str(next(accesses, ""))}


def _contents(entries: list[Entry]) -> dict[str, Any]:
    """Count the requests by kind. Nothing tells which of several took the time, so only a lone one is named."""
    batches = (decode_batch_unchecked(entry.data) for entry in entries if entry.kind is EntryKind.COMMAND)
    requests = [request for batch in batches for request in batch.requests]
    fields: dict[str, Any] = {"ops": dict(Counter(str(request.WhichOneof("op")) for request in requests))}
    if len(requests) != 1:
        return fields
    [request] = requests
    key = str(next(named_accesses(request, "write"), ""))
    return fields | {"user": request.user, "key": key, "size": request.ByteSize()}
