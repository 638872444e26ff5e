"""Handles SetSubscription and SetOrderedSubscription, which create, change or seek a subscription.

    check and complete --> propose --> reply, perhaps with a warning

A request with `keep` comes from a consumer that connects: it creates a missing subscription, and keeps an existing one.
"""

from typing import final

from kvstore.common.queues.topics import foreign_syntax
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Subscription, TaskCommand
from kvstore.queues.services.tasks.checks import bad_request
from kvstore.queues.services.topics.catalog import Catalog
from kvstore.queues.services.topics.definitions import normalize
from kvstore.queues.services.topics.start_position import resolve_start
from kvstore.queues.services.topics.warning import missed_changes_warning, starts_in_history, warning_for
from kvstore.queues.state.tasks.admission.permissions import (
    refuse_command_basic,
)
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import updated
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.rpc.server.base import Call
from kvstore.store.access import Auth
from kvstore.store.replica import Replica
from kvstore.store.requests.idempotency_tags import idempotency_tag_of
from kvstore.store.services.permissions import check
from kvstore.store.services.refusals import refuse_unless_applied
from kvstore.store.state.applier import AppliedResult


@final
class SubscriptionSetter:
    def __init__(self, replica: Replica, auth: Auth, tasks: Tasks, catalog: Catalog) -> None:
        self._replica = replica
        self._auth = auth
        self._tasks = tasks
        self._catalog = catalog

    async def set_ordered(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        request.subscription.is_ordered = True
        await self.set(call, request)

    async def set(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        # Unlike the call's bytes, the request also tells the two RPCs apart.
        tag = idempotency_tag_of(call, b"set_subscription", request.SerializeToString())
        await self._check_and_complete(call, request, tag)
        await self._propose_and_reply(call, request, tag)

    async def _check_and_complete(self, call: Call, request: pb.TaskSetSubscriptionRequest, tag: bytes) -> None:
        """Check the request, and fill in its keys and its start revision. Raises KvError."""
        subscription = request.subscription
        request.DiscardUnknownFields()
        normalize(subscription)

        has_start = bool(request.from_time or request.from_revision)
        has_foreign_wildcards = bool(foreign_syntax(subscription.pattern))  # those of another message broker
        # Any other request has no start to resolve and no doubtful pattern, and apply checks its permissions.
        needs_current_state = has_start or has_foreign_wildcards
        if needs_current_state:
            await self._replica.linearizable()
            # Check the permissions first, because the other errors reveal something about the keys.
            self._check_permissions(call, request)
            try:
                self._check_pattern(subscription)
                resolve_start(self._replica, request, self._catalog.get(subscription.name))
            except KvError as error:
                await refuse_unless_applied(self._replica, error, self._auth.identify(call), tag)

    def _check_permissions(self, call: Call, request: pb.TaskSetSubscriptionRequest) -> None:
        store = self._replica.store
        ledger = self._tasks.ledger
        if store.auth.enabled:
            command = TaskCommand(set_subscription=request)
            check(refuse_command_basic(store.auth, self._auth.identify(call), command, TaskRows(store), ledger))

    def _check_pattern(self, subscription: Subscription) -> None:
        """Refuse a new pattern that looks like another system's wildcards, unless a topic has exactly that name."""
        existing = self._catalog.get(subscription.name)
        if existing is not None and existing.pattern == subscription.pattern:
            return
        if self._catalog.is_unregistered(subscription.name):
            return  # its pattern is unknown, and is assumed to be unchanged
        error_text = foreign_syntax(subscription.pattern)
        if error_text and not self._has_topic(subscription):
            raise bad_request(error_text)

    def _has_topic(self, subscription: Subscription) -> bool:
        """Whether there is a topic with exactly the name of the pattern."""
        # The key prefix ends before the pattern's first wildcard, so it has the whole pattern only if there is none.
        is_literal_pattern = subscription.key.endswith(subscription.pattern.encode() + b"/")
        if not is_literal_pattern:
            return False
        scan = self._replica.store.scan_latest(subscription.key, subscription.range_end)
        # A scan stops early if it meets many keys of a revoked lease. Those keys also show that the topic exists.
        return bool(scan.rows(1)) or not scan.done

    async def _propose_and_reply(self, call: Call, request: pb.TaskSetSubscriptionRequest, tag: bytes) -> None:
        replica = self._replica
        name = request.subscription.name
        command = TaskCommand(set_subscription=request)
        existing = self._catalog.get(name)
        warning = warning_for(request, existing)
        checks_start = not warning and starts_in_history(replica.store, request, existing)
        subscription = updated(existing, request.subscription)

        result = await self._catalog.propose(call, command, tag)
        if checks_start:  # only now are the permissions checked, and does the subscription hold its history
            warning = await missed_changes_warning(replica.store, subscription, request.from_revision)
        # A seek discards the queued messages in the background. A list right after the reply should not show them.
        await self._catalog.wait_for_old_messages_removed(name)
        call.reply(self._encode_response(name, result, warning))

    def _encode_response(self, name: str, result: AppliedResult, warning: str) -> bytes:
        """Join the encoded parts of the response. Concatenated protobuf messages are parsed as one."""
        response = self._replica.header(result.revision)
        if result.body:  # only an ordered subscription's result has one
            response += result.body + self._encode_pause(name)
        response += pb.TaskSetSubscriptionResponse(warning=warning).SerializeToString()
        return response

    def _encode_pause(self, name: str) -> bytes:
        """Return the encoded response field that tells a new subscriber that its queue is paused, or b""."""
        queue = self._tasks.ledger.queues.get(SUBSCRIPTION_QUEUE + name)
        if queue is None or not queue.row.paused:
            return b""
        paused = Subscription(queue=pb.TaskQueue(paused=True))
        return pb.TaskSetSubscriptionResponse(subscription=paused).SerializeToString()
