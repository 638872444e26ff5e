"""Wrappers of calls and streams, which pass everything on and end the audit events when the responses are sent."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, final

from kvstore import errors
from kvstore.errors import REQUEST_CANCELED, Code, KvError
from kvstore.pb.rpc_pb2 import WatchResponse
from kvstore.rpc.server.base import Stream, StreamHandler
from kvstore.server.audit.describe import Description
from kvstore.server.audit.event import Event, Events
from kvstore.server.audit.outcomes import is_denial
from kvstore.server.audit.policy import HEAD_BYTES, MethodPolicy

# The maximum number of distinct requests that a stream remembers, and of requests that wait for a response.
SEEN_MAX: Final = 10_000
_HEAD_PARTS: Final = 4  # an event needs only the head of a response, which is within this many parts
_HEARTBEAT: Final = [b""]  # one empty message


class _Proxy:
    """Implements `Rpc` by passing everything on to `_caller`."""

    __slots__ = ()
    _caller: Any  # the wrapped call or stream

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
class AuditedCall(Event, _Proxy):
    """Implements `Call`. It gets the outcome of a write even if the client has gone."""

    __slots__ = ()

    @property
    def time_remaining(self) -> float | None:
        return self._caller.time_remaining  # type: ignore[no-any-return]

    @property
    def cancelled(self) -> bool:
        return self._caller.cancelled  # type: ignore[no-any-return]

    def reply(self, response: bytes) -> None:
        self.end(error=None, response=response)
        self._caller.reply(response)

    def reply_in_parts(self, parts: list[bytes]) -> None:
        self.end(error=None, response=b"".join([part[:HEAD_BYTES] for part in parts[:_HEAD_PARTS]]))
        self._caller.reply_in_parts(parts)

    def fail(self, error: KvError) -> None:
        self.end(error)
        self._caller.fail(error)


@final
class AuditedStream(_Proxy):
    """Stands between a stream and its handler, and implements both `Stream` and `StreamHandler`.

    Each new watch is an event. On other streams, such as those of keep-alives, only the first request for each lease
    or set of queues is an event.
    """

    handler: StreamHandler  # set by `MethodAuditor.open`, since the handler is created with this object
    # The user who opened the stream. Events fall back on this name once the user's token is no longer valid.
    opened_by = ""

    def __init__(self, events: Events, policy: MethodPolicy, stream: Stream) -> None:
        self._events = events
        self._policy = policy
        self._caller = stream
        self._is_watch = policy.action == "etcdserverpb.Watch/Watch"
        self._seen_subjects: set[int] = set()
        self._unanswered_events: list[Event] = []
        self._last_audited_request = b""
        self.opened_by = events.user_of(stream)

    @property
    def queued_bytes(self) -> int:
        return self._caller.queued_bytes  # type: ignore[no-any-return]

    def received(self, messages: list[bytes]) -> None:
        try:
            for message in messages:
                if self._note_request(message):
                    self._last_audited_request = message
                    self._unanswered_events.append(self._events.begin(self._policy, self, message))
                if self._is_watch:  # the handler responds at once, so each response belongs to the one waiting request
                    self.handler.received([message])
        except KvError as error:
            self._caller.close(error)
            return
        if len(self._unanswered_events) > SEEN_MAX:
            self.close(errors.TOO_MANY_REQUESTS)
        elif not self._is_watch:
            self.handler.received(messages)

    def _note_request(self, message: bytes) -> bool:
        """Remember what the request is about, and return whether it gets an event."""
        fields = Description(self._policy.request_type, message, self._policy.kind).fields
        if self._is_watch:
            return "create_request" in fields
        if fields.get("is_beat"):  # a worker's heartbeat
            return False

        if len(self._seen_subjects) >= SEEN_MAX:
            self._seen_subjects.clear()
        subject = hash(repr([fields.get("ID"), fields.get("queues")]))  # a lease, or a worker's queues
        is_new = subject not in self._seen_subjects
        self._seen_subjects.add(subject)
        return is_new

    def send(self, messages: list[bytes]) -> None:
        if self._unanswered_events and messages != _HEARTBEAT:  # a heartbeat is no response
            self._end_unanswered_events(_watch_error(messages[0]) if self._is_watch else None)
        self._caller.send(messages)

    def close(self, error: KvError | None = None) -> None:
        # A denial needs an event. If no request is waiting, the last one is logged again, this time as denied.
        if not self._unanswered_events and self._is_revocation(error):
            with suppress(KvError):
                self._unanswered_events.append(self._events.begin(self._policy, self, self._last_audited_request))
        self._end_unanswered_events(error)
        self._caller.close(error)

    def _is_revocation(self, error: KvError | None) -> bool:
        """Whether the stream is closed because its user has lost access."""
        if error is None or not is_denial(error):
            return False
        # A token that runs out on an open stream is routine: the client opens another stream with a new token.
        has_token_expired = error in (errors.TOKEN_EXPIRED, errors.INVALID_AUTH_TOKEN)
        if has_token_expired and self._last_audited_request:
            return self.opened_by not in self._events.auth.table.users  # unless the user has been deleted
        return True

    def _end_unanswered_events(self, error: KvError | None) -> None:
        unanswered = self._unanswered_events
        self._unanswered_events = []
        for event in unanswered:
            event.end(error)

    def hurry(self) -> None:
        self._caller.hurry()

    def drained(self) -> None:
        self.handler.drained()

    def half_closed(self) -> None:
        self.handler.half_closed()

    def closed(self) -> None:
        self._end_unanswered_events(REQUEST_CANCELED)
        self.handler.closed()


def _watch_error(response: bytes) -> KvError | None:
    """Return the error with which a response cancels a watch. Its text has the form that Go gives a gRPC status."""
    reason = WatchResponse.FromString(response).cancel_reason
    if not reason:
        return None
    # For example: "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    code_name, _, text = reason.removeprefix("rpc error: code = ").rpartition(" desc = ")
    for code in Code:
        if code.go_name == code_name:
            return KvError(code, text)
    return KvError(Code.INVALID_ARGUMENT, text)
