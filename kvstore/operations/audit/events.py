"""Collects the audit events of one member, selects them by the rules, and writes them in batches.

    begin       the request arrives, and gets an Event, which keeps itself in `in_flight` until it ends
    add_ended   the response is known, and the event waits for the next flush
    flush       each selected event becomes a line of the audit log, which is the file of --audit-log

Administrative events are always selected, and also go to the member's own log (`member_log`).
"""

import asyncio
from typing import Any, Final, final

import structlog

from kvstore import errors
from kvstore.audit_log.describe import Description
from kvstore.audit_log.record import STREAM as CURRENT_AUDIT_LOG
from kvstore.audit_log.record import log as member_log
from kvstore.audit_log.record import record as write_to_both_logs
from kvstore.audit_log.stream import timestamp
from kvstore.common.accesses import any_key, no_key
from kvstore.errors import Code, KvError
from kvstore.operations.audit.event import Event
from kvstore.operations.audit.lines import event_fields, outcome_fields, plain_put_line
from kvstore.operations.audit.policy import MethodPolicy
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.rpc.server.rate_limits import Sender
from kvstore.store.access import Auth
from kvstore.store.state.mvcc.store import MvccStore

log = structlog.get_logger(__name__)

FLUSH_SECONDS: Final = 0.1
FLUSH_EVENTS: Final = 256  # describing this many events at once delays other requests by about a millisecond

CANNOT_AUDIT: Final = KvError(
    Code.UNAVAILABLE, errors.NOT_APPLIED + "this member cannot write its audit log (--audit-log-on-failure=refuse)"
)


@final
class Events:
    """The events of one member that have not been written yet."""

    def __init__(self, store: MvccStore, auth: Auth, tasks: Tasks) -> None:
        self.store = store
        self.auth = auth
        self.tasks = tasks
        self.audit_log = CURRENT_AUDIT_LOG.get()  # None without --audit-log
        self.in_flight: set[Event] = set()
        self._ended: list[Event] = []

    # The life cycle of an event

    def begin(self, policy: MethodPolicy, caller: Sender, request: bytes) -> Event:
        """Return the event of a request that arrives now. Raises CANNOT_AUDIT."""
        event = Event(self, policy, caller, request, timestamp())
        if self.is_unloggable(event):
            self.end_as_refused(event)
            raise CANNOT_AUDIT.fresh()
        return event

    def is_unloggable(self, event: Event) -> bool:
        """Whether the event's request must be refused, because the audit log cannot be written."""
        if self.audit_log is None or not self.audit_log.is_refusing:
            return False
        if event.policy.kind not in ("read", "write"):
            # Logins and administrative requests are still served, because the member's own log records them.
            return False
        if event.policy.logs_only_denials:
            return False
        return self._matches_rules(event, event.describe())

    def end_as_refused(self, event: Event) -> None:
        """Count an unloggable event, and end it without a line."""
        assert self.audit_log is not None  # only a failing audit log makes an event unloggable
        self.audit_log.refused += 1
        event.end(CANNOT_AUDIT, is_logged=False)

    def log_start(self, event: Event) -> None:
        """Log at once that a streamed response has started."""
        line = self._log_or_format(event, event.describe(), {"outcome": "started"})
        if line is not None and self.audit_log is not None:
            self.audit_log.add([line])

    def add_ended(self, event: Event) -> None:
        """Add an event to the next batch, and make sure that the batch gets flushed."""
        is_first = not self._ended
        self._ended.append(event)
        logs_at_once = event.policy.logs_at_once or self.audit_log is None
        if logs_at_once or len(self._ended) >= FLUSH_EVENTS:
            self.flush()
        elif is_first:
            asyncio.get_running_loop().call_later(FLUSH_SECONDS, self.flush)

    def flush(self) -> None:
        """Pass the lines of the ended events to the audit log."""
        ended = self._ended
        self._ended = []

        lines: list[str] = []
        failures = 0
        for event in ended:
            try:
                line = self._log_or_format_ended(event)
            except Exception:  # a bug here must not keep the responses of other requests from being sent
                log.exception("could not describe a request for the audit log")
                failures += 1
                continue
            if line is not None:
                lines.append(line)

        if self.audit_log is not None:
            self.audit_log.dropped += failures
            self.audit_log.add(lines)

    # Selecting and formatting

    def _log_or_format_ended(self, event: Event) -> str | None:
        """Like `_log_or_format`, but successful puts are spared the cost of a description."""
        has_succeeded = event.error is None
        if has_succeeded and event.policy.logs_every_put:
            assert self.audit_log is not None  # `logs_every_put` comes from the rules of an audit log
            line = plain_put_line(event, self.audit_log.member)
            if line is not None:
                return line
        if has_succeeded and event.policy.action.endswith("/PutMany"):
            return None  # each of its puts is an event of its own

        description = event.describe()
        return self._log_or_format(event, description, outcome_fields(event, description))

    def _log_or_format(self, event: Event, description: Description, outcome: dict[str, Any]) -> str | None:
        """Log an administrative event at once. Format any other selected event as a line for the caller to add.

        Returns None if the caller has nothing to add.
        """
        action = event.policy.action
        if description.kind == "admin":
            write_to_both_logs(action, **event_fields(event, description, outcome))
            return None

        is_denied = outcome["outcome"] == "denied"
        if not self._matches_rules(event, description, is_denied=is_denied):
            return None

        assert self.audit_log is not None  # without an audit log, no rule matches
        fields = {"kind": description.kind, "action": action, **event_fields(event, description, outcome)}
        # Logins are served even while the audit log fails, so that root can get in.
        if description.kind == "login" and self.audit_log.is_refusing:
            member_log.info("audit", **fields)
        # The line at the end of a streamed response has the time of that end.
        time = timestamp() if event.is_streaming else event.arrived_at
        return self.audit_log.line(time, fields)

    def _matches_rules(self, event: Event, description: Description, *, is_denied: bool = False) -> bool:
        """Whether the audit rules select any of the key ranges that the request reads or writes."""
        if self.audit_log is None:
            return False

        accesses = description.accesses or [no_key(description.kind)]
        if description.is_truncated:  # the part that was not described may name any key
            accesses = [any_key(description.kind), any_key("read")]
        settings = self.audit_log.settings
        for kind, low, high in accesses:
            if settings.wants(kind, event.user, low, high):
                return True
            if is_denied and settings.wants("denied", event.user, low, high):
                return True
        return False
