"""The commands that create, change, seek and delete subscriptions of both kinds.

A consumer group has its offset in its queue's `source`. An ordered subscription has it in a key, which the subscriber
advances with ordinary transactions. Changing an ordered subscription deletes the lock key of its active subscriber,
which can then commit nothing until it has read the subscription again.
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
from kvstore.state.tasks.tables.index import TASK_BYTES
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


async def set_subscription(tasks: Lifecycle, group: WriteGroup, request: TaskSetSubscriptionRequest) -> bytes:
    """Create, change or seek a subscription. Returns the encoded response. Raises KvError."""
    if not tasks.has_delivery:
        consumer_groups.replace_subscription(tasks.ledger, request, group.current_revision)
        return b""
    wanted = request.subscription
    known = tasks.ledger.sources.get(SUBSCRIPTION_QUEUE + wanted.name)
    has_offset = stored_offset(group, wanted.name) is not None
    is_ordered = (wanted.is_ordered or has_offset) if known is None else known.is_ordered
    if wanted.is_ordered and not is_ordered:
        if request.keep and has_offset:
            # Earlier releases let a consumer group and an ordered subscription share a name. Succeed without
            # registering the ordered one.
            return b""
        raise IS_GROUP.fresh()
    if is_ordered and request.keep and not wanted.is_ordered:
        raise IS_ORDERED.fresh()
    if known is not None and request.request_id and known.set_by == request.request_id:
        return b""  # a repeated request; seeking a second time would repeat or skip messages
    if known is None and not wanted.key:
        await _seek_unregistered(group, request, has_offset)
        return b""
    if is_ordered and known is None and not has_offset and tasks.has_transactions:
        prefix_quotas.check_new_offset(group, wanted.name)
    if is_ordered:
        return await _set_ordered(tasks.ledger, group, request, known, has_offset)
    _set_group(tasks, group, request, known)
    return b""


def _set_group(
    tasks: Lifecycle, group: WriteGroup, request: TaskSetSubscriptionRequest, known: Subscription | None
) -> None:
    source = updated(known, request.subscription)
    if known is not None and request.keep:
        _check_keys(source, known)
    elif known is None or has_start(request):
        source.place.CopyFrom(start_of(request, group.current_revision))
        _store(tasks.ledger, source, request, is_seek=True)
        if known is not None:
            begin_clearing(tasks, SUBSCRIPTION_QUEUE + source.name, group.entry_time)
    elif source != known:
        _store(tasks.ledger, source, request, is_seek=False)


async def _set_ordered(
    ledger: Ledger, group: WriteGroup, request: TaskSetSubscriptionRequest, known: Subscription | None, has_offset: bool
) -> bytes:
    source = updated(known, request.subscription)
    source.is_ordered, source.kind = True, Change.ANY
    if known is not None and request.keep:
        _check_keys(source, known)
        source.MergeFrom(consumer_groups.options_of(known))  # a subscriber may only add options that are not set
    # A subscriber that connects (`keep`) can set the start position only if no offset is stored.
    if request.keep:
        is_seek = has_start(request) and not has_offset and not await subscribers(group, source.name)
    else:
        is_seek = has_start(request) or (known is None and not has_offset)
    is_changed = known is not None and source != known
    if is_seek:
        _put_offset(group, request)
    if known is None or is_changed or is_seek:
        _store(ledger, source, request, is_seek=is_seek)
    if is_changed or is_seek:
        await _interrupt(group, source.name, 1)
    return TaskSetSubscriptionResponse(subscription=source).SerializeToString()


async def _seek_unregistered(group: WriteGroup, request: TaskSetSubscriptionRequest, has_offset: bool) -> None:
    """Seek a subscription that has an offset but no definition. Options are refused, as its key range is unknown."""
    if request.keep or not has_offset or not has_start(request):
        raise NO_KEYS.fresh()
    if consumer_groups.options_of(request.subscription).ByteSize():
        raise NO_KEYS.fresh()
    _put_offset(group, request)
    await _interrupt(group, request.subscription.name, 1)


def _check_keys(source: Subscription, known: Subscription) -> None:
    if keys_of(source) != keys_of(known):
        raise OTHER_KEYS.fresh()


def _store(ledger: Ledger, source: Subscription, request: TaskSetSubscriptionRequest, *, is_seek: bool) -> None:
    if is_seek:
        for field in ("missed_revision", "deferred", "checked", "gap"):
            source.ClearField(field)
    source.id, source.set_by = ledger.next_number(), request.request_id or source.set_by
    ledger.set_source(SUBSCRIPTION_QUEUE + source.name, source)


def _put_offset(group: WriteGroup, request: TaskSetSubscriptionRequest) -> None:
    name = request.subscription.name
    start = start_of(request, group.current_revision)
    key = offset_key(name)
    group.put(key, encode_offset((start.revision, END_OF_REVISION)), 0, group.get_latest(key))
    _delete_key(group, attempts_key(name))


async def _interrupt(group: WriteGroup, name: str, count: int | None) -> None:
    """Fence off the first `count` subscribers (all if None) by deleting their lock keys. Older clients stop too."""
    for kv in (await subscribers(group, name))[:count]:
        _delete_key(group, kv.key)


def _delete_key(group: WriteGroup, key: bytes) -> None:
    found = group.get_latest(key)
    if found is not None:
        group.delete(key, found)


async def delete_subscription(tasks: Lifecycle, group: WriteGroup, name: str) -> None:
    """Delete a subscription. The member that serves the request then discards the dead letters. Raises KvError."""
    queue = SUBSCRIPTION_QUEUE + name
    ledger = tasks.ledger
    known = ledger.sources.get(queue)
    if known is None and (not tasks.has_delivery or stored_offset(group, name) is None):
        raise NO_SUBSCRIPTION.fresh()
    if known is None or (known.is_ordered and tasks.has_delivery):
        _delete_key(group, offset_key(name))
        _delete_key(group, attempts_key(name))
        # Fence off the standby subscribers too, or one of them would take over and start from the first change.
        await _interrupt(group, name, None)
    if known is not None:
        ledger.set_source(queue, None)
        if tasks.has_delivery:
            begin_clearing(tasks, queue, group.entry_time)


def add_dead_letter(tasks: Lifecycle, wanted: TaskAddDeadLetterRequest, now: int) -> None:
    """Create a dead letter for a change of an ordered subscription. Raises KvError."""
    queue = SUBSCRIPTION_QUEUE + wanted.name
    source = tasks.ledger.sources.get(queue)
    if source is None or not source.is_ordered or source.id != wanted.id:
        raise CHANGED.fresh()
    task = consumer_groups.message_template(source)
    task.id = id_in_queue(tasks.rows, queue, f"{task.id}{wanted.place.revision}.{wanted.place.sub}")
    if tasks.is_known(task.id):
        return
    task.payload = wanted.key
    definition = task.SerializeToString()
    tasks.rows.put_large(TASKS + task.id.encode(), definition)
    tasks.ledger.totals.bytes += len(definition) + TASK_BYTES
    delivery = new_delivery(task)
    delivery.attempt = wanted.attempts
    tasks.end(delivery, FAILED, now, error=wanted.error)


def check_consumer(ledger: Ledger, group: WriteGroup, wanted: TaskWorkRequest) -> None:
    """Raise KvError if a worker joins the queue of an ordered subscription without being one of its subscribers."""
    for queue in wanted.queues:
        source = ledger.sources.get(queue)
        if source is None or not source.is_ordered:
            continue
        if group.get_latest(b"%b%x" % (lock_prefix(source.name), wanted.worker)) is None:
            raise IS_ORDERED.fresh()
