"""The warning in a response of SetSubscription, which says what the request has not done or cannot deliver.

Each function that returns a warning returns "" if there is none. A response has only the first warning that applies.

A request may have a *start*: a revision, a time, or "only new changes". For an existing subscription, that is a *seek*.
"""

from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.common.task_rules import (
    BACKOFF_MAX_MS,
    BACKOFF_MS,
    RETRIES,
)
from kvstore.mvcc import schema
from kvstore.mvcc.history.records import pruned_warning, snapshot_warning
from kvstore.mvcc.store import MvccStore
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.state.tasks.tables.consumer_groups import OPTIONS, has_start, keys_of, updated

SAMPLE_KEYS: Final = 16  # how many keys of a new subscription are checked for being older than the history


def warning_for(store: MvccStore, request: pb.TaskSetSubscriptionRequest, existing: Subscription | None) -> str:
    """Return the warning for a request that creates a subscription or changes the `existing` one, or ""."""
    subscription = updated(existing, request.subscription)  # as the request would leave it
    is_consumer_connecting = request.keep  # such a request does not replace the subscription's settings
    if existing is not None and is_consumer_connecting:
        return _ignored_options_warning(existing, subscription)

    key_range = range_bounds(subscription.key, subscription.range_end)
    if existing is None:
        warning = _start_time_warning(store, request) or _omitted_keys_warning(store, request, subscription)
    else:
        warning = (
            _changed_keys_warning(request, existing, subscription)
            or _start_time_warning(store, request)
            or _old_level_seek_warning(store, request, subscription.name)
        )
    return warning or pruned_warning(store, request.from_revision, [key_range])


def _start_time_warning(store: MvccStore, request: pb.TaskSetSubscriptionRequest) -> str:
    """Changes that were restored from a snapshot file have no times, so a start time may leave them out."""
    return snapshot_warning(store, revision=0, time=request.from_time)


def _omitted_keys_warning(store: MvccStore, request: pb.TaskSetSubscriptionRequest, subscription: Subscription) -> str:
    """A subscription that starts at the oldest change misses the keys whose last change has been pruned."""
    # Unlike `not has_start(request)`, this includes an explicit `from_revision` of 0.
    starts_at_oldest = not (request.from_revision or request.from_time or request.only_new)
    if starts_at_oldest and _has_keys_older_than_history(store, subscription):
        return f"{subscription.name} omits keys that are older than the history; `get` them, and give it a start"
    return ""


def _changed_keys_warning(request: pb.TaskSetSubscriptionRequest, existing: Subscription, changed: Subscription) -> str:
    """If a consumer group's key range changes without a seek, the group never sees earlier changes of the new keys."""
    keeps_offset = not has_start(request) and not existing.is_ordered
    if keeps_offset and keys_of(changed) != keys_of(existing):
        return f"{changed.name} reads its new topic or keys only from where it has read to; seek to choose the point"
    return ""


def _old_level_seek_warning(store: MvccStore, request: pb.TaskSetSubscriptionRequest, name: str) -> str:
    if has_start(request) and store.feature_level < schema.LEVEL_DELIVERY:
        return f"below feature level 2, the messages that {name} has queued stay, and may arrive twice"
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


def _has_keys_older_than_history(store: MvccStore, subscription: Subscription) -> bool:
    """Whether a subscribed key exists whose last change has been pruned, so that no message will show the key.

    Only the first SAMPLE_KEYS keys are checked.
    """
    reads_topics = bool(subscription.pattern)
    if reads_topics:
        return False
    low, high = schema.latest_rows(*range_bounds(subscription.key, subscription.range_end))
    for _, encoded in store.scan(low, high).rows(SAMPLE_KEYS):
        kv = KeyValue.FromString(encoded)
        only_this_key = range_bounds(kv.key, range_end=b"")
        first_kept_revision = store.pruned.highest(*only_this_key)
        if kv.mod_revision < first_kept_revision:
            return True
    return False
