"""Makes an audit event of each request. Every transport passes a method's Gate (rpc/server/gate.py), which calls this.

The audit log is the file of --audit-log. Without that flag, only administrative methods are audited.
"""

import asyncio
from typing import Any, Final, final

from kvstore import errors
from kvstore.audit_log.stream import timestamp
from kvstore.common.reserved import BACKUP_QUEUE
from kvstore.errors import REQUEST_CANCELED
from kvstore.operations.audit.event import Event
from kvstore.operations.audit.events import CANNOT_AUDIT, Events
from kvstore.operations.audit.policy import MethodPolicy, may_be_administrative
from kvstore.operations.audit.proxies import AuditedCall
from kvstore.operations.audit.rpc_streams import AuditedSessionStream, AuditedStream, AuditedWatchStream
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.rpc.server.base import Call, Stream, StreamHandler, StreamHandlerFactory
from kvstore.rpc.server.rate_limits import Sender
from kvstore.store.access import Auth
from kvstore.store.state.mvcc.store import MvccStore

ABANDONED_SECONDS: Final = 10  # how long the outcome of a call is awaited, at least, after its client has gone

_BACKUP_QUEUE: Final = BACKUP_QUEUE.encode()


@final
class Auditor:
    """Audits the RPCs of one member."""

    def __init__(self, store: MvccStore, auth: Auth, tasks: Tasks) -> None:
        self._events = Events(store, auth, tasks)

    def method(self, path: str) -> MethodAuditor | None:
        """Return the auditor of a method, or None if none of its requests is ever logged."""
        audit_log = self._events.audit_log
        if audit_log is not None:
            return MethodAuditor(self._events, MethodPolicy(path, audit_log.settings.rules))
        if may_be_administrative(path):
            return MethodAuditor(self._events, MethodPolicy(path, rules=()))
        return None

    async def run(self) -> None:
        """End the events that get no response, since a service need not respond to a client that has gone."""
        events = self._events
        try:
            if events.audit_log is not None:
                await self._end_abandoned_calls()
        finally:
            for event in list(events.in_flight):
                event.end(errors.STOPPED)
            events.flush()

    async def _end_abandoned_calls(self) -> None:
        await self._keep_flushing(ABANDONED_SECONDS)
        while True:
            cancelled = {call for call in self._events.in_flight if isinstance(call, AuditedCall) and call.cancelled}
            await self._keep_flushing(ABANDONED_SECONDS)
            for call in cancelled:
                call.end(REQUEST_CANCELED)  # has no effect if the call has got its response meanwhile

    async def _keep_flushing(self, seconds: int) -> None:
        """Wait, and flush every second, because even an idle audit log must report the events that it has dropped."""
        for _ in range(seconds):
            await asyncio.sleep(1)
            self._events.flush()


@final
class MethodAuditor:
    """Audits the requests of one method. Implements the protocol `Audit` of rpc/server/gate.py."""

    def __init__(self, events: Events, policy: MethodPolicy) -> None:
        self._events = events
        self._policy = policy
        # Without an audit log, a request that submits or schedules a task is audited only if the task is a backup,
        # because taking a backup is administrative.
        self._audits_only_backups = events.audit_log is None and policy.kind != "admin"
        # A request may delete the tasks that it names. Describing it on arrival caches their queues for its line.
        self._caches_queues = policy.looks_up_queues and not policy.logs_only_denials

    def calls(self, calls: list[Call]) -> list[Call]:
        """Return wrappers of the calls, without those that are refused because they cannot be logged."""
        # Searching the encoded requests for the queue's name is cheaper than decoding them.
        if self._audits_only_backups and not any(_BACKUP_QUEUE in call.request for call in calls):
            return calls

        now = timestamp()
        wrappers: list[Any] = [AuditedCall(self._events, self._policy, call, call.request, now) for call in calls]
        if self._caches_queues:
            for wrapper in wrappers:
                wrapper.describe()

        audit_log = self._events.audit_log
        if audit_log is not None and audit_log.is_refusing:
            self._refuse_unloggable(wrappers)
            return [wrapper for wrapper in wrappers if not wrapper.has_ended]
        return wrappers

    def _refuse_unloggable(self, calls: list[AuditedCall]) -> None:
        for call in calls:
            if self._events.is_unloggable(call):
                self._events.end_as_refused(call)
                call.fail(CANNOT_AUDIT)

    def begin(self, caller: Sender, request: bytes) -> Event:
        """Begin the event of a request that is not wrapped, so the gate ends the event itself. Raises CANNOT_AUDIT."""
        return self._events.begin(self._policy, caller, request)

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler:
        """Create the handler of a new RPC stream, behind a wrapper that sees its requests and responses."""
        wrapper: AuditedStream
        if self._policy.action == "etcdserverpb.Watch/Watch":
            wrapper = AuditedWatchStream(self._events, self._policy, stream)
        else:
            wrapper = AuditedSessionStream(self._events, self._policy, stream)
        wrapper.handler = factory(wrapper)
        return wrapper
