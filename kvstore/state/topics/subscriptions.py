"""The commands that create, change, seek and delete consumer groups and ordered subscriptions.

Each subscription has a task queue, and its definition is stored as that queue's `source`.
A consumer group has its offset in `source.place`. An ordered subscription has it in a key, which the subscriber
advances with ordinary transactions. Changing an ordered subscription deletes the lock key of its active subscriber,
which can then commit nothing until it has read the subscription again.

A request with `keep` comes from a consumer or subscriber that connects. It creates a missing subscription, but does not
replace the settings of an existing one. A request without `keep` changes the subscription or seeks it.
"""

from typing import Final

from kvstore.common.offsets import END_OF_REVISION, attempts_key, encode_offset, lock_prefix, offset_key
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import Code, KvError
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


async def set_subscription(tasks: Lifecycle, group: WriteGroup, request: TaskSetSubscriptionRequest) -> bytes:
    """Create, change or seek a subscription. Returns the encoded response. Raises KvError."""
    if not tasks.has_delivery:  # below that feature level, only consumer groups have definitions
        consumer_groups.replace_subscription(tasks.ledger, request, group.current_revision)
        return _EMPTY_RESPONSE

    requested = request.subscription
    existing = tasks.ledger.subscriptions.get(SUBSCRIPTION_QUEUE + requested.name)
    has_offset_key = stored_offset(group, requested.name) is not None
    # Older clients create an ordered subscription just by writing its offset key, without a definition.
    is_ordered = requested.is_ordered or has_offset_key
    if existing is not None:  # a subscription never changes its kind
        is_ordered = existing.is_ordered

    if requested.is_ordered and not is_ordered:
        if request.keep and has_offset_key:
            # Earlier releases let a consumer group and an ordered subscription share a name. Succeed without
            # registering the ordered one.
            return _EMPTY_RESPONSE
        raise IS_GROUP.fresh()
    is_from_consumer = request.keep and not requested.is_ordered
    if is_ordered and is_from_consumer:
        raise IS_ORDERED.fresh()

    if _is_repeat(request, existing):
        return _EMPTY_RESPONSE  # seeking a second time would repeat or skip messages
    if existing is None and not requested.key:  # no definition can be created without the keys to subscribe to
        await _seek_unregistered(group, request, has_offset_key)
        return _EMPTY_RESPONSE
    if is_ordered:
        return await _set_ordered(tasks, group, request, existing, has_offset_key)
    _set_group(tasks, group, request, existing)
    return _EMPTY_RESPONSE


def _is_repeat(request: TaskSetSubscriptionRequest, existing: Subscription | None) -> bool:
    if existing is None or not request.request_id:
        return False
    return existing.set_by == request.request_id


def _set_group(
    tasks: Lifecycle, group: WriteGroup, request: TaskSetSubscriptionRequest, existing: Subscription | None
) -> None:
    """Store a consumer group. A seek also removes the messages that it has queued."""
    source = updated(existing, request.subscription)
    if existing is not None and request.keep:
        _check_keys(source, existing)
    elif existing is None or has_start(request):
        source.place.CopyFrom(start_of(request, group.current_revision))
        _store(tasks.ledger, source, request, is_seek=True)
        if existing is not None:
            begin_clearing(tasks, SUBSCRIPTION_QUEUE + source.name, group.entry_time)
    elif source != existing:
        _store(tasks.ledger, source, request, is_seek=False)


async def _set_ordered(
    tasks: Lifecycle,
    group: WriteGroup,
    request: TaskSetSubscriptionRequest,
    existing: Subscription | None,
    has_offset_key: bool,
) -> bytes:
    """Store an ordered subscription and its offset, and fence off its subscriber if either has changed."""
    is_new = existing is None and not has_offset_key
    if is_new and tasks.has_transactions:
        prefix_quotas.check_new_offset(group, request.subscription.name)

    source = updated(existing, request.subscription)
    source.is_ordered = True
    source.kind = Change.ANY
    if existing is not None and request.keep:
        _check_keys(source, existing)
        source.MergeFrom(consumer_groups.options_of(existing))  # a subscriber may only add options that are not set

    if not request.keep:
        is_seek = has_start(request) or is_new
    elif has_start(request) and not has_offset_key:
        # A subscriber that connects (`keep`) sets the start only if there is no offset and no other subscriber.
        is_seek = not await subscribers(group, source.name)
    else:
        is_seek = False

    if is_seek:
        _put_offset(group, request)
    is_changed = existing is not None and source != existing
    if is_changed or is_seek:
        _store(tasks.ledger, source, request, is_seek=is_seek)
        await _fence_subscribers(group, source.name, count=1)
    elif existing is None:
        _store(tasks.ledger, source, request, is_seek=False)
    return TaskSetSubscriptionResponse(subscription=source).SerializeToString()


async def _seek_unregistered(group: WriteGroup, request: TaskSetSubscriptionRequest, has_offset_key: bool) -> None:
    """Seek a subscription that has an offset but no definition. Options are refused, as its key range is unknown."""
    is_seek = has_start(request) and not request.keep
    if not is_seek or not has_offset_key:
        raise NO_KEYS.fresh()
    sets_options = consumer_groups.options_of(request.subscription).ByteSize() > 0
    if sets_options:
        raise NO_KEYS.fresh()
    _put_offset(group, request)
    await _fence_subscribers(group, request.subscription.name, count=1)


def _check_keys(source: Subscription, existing: Subscription) -> None:
    if keys_of(source) != keys_of(existing):
        raise OTHER_KEYS.fresh()


def _store(ledger: Ledger, source: Subscription, request: TaskSetSubscriptionRequest, *, is_seek: bool) -> None:
    """Store a definition under a new id, so that requests that were made for the old one are refused.

    A seek also discards what was recorded relative to the old offset.
    """
    if is_seek:
        for field in ("missed_revision", "deferred", "checked", "gap"):
            source.ClearField(field)
    source.id = ledger.next_number()
    if request.request_id:
        source.set_by = request.request_id
    ledger.set_subscription(SUBSCRIPTION_QUEUE + source.name, source)


def _put_offset(group: WriteGroup, request: TaskSetSubscriptionRequest) -> None:
    """Move an ordered subscription to the requested start, and reset its count of failed attempts."""
    name = request.subscription.name
    start = start_of(request, group.current_revision)
    key = offset_key(name)
    group.put(key, encode_offset((start.revision, END_OF_REVISION)), _NO_LEASE, group.get_latest(key))
    _delete_key(group, attempts_key(name))


async def _fence_subscribers(group: WriteGroup, name: str, count: int | None) -> None:
    """Fence off the first `count` subscribers (all if None) by deleting their lock keys. Older clients stop too.

    The first subscriber is the active one, and the others are on standby.
    """
    locks = await subscribers(group, name)
    for kv in locks[:count]:
        _delete_key(group, kv.key)


def _delete_key(group: WriteGroup, key: bytes) -> None:
    kv = group.get_latest(key)
    if kv is not None:
        group.delete(key, kv)


async def delete_subscription(tasks: Lifecycle, group: WriteGroup, name: str) -> None:
    """Delete a subscription. The member that serves the request then discards the dead letters. Raises KvError."""
    queue = SUBSCRIPTION_QUEUE + name
    ledger = tasks.ledger
    existing = ledger.subscriptions.get(queue)
    if existing is None:
        if not tasks.has_delivery or stored_offset(group, name) is None:
            raise NO_SUBSCRIPTION.fresh()
        await _delete_ordered_keys(group, name)
        return

    if existing.is_ordered and tasks.has_delivery:
        await _delete_ordered_keys(group, name)
    ledger.set_subscription(queue, None)
    if tasks.has_delivery:
        begin_clearing(tasks, queue, group.entry_time)


async def _delete_ordered_keys(group: WriteGroup, name: str) -> None:
    _delete_key(group, offset_key(name))
    _delete_key(group, attempts_key(name))
    # Fence off the standby subscribers too, or one of them would take over and start from the first change.
    await _fence_subscribers(group, name, count=None)


def add_dead_letter(tasks: Lifecycle, request: TaskAddDeadLetterRequest, now: int) -> None:
    """Create a dead letter for a change of an ordered subscription. Raises KvError."""
    queue = SUBSCRIPTION_QUEUE + request.name
    source = tasks.ledger.subscriptions.get(queue)
    if source is None or not source.is_ordered or source.id != request.id:
        raise CHANGED.fresh()

    task = consumer_groups.message_template(source)
    # The id contains the change's offset, so a repeated request finds its dead letter.
    task.id = id_in_queue(tasks.rows, queue, f"{task.id}{request.place.revision}.{request.place.sub}")
    if tasks.is_known(task.id):
        return

    task.payload = request.key
    definition = task.SerializeToString()
    tasks.rows.put_large(TASKS + task.id.encode(), definition)
    tasks.ledger.totals.bytes += len(definition) + TASK_BYTES
    delivery = new_delivery(task)
    delivery.attempt = request.attempts
    tasks.end(delivery, FAILED, now, error=request.error)


def check_consumer(ledger: Ledger, group: WriteGroup, request: TaskWorkRequest) -> None:
    """Raise KvError if a worker joins the queue of an ordered subscription without being one of its subscribers."""
    for queue in request.queues:
        source = ledger.subscriptions.get(queue)
        if source is None or not source.is_ordered:
            continue
        # A worker's id is its lease, and a subscriber's lock key ends with its lease in hex.
        lock_key = b"%b%x" % (lock_prefix(source.name), request.worker)
        if group.get_latest(lock_key) is None:
            raise IS_ORDERED.fresh()
