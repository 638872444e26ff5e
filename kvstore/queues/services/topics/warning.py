"""The warning in a response of SetSubscription, which says what the request has not done or cannot deliver.

Each function that returns a warning returns "" if there is none. A response has only the first warning that applies.

A request may have a *start*: a revision, a time, or "only new changes". For an existing subscription, that is a *seek*.
"""

import asyncio
from functools import partial
from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.queues.task_rules import (
    BACKOFF_MAX_MS,
    BACKOFF_MS,
    RETRIES,
)
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.state.tasks.tables.consumer_groups import OPTIONS, has_start, keys_of, updated
from kvstore.queues.state.topics.offsets import stored_offset
from kvstore.store.state.mvcc.history.start import UNCHECKED, start_warning
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.subscribed_keys import is_wanted, pattern_of

CHECK_SECONDS: Final = 2.0  # the check of a start must not make the call miss its deadline


def warning_for(request: pb.TaskSetSubscriptionRequest, existing: Subscription | None) -> str:
    """Return the warning for a request that creates a subscription or changes the `existing` one, or ""."""
    if existing is None:
        return ""
    subscription = updated(existing, request.subscription)  # as the request would leave it
    is_consumer_connecting = request.keep  # such a request does not replace the subscription's settings
    if is_consumer_connecting:
        return _ignored_options_warning(existing, subscription)
    return _changed_keys_warning(request, existing, subscription)


def starts_in_history(store: MvccStore, request: pb.TaskSetSubscriptionRequest, existing: Subscription | None) -> bool:
    """Whether the request will set the subscription's offset to a revision or to the beginning."""
    is_new = existing is None and stored_offset(store, request.subscription.name) is None
    is_seek = has_start(request) and not request.keep
    return (is_new or is_seek) and not request.only_new


async def missed_changes_warning(store: MvccStore, subscription: Subscription, start: int) -> str:
    key_range = range_bounds(subscription.key, subscription.range_end)
    try:
        async with asyncio.timeout(CHECK_SECONDS):
            return await start_warning(store, start, [key_range], partial(is_wanted, pattern_of(subscription)))
    except TimeoutError:
        return UNCHECKED


def _changed_keys_warning(request: pb.TaskSetSubscriptionRequest, existing: Subscription, changed: Subscription) -> str:
    """If a consumer group's key range changes without a seek, the group never sees earlier changes of the new keys."""
    keeps_offset = not has_start(request) and not existing.is_ordered
    if keeps_offset and keys_of(changed) != keys_of(existing):
        return f"{changed.name} reads its new topic or keys only from where it has read to; seek to choose the point"
    return ""


def _ignored_options_warning(existing: Subscription, requested: Subscription) -> str:
    """Return the warning for a consumer that connects with other options than its subscription has, or ""."""
    existing_options = _with_defaults(existing)
    requested_options = _with_defaults(requested)
    ignored = []
    for option in OPTIONS:
        if existing.is_ordered and not existing.HasField(option):
            continue  # an ordered subscription adopts the requested value of an option that is still unset
        if getattr(existing_options, option) != getattr(requested_options, option):
            ignored.append(option.removesuffix("_ms"))
    if not ignored:
        return ""
    return f"the subscription {existing.name} keeps its own {', '.join(ignored)}; set it to change that"


def _with_defaults(subscription: Subscription) -> Subscription:
    merged = Subscription(retries=RETRIES, backoff_ms=BACKOFF_MS, backoff_max_ms=BACKOFF_MAX_MS)
    merged.MergeFrom(subscription)
    return merged
