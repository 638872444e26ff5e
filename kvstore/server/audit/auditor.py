"""Makes an audit event of each request. Every transport passes a method's Gate (rpc/server/gate.py), which calls this.

The *stream* is the file of --audit-log. While it is off, only administrative methods are audited.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Final, final

from kvstore import errors
from kvstore.common.reserved import BACKUP_QUEUE
from kvstore.errors import REQUEST_CANCELED
from kvstore.rpc.server.base import Call, Stream, StreamHandler, StreamHandlerFactory
from kvstore.rpc.server.rate_limits import Sender
from kvstore.server.audit.event import CANNOT_AUDIT, Event, Events
from kvstore.server.audit.policy import MethodPolicy, may_be_administrative
from kvstore.server.audit.proxies import AuditedCall, AuditedStream
from kvstore.server.audit.stream import timestamp

if TYPE_CHECKING:
    from kvstore.server.server import KvServer

ABANDONED_SECONDS: Final = 10  # how long the outcome of a call is awaited, at least, after its client has gone

_BACKUP_QUEUE: Final = BACKUP_QUEUE.encode()


@final
class Auditor:
    def __init__(self, server: "KvServer") -> None:
        self._events = Events(server)

    def method(self, path: str) -> "MethodAuditor | None":
        """Return the auditor of a method, or None if none of its requests is ever logged."""
        stream = self._events.stream
        if stream is not None:
            return MethodAuditor(self._events, MethodPolicy(path, stream.settings.rules))
        if may_be_administrative(path):
            return MethodAuditor(self._events, MethodPolicy(path, rules=()))
        return None

    async def run(self) -> None:
        """End the events that get no response, since a service need not respond to a client that has gone."""
        events = self._events
        abandoned: set[Event] = set()
        try:
            while events.stream is not None:
                for _ in range(ABANDONED_SECONDS):
                    await asyncio.sleep(1)
                    events.flush()  # even an idle stream must report the events that it has dropped
                # The calls in `abandoned` were cancelled at least ABANDONED_SECONDS ago. If one of them has got its
                # response meanwhile, `end` has no effect.
                for event in abandoned:
                    event.end(REQUEST_CANCELED)
                abandoned = {event for event in events.in_flight if isinstance(event, AuditedCall) and event.cancelled}
        finally:
            for event in list(events.in_flight):
                event.end(errors.STOPPED)
            events.flush()


@final
class MethodAuditor:
    """Implements `Audit` of rpc/server/gate.py."""

    def __init__(self, events: Events, policy: MethodPolicy) -> None:
        self._events = events
        self._policy = policy
        # Without the stream, a request that submits or schedules a task is audited only if the task is a backup,
        # because taking a backup is administrative.
        self._audits_only_backups = events.stream is None and policy.kind != "admin"

    def calls(self, calls: list[Call]) -> list[Call]:
        """Return wrappers of the calls, without those that are refused because they cannot be logged."""
        # Searching the encoded requests for the queue's name is cheaper than decoding them.
        if self._audits_only_backups and not any(_BACKUP_QUEUE in call.request for call in calls):
            return calls

        now = timestamp()
        audited: list[Any] = [AuditedCall(self._events, self._policy, call, call.request, now) for call in calls]
        if self._policy.looks_up_queues and self._policy.may_log_permitted:
            for call in audited:
                call.describe()  # find the queues now, because the request may delete its tasks

        stream = self._events.stream
        if stream is None or not stream.is_refusing:
            return audited
        for call in audited:
            if call.refuse_if_unloggable():
                call.fail(CANNOT_AUDIT)
        return [call for call in audited if not call.has_ended]

    def begin(self, caller: Sender, request: bytes) -> Event:
        return self._events.begin(self._policy, caller, request)

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler:
        audited = AuditedStream(self._events, self._policy, stream)
        audited.handler = factory(audited)
        return audited
