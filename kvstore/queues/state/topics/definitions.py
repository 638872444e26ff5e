"""Storing the definition of a subscription, which is kept with the subscription's task queue.

A request comes either from a client that connects, or from one that changes or seeks the subscription. A client that
connects creates a missing subscription, but does not replace the settings of an existing one.
"""

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import Subscription, TaskSetSubscriptionRequest
from kvstore.queues.state.tasks.commands.clearing import begin_clearing
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.tables.consumer_groups import OTHER_KEYS, has_start, keys_of, start_of, updated
from kvstore.store.state.mvcc.group.write_group import WriteGroup


def is_connecting(request: TaskSetSubscriptionRequest) -> bool:
    """Whether the request comes from a consumer or subscriber that connects, and so must keep existing settings."""
    return request.keep


def is_repeat(request: TaskSetSubscriptionRequest, existing: Subscription | None) -> bool:
    if existing is None or not request.request_id:
        return False
    return existing.set_by == request.request_id


def require_same_keys(subscription: Subscription, existing: Subscription) -> None:
    if keys_of(subscription) != keys_of(existing):
        raise OTHER_KEYS.fresh()


def store_subscription(
    ledger: Ledger, subscription: Subscription, request: TaskSetSubscriptionRequest, *, is_seek: bool
) -> None:
    """Store a definition under a new id, so that requests that were made for the old one are refused.

    A seek also discards what was recorded relative to the old offset.
    """
    if is_seek:
        for field in ("missed_revision", "deferred", "checked", "gap"):
            subscription.ClearField(field)
    subscription.id = ledger.next_number()
    if request.request_id:
        subscription.set_by = request.request_id
    ledger.set_subscription(SUBSCRIPTION_QUEUE + subscription.name, subscription)


def set_consumer_group(
    lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSetSubscriptionRequest, existing: Subscription | None
) -> None:
    """Store a consumer group. A seek also removes the messages that it has queued."""
    subscription = updated(existing, request.subscription)
    if existing is not None and is_connecting(request):
        require_same_keys(subscription, existing)
    elif existing is None or has_start(request):
        subscription.place.CopyFrom(start_of(request, write_group.current_revision))
        store_subscription(lifecycle.ledger, subscription, request, is_seek=True)
        if existing is not None:
            begin_clearing(lifecycle, SUBSCRIPTION_QUEUE + subscription.name, write_group.entry_time)
    elif subscription != existing:
        store_subscription(lifecycle.ledger, subscription, request, is_seek=False)
