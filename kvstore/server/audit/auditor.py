"""Makes an audit event of each request. Every transport passes a method's Gate (rpc/server/gate.py), which calls this.

An event takes its caller when the request arrives, since the connection or the user may be gone by the response. The
request is parsed only later, for many events at once. While the stream is off, only administrative methods are audited.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from json.encoder import encode_basestring_ascii as quoted
from typing import TYPE_CHECKING, Any, Final, final

import structlog
from google.protobuf.message import DecodeError

from kvstore import errors
from kvstore.common.idempotency import IDEMPOTENCY_KEY, KEY_LENGTH_MAX
from kvstore.common.reserved import BACKUP_QUEUE, FORWARDED_FOR, QUEUE_KEYS, SUBSCRIPTION_KEYS
from kvstore.errors import REQUEST_CANCELED, Code, KvError
from kvstore.pb.rpc_pb2 import AuthenticateRequest, PutRequest, ResponseHeader, WatchResponse
from kvstore.pb.tasks_pb2 import TaskCompleteManyResponse
from kvstore.rpc.server.base import Call, Stream, StreamHandler, StreamHandlerFactory
from kvstore.rpc.server.rate_limits import Sender
from kvstore.server.audit.describe import TEXT_MAX, Description, kind_of, outcome_of, request_type
from kvstore.server.audit.record import STREAM, address_of, record
from kvstore.server.audit.record import log as member_log
from kvstore.server.audit.stream import encode, timestamp
from kvstore.state.tasks.admission.ids import id_to_change
from kvstore.state.tasks.reads import queue_of
from kvstore.state.tasks.rows import TaskRows

if TYPE_CHECKING:
    from kvstore.server.server import KvServer

log = structlog.get_logger(__name__)

FLUSH_SECONDS: Final = 0.1
FLUSH_EVENTS: Final = 256  # describing this many events at once delays other requests by about a millisecond
ABANDONED_SECONDS: Final = 10  # how long the outcome of a call is awaited, at least, after its client has gone
HEAD_BYTES: Final = 64  # enough for a response's header and a transaction's `succeeded`
SEEN_MAX: Final = 10_000  # the distinct requests that a stream remembers
# A request of these methods is administrative if it names the queue of backup jobs.
STARTS_BACKUPS: Final = ("/kvstore.v1.Tasks/Submit", "/kvstore.v1.Tasks/SetSchedule")
_BACKUP_QUEUE: Final = BACKUP_QUEUE.encode()
NAMES_TASK: Final = tuple(f"/kvstore.v1.Tasks/{name}" for name in ("Cancel", "Retry", "Get", "Journal"))
# These end attempts or carry signals. They are frequent, so their tasks are looked up only if a rule names a queue.
MAY_NAME_TASKS: Final = tuple(
    f"/kvstore.v1.{name}" for name in ("Tasks/Complete", "Tasks/CompleteMany", "Tasks/Fail", "Tasks/Submit", "Keys/Txn")
)
CANNOT_AUDIT: Final = KvError(
    Code.UNAVAILABLE, errors.NOT_APPLIED + "this member cannot write its audit log (--audit-log-on-failure=refuse)"
)


@final
class Auditor:
    def __init__(self, server: "KvServer") -> None:
        self.server = server
        self.auth = server.auth
        self.stream = STREAM.get()
        self.rules = () if self.stream is None else self.stream.settings.rules
        self.has_queue_rule = any(
            prefix.startswith(keys) or keys.startswith(prefix)
            for rule in self.rules
            for prefix in rule.prefixes
            for keys in (QUEUE_KEYS, SUBSCRIPTION_KEYS)
        )
        self.open: set[Event] = set()
        self.ended: list[Event] = []

    def method(self, path: str) -> "MethodAuditor | None":
        """Return the auditor of a method, or None if none of its requests is ever logged."""
        is_needed = self.stream is not None or kind_of(path) == "admin" or path in STARTS_BACKUPS
        return MethodAuditor(self, path) if is_needed else None

    def user_of(self, caller: Any) -> str:
        """Return the caller's verified name, even if its token is refused, or ""."""
        try:
            return self.auth.identify(caller).user
        except KvError:
            return self.auth.signed_name(caller) or (caller.user if isinstance(caller, _AuditedStream) else "")

    def flush(self) -> None:
        ended = self.ended
        self.ended = []
        lines = []
        failures = 0
        for event in ended:
            try:
                if line := event.line():
                    lines.append(line)
            except Exception:  # a bug here must not keep the responses of other requests from being sent
                log.exception("could not describe a request for the audit log")
                failures += 1
        if self.stream is not None:
            self.stream.dropped += failures
            self.stream.add(lines)

    async def run(self) -> None:
        """End the events that get no response, since a service need not respond to a client that has gone."""
        abandoned: set[Event] = set()
        try:
            while self.stream is not None:
                for _ in range(ABANDONED_SECONDS):
                    await asyncio.sleep(1)
                    self.flush()  # even an idle stream must report the events that it has dropped
                for event in abandoned:
                    event.end(REQUEST_CANCELED)
                abandoned = {event for event in self.open if isinstance(event, _AuditedCall) and event.cancelled}
        finally:
            for event in list(self.open):
                event.end(errors.STOPPED)
            self.flush()


@final
class MethodAuditor:
    """Implements `Audit` of rpc/server/gate.py."""

    def __init__(self, auditor: Auditor, path: str) -> None:
        self.auditor = auditor
        self.action = path.removeprefix("/")
        self.kind = kind_of(path)
        self.request_type = request_type(path)
        kinds = (self.kind, "read") if self.kind == "write" else (self.kind,)  # a write may also read
        # If this is false, only a denial can be logged.
        self.may_log = any(rule.log and kind in rule.kinds for rule in auditor.rules for kind in kinds)
        self.may_log |= self.kind == "admin" or path in STARTS_BACKUPS
        self.names_task = path in NAMES_TASK or (path in MAY_NAME_TASKS and auditor.has_queue_rule)
        # A worker's event is described at once, while its subscriptions have the keys that it receives.
        self.is_urgent = self.kind == "admin" or path == "/kvstore.v1.Tasks/Work"
        self.head_bytes = None if path.endswith("/CompleteMany") else HEAD_BYTES  # how much of a response is kept
        first = next((rule for rule in auditor.rules if "write" in rule.kinds), None)
        logs_all = first is not None and first.log and not first.users and not first.prefixes
        self.logs_every_put = logs_all and path == "/etcdserverpb.KV/Put"

    def refuses(self, event: "Event") -> bool:
        """Whether to refuse a request because it cannot be logged. The member's log has logins and admin requests."""
        stream = self.auditor.stream
        if stream is None or not (stream.settings.refuses and stream.is_failing):
            return False
        if self.kind not in ("read", "write") or not self.may_log or not event.is_wanted(event.describe()):
            return False
        stream.refused += 1
        event.end(CANNOT_AUDIT, is_logged=False)
        return True

    def calls(self, calls: list[Call]) -> list[Call]:
        stream = self.auditor.stream
        if stream is None and self.kind != "admin" and not any(_BACKUP_QUEUE in call.request for call in calls):
            return calls
        ts = timestamp()
        audited: list[Any] = [_AuditedCall(self, call, call.request, ts) for call in calls]
        if self.names_task and self.may_log:  # find the queues now, because the request may delete its tasks
            for call in audited:
                call.describe()
        if stream is not None and stream.settings.refuses and stream.is_failing:
            for call in filter(self.refuses, audited):
                call.fail(CANNOT_AUDIT)
            return [call for call in audited if not call.has_ended]
        return audited

    def begin(self, caller: Sender, request: bytes) -> "Event":
        event = Event(self, caller, request, timestamp())
        if self.refuses(event):
            raise CANNOT_AUDIT.fresh()
        return event

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler:
        audited = _AuditedStream(self, stream)
        audited.handler = factory(audited)
        return audited


class Event:
    """One request, from its arrival until its line is made."""

    __slots__ = (
        "_caller",
        "_error",
        "_had_auth",
        "_head",
        "_key",
        "_method",
        "_queues",
        "_ts",
        "_who",
        "has_ended",
        "request",
    )

    def __init__(self, method: MethodAuditor, caller: Any, request: bytes, ts: str) -> None:
        self._method = method
        self._caller = caller
        self._ts = ts
        self.request = request
        self.has_ended = False
        if method.may_log:
            self._identify()
            method.auditor.open.add(self)

    def _identify(self) -> None:
        caller = self._caller
        self._had_auth = self._method.auditor.auth.is_on
        self._who = (self._user() if self._had_auth else "", caller.peer, caller.text(FORWARDED_FOR))
        self._key = caller.text(IDEMPOTENCY_KEY)

    def _user(self) -> str:
        auditor = self._method.auditor
        if self._method.kind != "login":
            return auditor.user_of(self._caller)
        try:
            name = AuthenticateRequest.FromString(self.request).name
        except DecodeError:
            return ""
        return name if name in auditor.auth.table.users else ""  # any other name may be a password in the wrong field

    def _find_queue(self, id_: str, is_exact: bool) -> str:
        """Return the queue of a task that the request names, or "". The first queue that is found is kept."""
        if not hasattr(self, "_queues"):
            self._queues: dict[tuple[str, bool], str] = {}
        if not self._queues.get((id_, is_exact)):
            store = self._method.auditor.server.store
            rows = TaskRows(store)
            stored = id_
            if not is_exact:
                with suppress(KvError):
                    stored = id_to_change(rows, store.auth, self._who[0], id_, False)
            self._queues[id_, is_exact] = queue_of(rows, stored) or ""
        return self._queues[id_, is_exact]

    def describe(self) -> Description:
        method = self._method
        sources = method.auditor.server.tasks.ledger.sources
        find = self._find_queue if method.names_task else None
        return Description(method.request_type, self.request, method.kind, sources, find)

    def end(self, error: KvError | None, response: bytes = b"", *, is_logged: bool = True) -> None:
        """Only the first call has an effect."""
        if self.has_ended:
            return
        self.has_ended = True
        method = self._method
        auditor = method.auditor
        if method.may_log:
            auditor.open.discard(self)
            # The token may have been issued by a log entry that this member had not applied when the request came.
            if self._had_auth and not self._who[0] and error not in (REQUEST_CANCELED, errors.STOPPED):
                self._who = (self._user(), *self._who[1:])
        elif error is None or outcome_of(error, method.kind)["outcome"] != "denied":
            return
        else:
            self._identify()
        if is_logged:
            self._error = error and error.fresh()  # a traceback would keep the handler's data alive
            self._head = response[: method.head_bytes]
            auditor.ended.append(self)
            if method.is_urgent or auditor.stream is None or len(auditor.ended) >= FLUSH_EVENTS:
                auditor.flush()
            elif len(auditor.ended) == 1:
                asyncio.get_running_loop().call_later(FLUSH_SECONDS, auditor.flush)

    def started(self) -> None:
        """Log the start of a streamed response, which may go on for days."""
        stream = self._method.auditor.stream
        if self._method.may_log and (line := self._line({"outcome": "started"})) and stream is not None:
            stream.add([line])
        self._ts = ""

    def is_wanted(self, request: Description, *, is_denied: bool = False) -> bool:
        stream = self._method.auditor.stream
        if stream is None:
            return False
        wants = stream.settings.wants
        user = self._who[0]
        ranges = request.ranges or [(request.kind, b"", b"")]
        if request.is_truncated:  # the part that was not described may name any key
            ranges = [(request.kind, b"", None), ("read", b"", None)]
        return any(
            wants(kind, user, low, high) or (is_denied and wants("denied", user, low, high))
            for kind, low, high in ranges
        )

    def line(self) -> str:
        """Return the event's line for the stream, or "" if it has none."""
        method = self._method
        head = self._head
        if self._error is not None:
            return self._line(outcome_of(self._error, method.kind))
        revision = 0
        end = 2 + head[1] if head[:1] == b"\n" else 0
        try:
            revision = ResponseHeader.FromString(head[2:end]).revision
        except DecodeError:
            end = 0
        if method.logs_every_put and (line := self._line_of_put(revision)):
            return line
        if method.action.endswith("/PutMany"):  # each of its puts is an event of its own
            return ""
        result: dict[str, Any] = {"outcome": "ok", **({"revision": revision} if revision else {})}
        if method.action.endswith("/Txn"):
            result["succeeded"] = head[end : end + 2] == b"\x10\x01"
        elif method.head_bytes is None:
            result |= _outcome_of_attempts(head)
        return self._line(result)

    def _line_of_put(self, revision: int) -> str:
        """Return what `_line` would for a plain put, but faster. Return "" for any other put."""
        put = PutRequest.FromString(self.request)
        key = put.key
        stream = self._method.auditor.stream
        if put.lease or put.prev_kv or put.ignore_value or put.ignore_lease or len(key) > TEXT_MAX or not key.isascii():
            return ""
        assert stream is not None
        retry = f',"idempotency_key":{quoted(self._key[:KEY_LENGTH_MAX])}' if self._key else ""
        return (
            f'{{"ts":"{self._ts}",{_common_part(stream.member, self._method.action, self._who)}{retry},'
            f'"request":{{"key":{quoted(key.decode())}}},"outcome":"ok","revision":{revision}}}'
        )

    def _line(self, result: dict[str, Any]) -> str:
        method = self._method
        request = self.describe()
        if request.kind == "read" and result["outcome"] == "unknown":
            result = outcome_of(self._error, "read")
        if request.kind != "admin" and not self.is_wanted(request, is_denied=result["outcome"] == "denied"):
            return ""
        fields = {
            **_caller_fields(self._who),
            **({"idempotency_key": self._key[:KEY_LENGTH_MAX]} if self._key else {}),
            "request": request.fields,
            **({"truncated": True} if request.is_truncated else {}),
            **result,
        }
        if request.kind == "admin":
            record(method.action, **fields)
            return ""
        stream = method.auditor.stream
        assert stream is not None
        event = {"kind": request.kind, "action": method.action, **fields}
        if request.kind == "login" and stream.settings.refuses and stream.is_failing:  # served so that root can get in
            member_log.info("audit", **event)
        return stream.line(self._ts or timestamp(), event)


def _outcome_of_attempts(response: bytes) -> dict[str, Any]:
    """Return the outcome of CompleteMany, whose response is a success even if an attempt was denied."""
    attempts = TaskCompleteManyResponse.FromString(response).attempts
    results = [outcome_of(KvError(Code(one.code), one.error) if one.code else None, "write") for one in attempts]
    worst = [one for outcome in ("denied", "unknown", "failed") for one in results if one["outcome"] == outcome]
    return {**worst[0], "outcomes": [one["outcome"] for one in results]} if worst else {}


def _caller_fields(who: tuple[str, str, str]) -> dict[str, str]:
    user, peer, forwarded = who
    proxied = {"forwarded_for": forwarded[-TEXT_MAX:]} if forwarded else {}  # a proxy appends what it has seen
    return {"user": user[:TEXT_MAX], "address": address_of(peer), **proxied}


@lru_cache(maxsize=1024)
def _common_part(member: str, action: str, who: tuple[str, str, str]) -> str:
    return encode({"member": member, "kind": "write", "action": action, **_caller_fields(who)})[1:-1]


class _Proxy:
    """Implements `Rpc` by passing everything on to `_caller`."""

    __slots__ = ()
    _caller: Any

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        return self._caller.metadata  # type: ignore[no-any-return]

    @property
    def peer(self) -> str:
        return self._caller.peer  # type: ignore[no-any-return]

    @property
    def common_name(self) -> str:
        return self._caller.common_name  # type: ignore[no-any-return]

    def text(self, name: str) -> str:
        return self._caller.text(name)  # type: ignore[no-any-return]

    def slow_down(self) -> None:
        self._caller.slow_down()


@final
class _AuditedCall(Event, _Proxy):
    """Implements `Call`. It gets the outcome of a write even if the client has gone."""

    __slots__ = ()

    @property
    def time_remaining(self) -> float | None:
        return self._caller.time_remaining  # type: ignore[no-any-return]

    @property
    def cancelled(self) -> bool:
        return self._caller.cancelled  # type: ignore[no-any-return]

    def reply(self, response: bytes) -> None:
        self.end(None, response)
        self._caller.reply(response)

    def reply_in_parts(self, parts: list[bytes]) -> None:
        self.end(None, b"".join([part[:HEAD_BYTES] for part in parts[:4]]))
        self._caller.reply_in_parts(parts)

    def fail(self, error: KvError) -> None:
        self.end(error)
        self._caller.fail(error)


@final
class _AuditedStream(_Proxy):
    """Stands between a stream and its handler, and implements both `Stream` and `StreamHandler`.

    Each new watch is an event. On other streams, such as those of keep-alives, only the first of equal requests is.
    """

    handler: StreamHandler
    user = ""

    def __init__(self, method: MethodAuditor, stream: Stream) -> None:
        self._method = method
        self._caller = stream
        self._is_watch = method.action == "etcdserverpb.Watch/Watch"
        self._seen: set[int] = set()
        self._waiting: list[Event] = []  # the requests that have had no response
        self._last = b""  # the last request that was an event
        self.user = method.auditor.user_of(stream)  # kept for the time when the token is no longer valid

    @property
    def queued_bytes(self) -> int:
        return self._caller.queued_bytes  # type: ignore[no-any-return]

    def received(self, messages: list[bytes]) -> None:
        try:
            for message in messages:
                if self._is_new(message):
                    self._last = message
                    self._waiting.append(self._method.begin(self, message))
                if self._is_watch:  # the handler responds at once, so each response belongs to the one waiting request
                    self.handler.received([message])
        except KvError as error:
            self._caller.close(error)
            return
        if len(self._waiting) > SEEN_MAX:
            self.close(errors.TOO_MANY_REQUESTS)
        elif not self._is_watch:
            self.handler.received(messages)

    def _is_new(self, message: bytes) -> bool:
        fields = Description(self._method.request_type, message, self._method.kind).fields
        if self._is_watch or fields.get("is_beat"):
            return "create_request" in fields
        if len(self._seen) >= SEEN_MAX:
            self._seen.clear()
        count = len(self._seen)
        self._seen.add(hash(repr([fields.get("ID"), fields.get("queues")])))  # a lease, or a worker's queues
        return len(self._seen) > count

    def send(self, messages: list[bytes]) -> None:
        if self._waiting and messages != [b""]:  # a heartbeat is no response
            reason = WatchResponse.FromString(messages[0]).cancel_reason if self._is_watch else ""
            name, _, text = reason.removeprefix("rpc error: code = ").rpartition(" desc = ")
            code = next((code for code in Code if code.go_name == name), Code.INVALID_ARGUMENT)
            self._end(KvError(code, text) if reason else None)
        self._caller.send(messages)

    def close(self, error: KvError | None = None) -> None:
        # A token that runs out on an open stream is routine: the client opens another stream with a new token.
        has_run_out = error in (errors.TOKEN_EXPIRED, errors.INVALID_AUTH_TOKEN)
        is_routine = has_run_out and bool(self._last) and self.user in self._method.auditor.auth.table.users
        if not (self._waiting or is_routine) and outcome_of(error, "read")["outcome"] == "denied":  # a revocation
            with suppress(KvError):
                self._waiting.append(self._method.begin(self, self._last))
        self._end(error)
        self._caller.close(error)

    def _end(self, error: KvError | None) -> None:
        waiting = self._waiting
        self._waiting = []
        for event in waiting:
            event.end(error)

    def hurry(self) -> None:
        self._caller.hurry()

    def drained(self) -> None:
        self.handler.drained()

    def half_closed(self) -> None:
        self.handler.half_closed()

    def closed(self) -> None:
        self._end(REQUEST_CANCELED)
        self.handler.closed()
