"""The audit event of one request: who sent it, what it asked for, and how it ended.

An event records its caller when the request arrives, because the connection or the user may be gone by the time of the
response. The request stays encoded until `describe` is called, which usually happens later, for many events at once.

If the rules select only the denied requests of a method, its events record nothing unless they end with a denial.
"""

from typing import Any, Protocol

from kvstore import errors
from kvstore.audit_log.describe import Description
from kvstore.audit_log.outcomes import is_denial
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.common.reserved import FORWARDED_FOR
from kvstore.errors import REQUEST_CANCELED, KvError
from kvstore.operations.audit.lookups import login_user, queue_of_task, user_of
from kvstore.operations.audit.policy import HEAD_BYTES, MethodPolicy
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.access import Auth
from kvstore.store.state.mvcc.store import MvccStore


class EventSink(Protocol):
    """Collects a member's events, and writes their lines (events.py)."""

    store: MvccStore
    auth: Auth
    tasks: Tasks
    in_flight: set[Event]

    def log_start(self, event: Event) -> None: ...

    def add_ended(self, event: Event) -> None: ...


class Event:
    """One request. Its fields are flat, so that auditing it allocates a single object."""

    __slots__ = (
        "_caller",
        "_queue_cache",
        "_sink",
        "_was_auth_on",
        "address",
        "arrived_at",
        "error",
        "forwarded_for",
        "has_ended",
        "idempotency_key",
        "is_streaming",
        "policy",
        "request",
        "response_head",
        "user",
    )

    # The caller, set by `_capture_caller` before the event is logged.
    _was_auth_on: bool
    user: str  # "" if the caller is unknown
    address: str
    forwarded_for: str
    idempotency_key: str
    # The outcome, set by `end`.
    error: KvError | None
    response_head: bytes  # the first bytes of the response

    def __init__(self, sink: EventSink, policy: MethodPolicy, caller: Any, request: bytes, arrived_at: str) -> None:
        self._sink = sink
        self._caller = caller
        self._queue_cache: dict[tuple[str, bool], str] | None = None  # the results of `_find_queue`
        self.policy = policy
        self.request = request
        self.arrived_at = arrived_at
        self.is_streaming = False
        self.has_ended = False
        if not policy.logs_only_denials:
            self._capture_caller()
            sink.in_flight.add(self)

    def started(self) -> None:
        """Log the start of a streamed response, which may go on for days."""
        if not self.policy.logs_only_denials:
            self._sink.log_start(self)
        self.is_streaming = True

    def end(self, error: KvError | None, response: bytes = b"", *, is_logged: bool = True) -> None:
        """Record the outcome of the request, and schedule its line. Only the first call has an effect."""
        if self.has_ended:
            return
        self.has_ended = True

        if self.policy.logs_only_denials:
            if error is None or not is_denial(error):
                return
            self._capture_caller()
        else:
            self._sink.in_flight.discard(self)
            if self._was_auth_on and not self.user:
                self._find_user_again(error)

        if is_logged:
            self.error = None if error is None else error.fresh()  # a traceback would keep the handler's data alive
            self.response_head = response if self.policy.needs_whole_response else response[:HEAD_BYTES]
            self._sink.add_ended(self)

    # The caller

    def _capture_caller(self) -> None:
        self._was_auth_on = self._sink.store.auth.enabled
        self.user = self._find_user() if self._was_auth_on else ""
        self.address = self._caller.peer
        self.forwarded_for = self._caller.text(FORWARDED_FOR)
        self.idempotency_key = self._caller.text(IDEMPOTENCY_KEY)

    def _find_user(self) -> str:
        auth = self._sink.auth
        if self.policy.kind == "login":
            return login_user(auth, self.request)
        return user_of(auth, self._caller)

    def _find_user_again(self, error: KvError | None) -> None:
        """The token may have been issued by a log entry that this member had not applied when the request came."""
        if error not in (REQUEST_CANCELED, errors.STOPPED):
            self.user = self._find_user()

    # The request

    def describe(self) -> Description:
        """Decode the request, and return what may be logged about it."""
        policy = self.policy
        subscriptions = self._sink.tasks.ledger.subscriptions
        find_queue = self._find_queue if policy.looks_up_queues else None
        return Description(policy.request_type, self.request, policy.kind, subscriptions, find_queue)

    def _find_queue(self, task_id: str, is_exact: bool) -> str:
        """Return the queue of a task, or "". The queue is cached, because the request may delete its task."""
        if self._queue_cache is None:
            self._queue_cache = {}
        key = (task_id, is_exact)
        if not self._queue_cache.get(key):
            self._queue_cache[key] = queue_of_task(self._sink.store, self.user, task_id, is_exact)
        return self._queue_cache[key]
