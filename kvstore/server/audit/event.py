"""The audit event of one request, from its arrival until its line is written.

An event records its caller when the request arrives, because the connection or the user may be gone by the time of the
response. The request is parsed only later, for many events at once.

    Event()   the request arrives, and the event is in `Events.in_flight`
    end()     the response is known, and the event moves to `Events.ended`
    finish()  `Events.flush` turns the event into a line of JSON for the *stream*, the file of --audit-log

If no rule can select a method's requests, its events record nothing unless a request is denied.
"""

import asyncio
from contextlib import suppress
from functools import lru_cache
from json.encoder import encode_basestring_ascii as quoted
from typing import TYPE_CHECKING, Any, Final, final

import structlog
from google.protobuf.message import DecodeError

from kvstore import errors
from kvstore.common.idempotency import IDEMPOTENCY_KEY, KEY_LENGTH_MAX
from kvstore.common.reserved import FORWARDED_FOR
from kvstore.errors import REQUEST_CANCELED, Code, KvError
from kvstore.pb.rpc_pb2 import AuthenticateRequest, PutRequest, ResponseHeader
from kvstore.rpc.server.rate_limits import Sender
from kvstore.server.audit.accesses import any_key, no_key
from kvstore.server.audit.describe import TEXT_MAX, Description
from kvstore.server.audit.outcomes import is_denial, outcome_of, outcome_of_attempts
from kvstore.server.audit.policy import HEAD_BYTES, MethodPolicy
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

# Only the first bytes of a response are kept, so they are decoded by hand:
#     _HEADER_TAG, the header's length (1 byte), the ResponseHeader, the other fields
_HEADER_TAG: Final = b"\x0a"
_LENGTH_OFFSET: Final = 1
_HEADER_OFFSET: Final = 2
_SUCCEEDED: Final = b"\x10\x01"  # follows the header in the response of a txn whose compares have held

CANNOT_AUDIT: Final = KvError(
    Code.UNAVAILABLE, errors.NOT_APPLIED + "this member cannot write its audit log (--audit-log-on-failure=refuse)"
)


@final
class Events:
    """The events of one member that have not been written yet."""

    def __init__(self, server: "KvServer") -> None:
        self.server = server
        self.auth = server.auth
        self.stream = STREAM.get()  # None without --audit-log
        self.in_flight: set[Event] = set()
        self.ended: list[Event] = []

    def begin(self, policy: MethodPolicy, caller: Sender, request: bytes) -> "Event":
        """Return the event of a request that arrives now. Raises CANNOT_AUDIT."""
        event = Event(self, policy, caller, request, timestamp())
        if event.refuse_if_unloggable():
            raise CANNOT_AUDIT.fresh()
        return event

    def user_of(self, caller: Any) -> str:
        """Return the caller's verified name, even if its token is refused, or ""."""
        try:
            return self.auth.identify(caller).user
        except KvError:
            opened_by: str = getattr(caller, "opened_by", "")  # only an AuditedStream has this
            return self.auth.signed_name(caller) or opened_by

    def flush(self) -> None:
        """Pass the lines of the ended events to the stream."""
        ended = self.ended
        self.ended = []

        lines = []
        failures = 0
        for event in ended:
            try:
                line = event.finish()
            except Exception:  # a bug here must not keep the responses of other requests from being sent
                log.exception("could not describe a request for the audit log")
                failures += 1
                continue
            if line:
                lines.append(line)

        if self.stream is not None:
            self.stream.dropped += failures
            self.stream.add(lines)


class Event:
    __slots__ = (
        "_caller",
        "_error",
        "_events",
        "_forwarded_for",
        "_idempotency_key",
        "_peer",
        "_policy",
        "_queue_cache",
        "_response_head",
        "_timestamp",
        "_user",
        "_was_auth_on",
        "has_ended",
        "request",
    )

    # Set by `_capture_caller`, which is skipped for speed unless the event may be logged.
    _was_auth_on: bool
    _user: str  # "" if the caller is unknown
    _peer: str
    _forwarded_for: str
    _idempotency_key: str
    # Set by `end`.
    _error: KvError | None
    _response_head: bytes  # the first bytes of the response

    def __init__(self, events: Events, policy: MethodPolicy, caller: Any, request: bytes, arrived_at: str) -> None:
        self._events = events
        self._policy = policy
        self._caller = caller
        self._timestamp: str | None = arrived_at
        self._queue_cache: dict[tuple[str, bool], str] | None = None  # the results of `_find_queue`
        self.request = request
        self.has_ended = False
        if policy.may_log_permitted:
            self._capture_caller()
            events.in_flight.add(self)

    # The caller

    def _capture_caller(self) -> None:
        self._was_auth_on = self._events.auth.is_on
        self._user = self._find_user() if self._was_auth_on else ""
        self._peer = self._caller.peer
        self._forwarded_for = self._caller.text(FORWARDED_FOR)
        self._idempotency_key = self._caller.text(IDEMPOTENCY_KEY)

    def _find_user(self) -> str:
        """Return the caller's name, or for a login the user that it names. Return "" if there is no such user."""
        if self._policy.kind != "login":
            return self._events.user_of(self._caller)
        try:
            name = AuthenticateRequest.FromString(self.request).name
        except DecodeError:
            return ""
        if name not in self._events.auth.table.users:
            return ""  # the name may be a password in the wrong field
        return name

    # The request

    def describe(self) -> Description:
        policy = self._policy
        subscriptions = self._events.server.tasks.ledger.subscriptions
        find_queue = self._find_queue if policy.looks_up_queues else None
        return Description(policy.request_type, self.request, policy.kind, subscriptions, find_queue)

    def _find_queue(self, id_: str, is_exact: bool) -> str:
        """Return the queue of a task that the request names, or "" if there is no such task.

        A queue that was found is cached, because the request may delete its task. Unless `is_exact` is set, the id is
        first resolved among the queues of the user.
        """
        if self._queue_cache is None:
            self._queue_cache = {}
        if not self._queue_cache.get((id_, is_exact)):
            store = self._events.server.store
            rows = TaskRows(store)
            stored_id = id_
            if not is_exact:
                with suppress(KvError):
                    stored_id = id_to_change(rows, store.auth, self._user, id_, must_be_unique=False)
            self._queue_cache[id_, is_exact] = queue_of(rows, stored_id) or ""
        return self._queue_cache[id_, is_exact]

    def _matches_rules(self, request: Description, *, is_denied: bool = False) -> bool:
        """Whether the audit rules select any of the key ranges that the request reads or writes."""
        stream = self._events.stream
        if stream is None:
            return False

        accesses = request.accesses or [no_key(request.kind)]
        if request.is_truncated:  # the part that was not described may name any key
            accesses = [any_key(request.kind), any_key("read")]
        for kind, low, high in accesses:
            if stream.settings.wants(kind, self._user, low, high):
                return True
            if is_denied and stream.settings.wants("denied", self._user, low, high):
                return True
        return False

    # The life cycle

    def refuse_if_unloggable(self) -> bool:
        """End the event and return True if its request must be refused because the stream cannot be written."""
        stream = self._events.stream
        if stream is None or not stream.is_refusing:
            return False
        if self._policy.kind not in ("read", "write"):
            # Logins and administrative requests are still served, because the member's own log records them.
            return False
        if not self._policy.may_log_permitted or not self._matches_rules(self.describe()):
            return False

        stream.refused += 1
        self.end(CANNOT_AUDIT, is_logged=False)
        return True

    def started(self) -> None:
        """Log the start of a streamed response, which may go on for days."""
        if self._policy.may_log_permitted:
            line = self._log_or_format({"outcome": "started"})
            if line and self._events.stream is not None:
                self._events.stream.add([line])
        self._timestamp = None  # the second line gets the time at which the response ends

    def end(self, error: KvError | None, response: bytes = b"", *, is_logged: bool = True) -> None:
        """Record the outcome of the request, and schedule its line. Only the first call has an effect."""
        if self.has_ended:
            return
        self.has_ended = True

        events = self._events
        if self._policy.may_log_permitted:
            events.in_flight.discard(self)
            # The token may have been issued by a log entry that this member had not applied when the request came.
            lacks_user = self._was_auth_on and not self._user
            if lacks_user and error not in (REQUEST_CANCELED, errors.STOPPED):
                self._user = self._find_user()
        elif error is not None and is_denial(error):
            self._capture_caller()
        else:
            # The request was not denied, and the rules select only denied requests of this method.
            return
        if not is_logged:
            return

        self._error = None if error is None else error.fresh()  # a traceback would keep the handler's data alive
        self._response_head = response if self._policy.needs_whole_response else response[:HEAD_BYTES]
        events.ended.append(self)
        logs_at_once = self._policy.logs_at_once or events.stream is None
        if logs_at_once or len(events.ended) >= FLUSH_EVENTS:
            events.flush()
        elif len(events.ended) == 1:  # the first event since the last flush starts the timer
            asyncio.get_running_loop().call_later(FLUSH_SECONDS, events.flush)

    # The line

    def finish(self) -> str | None:
        """Return the ended event's line for the stream, or None. An administrative event is logged at once."""
        policy = self._policy
        if self._error is not None:
            return self._log_or_format(outcome_of(self._error, policy.kind))

        head = self._response_head
        revision = 0  # stays 0 if the response has no header
        header_end = 0
        if head.startswith(_HEADER_TAG):
            header_end = _HEADER_OFFSET + head[_LENGTH_OFFSET]
        try:
            revision = ResponseHeader.FromString(head[_HEADER_OFFSET:header_end]).revision
        except DecodeError:  # the first field of this response is not a header
            header_end = 0

        if policy.logs_every_put:
            line = self._format_plain_put(revision)
            if line is not None:
                return line
        if policy.action.endswith("/PutMany"):  # each of its puts is an event of its own
            return None

        result: dict[str, Any] = {"outcome": "ok"}
        if revision:
            result["revision"] = revision
        if policy.action.endswith("/Txn"):
            result["succeeded"] = head.startswith(_SUCCEEDED, header_end)
        elif policy.action.endswith("/CompleteMany"):
            result |= outcome_of_attempts(head)
        return self._log_or_format(result)

    def _format_plain_put(self, revision: int) -> str | None:
        """A fast path that formats a plain put as `_log_or_format` would. Returns None for any other put."""
        put = PutRequest.FromString(self.request)
        if put.lease or put.prev_kv or put.ignore_value or put.ignore_lease:
            return None
        key = put.key
        if len(key) > TEXT_MAX or not key.isascii():
            return None

        stream = self._events.stream
        assert stream is not None
        origin = _encode_origin(stream.member, self._policy.action, self._user, self._peer, self._forwarded_for)
        if self._idempotency_key:
            origin = f'{origin},"idempotency_key":{quoted(self._idempotency_key[:KEY_LENGTH_MAX])}'
        return (
            f'{{"ts":"{self._timestamp}",{origin},'
            f'"request":{{"key":{quoted(key.decode())}}},"outcome":"ok","revision":{revision}}}'
        )

    def _log_or_format(self, result: dict[str, Any]) -> str | None:
        """Return the event's line with the fields of `result`, or None if no rule selects the event.

        An administrative event gives None too, because it is written here, to the member's log and to the stream.
        """
        request = self.describe()
        # The method may write, but this request (a txn, for example) only reads, so its outcome is not in doubt.
        if request.kind == "read" and result["outcome"] == "unknown":
            result = outcome_of(self._error, "read")
        is_denied = result["outcome"] == "denied"
        if request.kind != "admin" and not self._matches_rules(request, is_denied=is_denied):
            return None

        fields = _caller_fields(self._user, self._peer, self._forwarded_for)
        if self._idempotency_key:
            fields["idempotency_key"] = self._idempotency_key[:KEY_LENGTH_MAX]
        fields["request"] = request.fields
        if request.is_truncated:
            fields["truncated"] = True
        fields |= result
        if request.kind == "admin":
            record(self._policy.action, **fields)
            return None

        stream = self._events.stream
        assert stream is not None
        event = {"kind": request.kind, "action": self._policy.action, **fields}
        # Logins are served even while the stream fails, so that root can get in. The member's log records them then.
        if request.kind == "login" and stream.is_refusing:
            member_log.info("audit", **event)
        # `started` has cleared the timestamp of a streamed response.
        return stream.line(self._timestamp or timestamp(), event)


def _caller_fields(user: str, peer: str, forwarded_for: str) -> dict[str, Any]:
    fields = {"user": user[:TEXT_MAX], "address": address_of(peer)}
    if forwarded_for:
        fields["forwarded_for"] = forwarded_for[-TEXT_MAX:]  # keep the end, which the nearest proxy has written
    return fields


@lru_cache(maxsize=1024)
def _encode_origin(member: str, action: str, user: str, peer: str, forwarded_for: str) -> str:
    """Encode the fields that all puts of one caller share, as JSON without the braces."""
    fields = {"member": member, "kind": "write", "action": action, **_caller_fields(user, peer, forwarded_for)}
    return encode(fields).removeprefix("{").removesuffix("}")
