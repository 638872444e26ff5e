"""Audits bidirectional RPC streams, by standing between a stream and its handler.

    transport --received--> AuditedStream --received--> handler     a request may begin an event
    transport <---send----- AuditedStream <---send----- handler     the next response ends that event

Which requests get an event depends on the stream: see AuditedWatchStream and AuditedSessionStream.
"""

from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Any, Final, final

from kvstore import errors
from kvstore.audit_log.describe import Description
from kvstore.audit_log.outcomes import is_denial
from kvstore.errors import REQUEST_CANCELED, Code, KvError
from kvstore.operations.audit.event import Event
from kvstore.operations.audit.events import Events
from kvstore.operations.audit.lookups import user_of
from kvstore.operations.audit.policy import MethodPolicy
from kvstore.operations.audit.proxies import RpcProxy
from kvstore.pb.rpc_pb2 import WatchResponse
from kvstore.rpc.server.base import Stream, StreamHandler

UNANSWERED_MAX: Final = 10_000  # a stream is closed if more of its events than this wait for a response
SUBJECTS_MAX: Final = 10_000  # how many leases, or sets of queues, a stream remembers
_HEARTBEAT: Final = [b""]  # one empty message


class AuditedStream(RpcProxy, ABC):
    """A `StreamHandler` to the transport, and a `Stream` to the real handler."""

    handler: StreamHandler  # set by `MethodAuditor.open`, since the handler is created with this object
    # The user who opened the stream. Events fall back on this name once the user's token is no longer valid.
    opened_by = ""

    def __init__(self, events: Events, policy: MethodPolicy, stream: Stream) -> None:
        self._events = events
        self._policy = policy
        self._caller = stream
        self._unanswered_events: list[Event] = []
        self._last_audited_request = b""
        self.opened_by = user_of(events.auth, stream)

    # StreamHandler: called by the transport

    @abstractmethod
    def received(self, messages: list[bytes]) -> None:
        """Begin the events of these requests, and pass the requests to the handler."""

    def drained(self) -> None:
        self.handler.drained()

    def half_closed(self) -> None:
        self.handler.half_closed()

    def closed(self) -> None:
        self._end_unanswered_events(REQUEST_CANCELED)
        self.handler.closed()

    # Stream: called by the handler

    @property
    def queued_bytes(self) -> int:
        return self._caller.queued_bytes  # type: ignore[no-any-return]

    def hurry(self) -> None:
        self._caller.hurry()

    def send(self, messages: list[bytes]) -> None:
        if self._unanswered_events and messages != _HEARTBEAT:  # a heartbeat is no response
            self._end_unanswered_events(self._error_in(messages[0]))
        self._caller.send(messages)

    def close(self, error: KvError | None = None) -> None:
        # A denial needs an event. If no request is waiting, the last one is logged again, this time as denied.
        if not self._unanswered_events and self._is_revocation(error):
            with suppress(KvError):
                self._begin_event(self._last_audited_request)
        self._end_unanswered_events(error)
        self._caller.close(error)

    # Events

    def _begin_event(self, request: bytes) -> None:
        """Raises KvError if the request must be refused because it cannot be logged."""
        self._last_audited_request = request
        self._unanswered_events.append(self._events.begin(self._policy, self, request))

    def _end_unanswered_events(self, error: KvError | None) -> None:
        unanswered = self._unanswered_events
        self._unanswered_events = []
        for event in unanswered:
            event.end(error)

    def _error_in(self, response: bytes) -> KvError | None:
        """Return the error that a response reports. Most streams report errors only by closing."""
        return None

    def _is_revocation(self, error: KvError | None) -> bool:
        """Whether the stream is closed because its user has lost access."""
        if error is None or not is_denial(error):
            return False
        # A token that runs out on an open stream is routine: the client opens another stream with a new token.
        has_token_expired = error in (errors.TOKEN_EXPIRED, errors.INVALID_AUTH_TOKEN)
        was_in_use = bool(self._last_audited_request)
        if has_token_expired and was_in_use:
            return self.opened_by not in self._events.auth.table.users  # the user has been deleted
        return True


@final
class AuditedWatchStream(AuditedStream):
    """A stream of watches. Each new watch is an event."""

    def received(self, messages: list[bytes]) -> None:
        try:
            for message in messages:
                fields = Description(self._policy.request_type, message, self._policy.kind).fields
                if "create_request" in fields:
                    self._begin_event(message)
                # The handler responds at once, so passing requests singly pairs each with its response.
                self.handler.received([message])
        except KvError as error:
            self._caller.close(error)
            return
        if len(self._unanswered_events) > UNANSWERED_MAX:
            self.close(errors.TOO_MANY_REQUESTS)

    def _error_in(self, response: bytes) -> KvError | None:
        """Return the error with which a response cancels a watch. Its text is a gRPC status as Go prints it."""
        reason = WatchResponse.FromString(response).cancel_reason
        if not reason:
            return None
        # For example: "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
        code_name, _, text = reason.removeprefix("rpc error: code = ").rpartition(" desc = ")
        for code in Code:
            if code.go_name == code_name:
                return KvError(code, text)
        return KvError(Code.INVALID_ARGUMENT, text)


@final
class AuditedSessionStream(AuditedStream):
    """A stream whose requests repeat, such as keep-alives. Only the first request about each subject is an event."""

    def __init__(self, events: Events, policy: MethodPolicy, stream: Stream) -> None:
        super().__init__(events, policy, stream)
        self._seen_subjects: set[int] = set()

    def received(self, messages: list[bytes]) -> None:
        try:
            for message in messages:
                self._begin_event_if_new(message)
        except KvError as error:
            self._caller.close(error)
            return
        if len(self._unanswered_events) > UNANSWERED_MAX:
            self.close(errors.TOO_MANY_REQUESTS)
        else:
            self.handler.received(messages)

    def _begin_event_if_new(self, request: bytes) -> None:
        fields = Description(self._policy.request_type, request, self._policy.kind).fields
        if fields.get("is_beat"):  # a worker's heartbeat
            return

        if len(self._seen_subjects) >= SUBJECTS_MAX:
            self._seen_subjects.clear()
        subject = _subject_of(fields)
        if subject not in self._seen_subjects:
            self._seen_subjects.add(subject)
            self._begin_event(request)


def _subject_of(fields: dict[str, Any]) -> int:
    """Identify what a request is about: a lease, or a worker's queues. A hash bounds the memory that this takes."""
    lease = fields.get("ID")
    queues = fields.get("queues")
    return hash(repr([lease, queues]))
