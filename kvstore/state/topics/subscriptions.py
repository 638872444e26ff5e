"""The commands that create, change, seek and delete consumer groups and ordered subscriptions.

Each subscription has a task queue, with which its definition is stored. A consumer group has its offset in that
definition, as `place`. An ordered subscription has its offset in a key, which the subscriber advances with ordinary
transactions. Changing an ordered subscription deletes the lock key of its active subscriber, which can then commit
nothing until it has read the subscription again.

A request with `keep` comes from a consumer or subscriber that connects. It creates a missing subscription, but does not
replace the settings of an existing one. A request without `keep` changes the subscription or seeks it.
"""

from typing import Final

from kvstore.common.offsets import END_OF_REVISION, attempts_key, encode_offset, lock_prefix, offset_key
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
from kvstore.mvcc.schema import LEVEL_DELIVERY, LEVEL_TRANSACTIONS
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import (
    FAILED,
    Subscription,
    TaskAddDeadLetterRequest,
    TaskSetSubscriptionRequest,
    TaskSetSubscriptionResponse,
    TaskWorkRequest,
)
from kvstore.state import prefix_quotas
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.commands.clearing import begin_clearing
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.ledger.index import TASK_BYTES
from kvstore.state.tasks.lifecycle import Lifecycle, new_delivery
from kvstore.state.tasks.reads import TASKS
from kvstore.state.tasks.tables import consumer_groups
from kvstore.state.tasks.tables.consumer_groups import (
    NO_SUBSCRIPTION,
    OTHER_KEYS,
    has_start,
    keys_of,
    start_of,
    updated,
)
from kvstore.state.topics.offsets import stored_offset, subscribers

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
_NO_LEASE: Final = 0


async def set_subscription(lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSetSubscriptionRequest) -> bytes:
    """Create, change or seek a subscription. Returns the encoded response. Raises KvError."""
    if lifecycle.level < LEVEL_DELIVERY:  # below that feature level, only consumer groups have definitions
        consumer_groups.replace_subscription(lifecycle.ledger, request, write_group.current_revision)
        return _EMPTY_RESPONSE

    requested = request.subscription
    existing = lifecycle.ledger.subscriptions.get(SUBSCRIPTION_QUEUE + requested.name)
    has_offset_key = stored_offset(write_group, requested.name) is not None
    # Older clients create an ordered subscription just by writing its offset key, without a definition.
    is_ordered = requested.is_ordered or has_offset_key
    if existing is not None:  # a subscription never changes its kind
        is_ordered = existing.is_ordered

    if requested.is_ordered and not is_ordered:
        if _is_connecting(request) and has_offset_key:
            # Earlier releases let a consumer group and an ordered subscription share a name. Succeed without
            # registering the ordered one.
            return _EMPTY_RESPONSE
        raise IS_GROUP.fresh()
    is_from_consumer = _is_connecting(request) and not requested.is_ordered
    if is_ordered and is_from_consumer:
        raise IS_ORDERED.fresh()

    if _is_repeat(request, existing):
        return _EMPTY_RESPONSE  # seeking a second time would repeat or skip messages
    if existing is None and not requested.key:  # no definition can be created without the keys to subscribe to
        await _seek_unregistered(write_group, request, has_offset_key)
        return _EMPTY_RESPONSE
    if is_ordered:
        return await _set_ordered(lifecycle, write_group, request, existing, has_offset_key)
    _set_consumer_group(lifecycle, write_group, request, existing)
    return _EMPTY_RESPONSE


def _is_connecting(request: TaskSetSubscriptionRequest) -> bool:
    """Whether the request comes from a consumer or subscriber that connects, and so must keep existing settings."""
    return request.keep


def _is_repeat(request: TaskSetSubscriptionRequest, existing: Subscription | None) -> bool:
    if existing is None or not request.request_id:
        return False
    return existing.set_by == request.request_id


def _set_consumer_group(
    lifecycle: Lifecycle, write_group: WriteGroup, request: TaskSetSubscriptionRequest, existing: Subscription | None
) -> None:
    """Store a consumer group. A seek also removes the messages that it has queued."""
    subscription = updated(existing, request.subscription)
    if existing is not None and _is_connecting(request):
        _require_same_keys(subscription, existing)
    elif existing is None or has_start(request):
        subscription.place.CopyFrom(start_of(request, write_group.current_revision))
        _store_definition(lifecycle.ledger, subscription, request, is_seek=True)
        if existing is not None:
            begin_clearing(lifecycle, SUBSCRIPTION_QUEUE + subscription.name, write_group.entry_time)
    elif subscription != existing:
        _store_definition(lifecycle.ledger, subscription, request, is_seek=False)


async def _set_ordered(
    lifecycle: Lifecycle,
    write_group: WriteGroup,
    request: TaskSetSubscriptionRequest,
    existing: Subscription | None,
    has_offset_key: bool,
) -> bytes:
    """Store an ordered subscription and its offset, and fence off its subscriber if either has changed."""
    is_new = existing is None and not has_offset_key
    if is_new and lifecycle.level >= LEVEL_TRANSACTIONS:
        prefix_quotas.check_new_offset(write_group, request.subscription.name)

    subscription = updated(existing, request.subscription)
    subscription.is_ordered = True
    subscription.kind = Change.ANY
    if existing is not None and _is_connecting(request):
        _require_same_keys(subscription, existing)
        # A subscriber may only add options that are not set.
        subscription.MergeFrom(consumer_groups.options_of(existing))

    if _is_connecting(request):
        is_seek = await _may_subscriber_choose_start(write_group, request, subscription.name, has_offset_key)
    else:
        is_seek = has_start(request) or is_new

    if is_seek:
        _put_offset(write_group, request)
    is_changed = existing is not None and subscription != existing
    if is_changed or is_seek:
        _store_definition(lifecycle.ledger, subscription, request, is_seek=is_seek)
        await _fence_subscribers(write_group, subscription.name, count=1)
    elif existing is None:
        _store_definition(lifecycle.ledger, subscription, request, is_seek=False)
    return TaskSetSubscriptionResponse(subscription=subscription).SerializeToString()


async def _may_subscriber_choose_start(
    write_group: WriteGroup, request: TaskSetSubscriptionRequest, name: str, has_offset_key: bool
) -> bool:
    """The start that a connecting subscriber asks for counts only if there is no offset and no other subscriber."""
    if not has_start(request) or has_offset_key:
        return False
    return not await subscribers(write_group, name)


async def _seek_unregistered(
    write_group: WriteGroup, request: TaskSetSubscriptionRequest, has_offset_key: bool
) -> None:
    """Seek a subscription that has an offset but no definition. Options are refused, as its key range is unknown."""
    is_seek = has_start(request) and not _is_connecting(request)
    if not is_seek or not has_offset_key:
        raise NO_KEYS.fresh()
    sets_options = consumer_groups.options_of(request.subscription).ByteSize() > 0
    if sets_options:
        raise NO_KEYS.fresh()
    _put_offset(write_group, request)
    await _fence_subscribers(write_group, request.subscription.name, count=1)


def _require_same_keys(subscription: Subscription, existing: Subscription) -> None:
    if keys_of(subscription) != keys_of(existing):
        raise OTHER_KEYS.fresh()


def _store_definition(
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


def _put_offset(write_group: WriteGroup, request: TaskSetSubscriptionRequest) -> None:
    """Move an ordered subscription to the requested start, and reset its count of failed attempts."""
    name = request.subscription.name
    start = start_of(request, write_group.current_revision)
    key = offset_key(name)
    write_group.put(key, encode_offset((start.revision, END_OF_REVISION)), _NO_LEASE, write_group.get_latest(key))
    _delete_key(write_group, attempts_key(name))


async def _fence_subscribers(write_group: WriteGroup, name: str, count: int | None) -> None:
    """Delete the lock keys of the first `count` subscribers (all if None), which stops even older clients.

    The first subscriber is the active one, and the others are on standby.
    """
    locks = await subscribers(write_group, name)
    for kv in locks[:count]:
        _delete_key(write_group, kv.key)


def _delete_key(write_group: WriteGroup, key: bytes) -> None:
    kv = write_group.get_latest(key)
    if kv is not None:
        write_group.delete(key, kv)


async def delete_subscription(lifecycle: Lifecycle, write_group: WriteGroup, name: str) -> None:
    """Delete a subscription. The member that serves the request then discards the dead letters. Raises KvError."""
    queue = SUBSCRIPTION_QUEUE + name
    ledger = lifecycle.ledger
    existing = ledger.subscriptions.get(queue)
    if existing is None:
        if lifecycle.level < LEVEL_DELIVERY or stored_offset(write_group, name) is None:
            raise NO_SUBSCRIPTION.fresh()
        await _delete_ordered_keys(write_group, name)
        return

    if existing.is_ordered and lifecycle.level >= LEVEL_DELIVERY:
        await _delete_ordered_keys(write_group, name)
    ledger.set_subscription(queue, None)
    if lifecycle.level >= LEVEL_DELIVERY:
        begin_clearing(lifecycle, queue, write_group.entry_time)


async def _delete_ordered_keys(write_group: WriteGroup, name: str) -> None:
    _delete_key(write_group, offset_key(name))
    _delete_key(write_group, attempts_key(name))
    # Fence off the standby subscribers too, or one of them would take over and start from the first change.
    await _fence_subscribers(write_group, name, count=None)


def add_dead_letter(lifecycle: Lifecycle, request: TaskAddDeadLetterRequest, now: int) -> None:
    """Create a dead letter for a change of an ordered subscription. Raises KvError."""
    queue = SUBSCRIPTION_QUEUE + request.name
    subscription = lifecycle.ledger.subscriptions.get(queue)
    if subscription is None or not subscription.is_ordered or subscription.id != request.id:
        raise CHANGED.fresh()

    task = consumer_groups.message_template(subscription)
    # The id contains the change's offset, so a repeated request finds its dead letter.
    task.id = id_in_queue(lifecycle.rows, queue, f"{task.id}{request.place.revision}.{request.place.sub}")
    if lifecycle.has_task(task.id):
        return

    task.payload = request.key
    definition = task.SerializeToString()
    lifecycle.rows.put_large(TASKS + task.id.encode(), definition)
    lifecycle.ledger.totals.bytes += len(definition) + TASK_BYTES
    delivery = new_delivery(task)
    delivery.attempt = request.attempts
    lifecycle.finish(delivery, FAILED, now, error=request.error)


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
