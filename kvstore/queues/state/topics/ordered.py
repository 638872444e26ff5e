"""Creating, changing and seeking ordered subscriptions.

An ordered subscription has its offset in a key, which the subscriber advances with ordinary transactions. Release 0.1
wrote only that key, so there may be an offset without a definition. Such a subscription is *unregistered*.

Each subscriber has a lock key. The first one is active, and the others are on standby. A change *fences* the active
subscriber by deleting its lock key, so that it can commit nothing until it has read the subscription again.
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.queues.offsets import END_OF_REVISION, attempts_key, encode_offset, offset_key
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import Subscription, TaskSetSubscriptionRequest, TaskSetSubscriptionResponse
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.tables import consumer_groups
from kvstore.queues.state.tasks.tables.consumer_groups import has_start, start_of, updated
from kvstore.queues.state.topics.definitions import is_connecting, require_same_keys, store_subscription
from kvstore.queues.state.topics.offsets import subscribers
from kvstore.store.state import prefix_quotas
from kvstore.store.state.mvcc.group.write_group import WriteGroup

_NO_LEASE: Final = 0


async def set_ordered(
    lifecycle: Lifecycle,
    write_group: WriteGroup,
    request: TaskSetSubscriptionRequest,
    existing: Subscription | None,
    has_offset_key: bool,
) -> bytes:
    """Store an ordered subscription and its offset, and fence off its subscriber if either has changed."""
    is_first_use = existing is None and not has_offset_key
    if is_first_use and lifecycle.level >= levels.TRANSACTIONS:
        prefix_quotas.check_new_offset(write_group, request.subscription.name)

    subscription = _new_definition(request, existing)
    if is_connecting(request):
        is_seek = await _may_subscriber_choose_start(write_group, request, subscription.name, has_offset_key)
    else:
        is_seek = has_start(request) or is_first_use

    if is_seek:
        _put_offset(write_group, request)
    is_changed = existing is not None and subscription != existing
    if is_changed or is_seek:
        store_subscription(lifecycle.ledger, subscription, request, is_seek=is_seek)
        await _fence_active_subscriber(write_group, subscription.name)
    elif existing is None:  # only register the definition, which disturbs no subscriber
        store_subscription(lifecycle.ledger, subscription, request, is_seek=False)
    return TaskSetSubscriptionResponse(subscription=subscription).SerializeToString()


def _new_definition(request: TaskSetSubscriptionRequest, existing: Subscription | None) -> Subscription:
    """Return the definition as the request would leave it. Raises KvError."""
    subscription = updated(existing, request.subscription)
    subscription.is_ordered = True
    subscription.kind = Change.ANY
    if existing is not None and is_connecting(request):
        require_same_keys(subscription, existing)
        # A subscriber that connects may only add options that are not set.
        subscription.MergeFrom(consumer_groups.options_of(existing))
    return subscription


async def _may_subscriber_choose_start(
    write_group: WriteGroup, request: TaskSetSubscriptionRequest, name: str, has_offset_key: bool
) -> bool:
    """The start that a connecting subscriber asks for counts only if there is no offset and no other subscriber."""
    if not has_start(request) or has_offset_key:
        return False
    return not await subscribers(write_group, name)


async def seek_unregistered(write_group: WriteGroup, request: TaskSetSubscriptionRequest) -> None:
    _put_offset(write_group, request)
    await _fence_active_subscriber(write_group, request.subscription.name)


async def delete_ordered_keys(write_group: WriteGroup, name: str) -> None:
    _delete_key(write_group, offset_key(name))
    _delete_key(write_group, attempts_key(name))
    # Fence off the standby subscribers too, or one of them would take over and start from the first change.
    for lock in await subscribers(write_group, name):
        _delete_key(write_group, lock.key)


def _put_offset(write_group: WriteGroup, request: TaskSetSubscriptionRequest) -> None:
    """Move an ordered subscription to the requested start, and reset its count of failed attempts."""
    name = request.subscription.name
    start = start_of(request, write_group.current_revision)
    key = offset_key(name)
    write_group.put(key, encode_offset((start.revision, END_OF_REVISION)), _NO_LEASE, write_group.get_latest(key))
    _delete_key(write_group, attempts_key(name))


async def _fence_active_subscriber(write_group: WriteGroup, name: str) -> None:
    locks = await subscribers(write_group, name)
    if locks:
        _delete_key(write_group, locks[0].key)


def _delete_key(write_group: WriteGroup, key: bytes) -> None:
    kv = write_group.get_latest(key)
    if kv is not None:
        write_group.delete(key, kv)
