"""The commands that create, change, seek and delete subscriptions.

There are two kinds, and a subscription never changes its kind:

    consumer group         its consumers share the messages; the offset is part of its definition
    ordered subscription   one subscriber at a time reads all changes; the offset is in a key

Each has a task queue, which holds its definition and its dead letters. Release 0.1 created an ordered subscription
just by writing its offset key. It then has no definition, and is called *unregistered*.

A client that is *connecting* asks to create the subscription only if it is missing. A *seek* moves the offset.
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.queues.offsets import lock_prefix
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import (
    FAILED,
    Subscription,
    TaskAddDeadLetterRequest,
    TasksCopy,
    TaskSetSubscriptionRequest,
    TaskWorkRequest,
)
from kvstore.queues.state.tasks.admission.ids import id_in_queue
from kvstore.queues.state.tasks.commands.clearing import begin_clearing
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import queue_of
from kvstore.queues.state.tasks.tables import consumer_groups
from kvstore.queues.state.tasks.tables.consumer_groups import NO_SUBSCRIPTION, has_start
from kvstore.queues.state.tasks.tables.message_copies import delete_copy, has_copy, store_copy
from kvstore.queues.state.tasks.transitions.creation import new_delivery, store_definition
from kvstore.queues.state.tasks.upgrade.subscriptions import delete_definition, replace_definition
from kvstore.queues.state.topics.definitions import is_connecting, is_repeat, set_consumer_group
from kvstore.queues.state.topics.offsets import stored_offset
from kvstore.queues.state.topics.ordered import delete_ordered_keys, seek_unregistered, set_ordered
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.group.write_group import WriteGroup

IS_ORDERED: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: this name belongs to an ordered subscription, not to a consumer group; use subscribe, or another name",
)
IS_GROUP: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: this name belongs to a consumer group, not to an ordered subscription; use consume, or another name",
)
NO_KEYS: Final = KvError(
    Code.NOT_FOUND, "kvstore: there is no such subscription, or its keys are unknown; give a topic or a range of keys"
)
CHANGED: Final = KvError(Code.FAILED_PRECONDITION, "kvstore: the subscription has been changed or deleted")
_EMPTY_RESPONSE: Final = b""


async def set_subscription(lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSetSubscriptionRequest) -> bytes:
    """Create, change or seek a subscription. Returns the encoded response. Raises KvError."""
    if lifecycle.level < levels.DELIVERY:
        replace_definition(lifecycle.ledger, request, write_group.current_revision)
        return _EMPTY_RESPONSE

    requested = request.subscription
    existing = lifecycle.ledger.subscriptions.get(SUBSCRIPTION_QUEUE + requested.name)
    has_offset_key = stored_offset(write_group, requested.name) is not None
    is_ordered = _is_ordered(requested, existing, has_offset_key)
    # Earlier releases let a consumer group and an ordered subscription share a name. The latter stays unregistered.
    is_name_shared = has_offset_key and not is_ordered
    if is_name_shared and _is_subscriber_connecting(request):
        return _EMPTY_RESPONSE
    _check_kind(request, is_ordered)

    if is_repeat(request, existing):
        return _EMPTY_RESPONSE  # seeking a second time would repeat or skip messages
    if existing is None and not requested.key:  # no definition can be created without the keys to subscribe to
        seeks_unregistered = has_offset_key and _only_seeks(request)
        if not seeks_unregistered:
            raise NO_KEYS.fresh()
        await seek_unregistered(write_group, request)
        return _EMPTY_RESPONSE
    if is_ordered:
        return await set_ordered(lifecycle, write_group, request, existing, has_offset_key)
    set_consumer_group(lifecycle, write_group, request, existing)
    return _EMPTY_RESPONSE


def _is_ordered(requested: Subscription, existing: Subscription | None, has_offset_key: bool) -> bool:
    """Return the subscription's actual kind. The request decides that only if the name is new."""
    if existing is not None:
        return existing.is_ordered
    return requested.is_ordered or has_offset_key


def _check_kind(request: TaskSetSubscriptionRequest, is_ordered: bool) -> None:
    """Raise KvError if the request is meant for the other kind of subscription."""
    asks_for_ordered = request.subscription.is_ordered
    asks_for_group = not asks_for_ordered and is_connecting(request)  # a change or a seek need not state the kind
    if asks_for_ordered and not is_ordered:
        raise IS_GROUP.fresh()
    if asks_for_group and is_ordered:
        raise IS_ORDERED.fresh()


def _is_subscriber_connecting(request: TaskSetSubscriptionRequest) -> bool:
    return request.subscription.is_ordered and is_connecting(request)


def _only_seeks(request: TaskSetSubscriptionRequest) -> bool:
    sets_options = consumer_groups.options_of(request.subscription).ByteSize() > 0
    return has_start(request) and not is_connecting(request) and not sets_options


async def delete_subscription(lifecycle: Lifecycle, write_group: WriteGroup, name: str) -> None:
    """Delete a subscription. The member that serves the request then discards the dead letters. Raises KvError."""
    queue = SUBSCRIPTION_QUEUE + name
    ledger = lifecycle.ledger
    if lifecycle.level < levels.DELIVERY:
        delete_definition(ledger, queue)
        return

    existing = ledger.subscriptions.get(queue)
    if existing is None:
        is_unregistered = stored_offset(write_group, name) is not None
        if not is_unregistered:
            raise NO_SUBSCRIPTION.fresh()
        await delete_ordered_keys(write_group, name)
        return

    if existing.is_ordered:
        await delete_ordered_keys(write_group, name)
    ledger.set_subscription(queue, None)
    begin_clearing(lifecycle, queue, write_group.entry_time)


def add_dead_letter(lifecycle: Lifecycle, request: TaskAddDeadLetterRequest, now: int) -> None:
    """Create a dead letter for a change of an ordered subscription. Raises KvError."""
    queue = SUBSCRIPTION_QUEUE + request.name
    subscription = lifecycle.ledger.subscriptions.get(queue)
    if subscription is None or not subscription.is_ordered or subscription.id != request.id:
        raise CHANGED.fresh()

    task = consumer_groups.message_template(subscription)
    id_prefix = task.id
    # The id contains the change's offset, so a repeated request finds its dead letter.
    task.id = id_in_queue(lifecycle.rows, queue, f"{id_prefix}{request.place.revision}.{request.place.sub}")
    if lifecycle.has_task(task.id):
        return

    task.payload = request.key
    lifecycle.mark_indexed_before_message()
    store_definition(lifecycle, task, queue, task.id, now)
    delivery = new_delivery(task)
    delivery.attempt = request.attempts
    lifecycle.finish(delivery, FAILED, now, error=request.error)


def copy_messages(lifecycle: Lifecycle, write_group: WriteGroup, command: TasksCopy) -> None:
    """Store or delete the copies of messages."""
    if lifecycle.level < levels.NO_EVICTION:
        return
    rows = lifecycle.rows
    may_be_erased = command.erasures != int.from_bytes(write_group.get_cluster_row(schema.ERASURES) or b"")
    for copy in command.copies:
        queue = queue_of(rows, copy.id)
        if queue is None or not consumer_groups.is_subscription(queue):
            continue
        if not copy.change:
            delete_copy(rows, lifecycle.ledger, queue, copy.id)
        elif not may_be_erased and not has_copy(rows, copy.id):
            store_copy(rows, lifecycle.ledger, queue, copy.id, copy.change)


def check_consumer(ledger: Ledger, write_group: WriteGroup, request: TaskWorkRequest) -> None:
    """Raise KvError if a worker joins the queue of an ordered subscription without being one of its subscribers."""
    for queue in request.queues:
        subscription = ledger.subscriptions.get(queue)
        if subscription is None or not subscription.is_ordered:
            continue
        # A worker's id is its lease, and a subscriber's lock key ends with its lease in hex.
        lock_key = b"%b%x" % (lock_prefix(subscription.name), request.worker)
        if write_group.get_latest(lock_key) is None:
            raise IS_ORDERED.fresh()
