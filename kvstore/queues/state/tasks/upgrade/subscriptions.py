"""Sets and deletes subscriptions below levels.DELIVERY, where only consumer groups have definitions."""

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.tasks_pb2 import TaskSetSubscriptionRequest
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.tables.consumer_groups import NO_SUBSCRIPTION, OTHER_KEYS, has_start, keys_of, start_of


def replace_definition(ledger: Ledger, request: TaskSetSubscriptionRequest, revision: int) -> None:
    """Create or replace a consumer group. `revision` is the current revision. Raises KvError."""
    requested = request.subscription
    existing = ledger.subscriptions.get(SUBSCRIPTION_QUEUE + request.subscription.name)
    if existing is not None and request.keep:  # a consumer connects, which changes nothing
        if keys_of(requested) != keys_of(existing):
            raise OTHER_KEYS.fresh()
        return

    if existing is None or has_start(request):
        requested.place.CopyFrom(start_of(request, revision))
    else:
        requested.place.CopyFrom(existing.place)
    requested.id = ledger.next_number()
    ledger.set_subscription(SUBSCRIPTION_QUEUE + requested.name, requested)


def delete_definition(ledger: Ledger, queue: str) -> None:
    """Delete a consumer group, but not the messages in its queue. Raises KvError."""
    if queue not in ledger.subscriptions:
        raise NO_SUBSCRIPTION.fresh()
    ledger.set_subscription(queue, None)
