"""The warning in a response of SetSubscription, which says what the request has not done or cannot deliver."""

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
    source = updated(existing, request.subscription)
    if existing is not None:
        if request.keep:
            return _ignored_options(existing, source)
        keeps_offset = not has_start(request) and not existing.is_ordered
        if keeps_offset and keys_of(source) != keys_of(existing):
            return f"{source.name} reads its new topic or keys only from where it has read to; seek to choose the point"

    if warning := snapshot_warning(store, 0, request.from_time):
        return warning

    if existing is None:
        starts_at_oldest = not (request.from_revision or request.from_time or request.only_new)
        if starts_at_oldest and _has_keys_older_than_history(store, source):
            return f"{source.name} omits keys that are older than the history; `get` them, and give it a start"
    elif has_start(request) and store.feature_level < schema.LEVEL_DELIVERY:
        return f"below feature level 2, the messages that {source.name} has queued stay, and may arrive twice"

    return pruned_warning(store, request.from_revision, [range_bounds(source.key, source.range_end)])


def _ignored_options(existing: Subscription, requested: Subscription) -> str:
    """Return the warning for a consumer that connects with other options than its subscription has, or ""."""
    old = _with_defaults(existing)
    new = _with_defaults(requested)
    ignored = []
    for option in OPTIONS:
        if existing.is_ordered and not existing.HasField(option):
            continue  # an ordered subscription takes the options that it does not have yet
        if getattr(old, option) != getattr(new, option):
            ignored.append(option.removesuffix("_ms"))
    if not ignored:
        return ""
    return f"the subscription {existing.name} keeps its own {', '.join(ignored)}; set it to change that"


def _with_defaults(subscription: Subscription) -> Subscription:
    merged = Subscription(retries=RETRIES, backoff_ms=BACKOFF_MS, backoff_max_ms=BACKOFF_MAX_MS)
    merged.MergeFrom(subscription)
    return merged


def _has_keys_older_than_history(store: MvccStore, source: Subscription) -> bool:
    """Whether the last change of one of the first subscribed keys has been pruned. Topics are not checked."""
    if source.pattern:
        return False
    low, high = schema.latest_rows(*range_bounds(source.key, source.range_end))
    for _, encoded in store.scan(low, high).rows(SAMPLE_KEYS):
        kv = KeyValue.FromString(encoded)
        if kv.mod_revision < store.pruned.highest(*range_bounds(kv.key, b"")):
            return True
    return False
