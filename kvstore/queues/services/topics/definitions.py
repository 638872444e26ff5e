"""Validates the definition of a subscription that a client has sent. Nothing here depends on the store.

A subscription reads either a range of keys, or the topics that match a pattern. Messages are stored as keys, so a
pattern is turned into a range of keys too.
"""

from typing import Final

from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.queues.task_rules import NAME_BYTES_MAX
from kvstore.common.queues.topics import pattern_prefix
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.services.tasks.checks import bad_request, check_name, check_size
from kvstore.queues.state.tasks.tables.consumer_groups import OPTIONS
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.watch import EMPTY_RANGE

SUBSCRIPTION_NAME_BYTES_MAX: Final = NAME_BYTES_MAX - len(SUBSCRIPTION_QUEUE)  # the name is part of a queue's name
KEY_BYTES_MAX: Final = 4096  # bounded, because every member has all subscriptions in memory
# The fields that a client may set
_CLIENT_FIELDS: Final = frozenset(("name", "key", "range_end", "pattern", "kind", "is_ordered", *OPTIONS))


def normalize(subscription: Subscription) -> None:
    """Validate a client's subscription, and bring it into the form in which it is stored. Raises KvError."""
    _check_fields(subscription)
    _clear_cluster_fields(subscription)
    if subscription.pattern:
        _derive_keys_from_pattern(subscription)
    elif subscription.range_end and not subscription.key:
        raise bad_request("a subscription needs either a topic or a range of keys")
    # An empty range_end means a single key, and a zero byte means no end.
    if subscription.range_end not in (b"", b"\0") and subscription.key >= subscription.range_end:
        raise bad_request(EMPTY_RANGE)


def _check_fields(subscription: Subscription) -> None:
    check_name("the name of a subscription", subscription.name)
    # An ordered subscription's name may have slashes.
    has_slash = "/" in subscription.name and not subscription.is_ordered
    if has_slash or len(subscription.name.encode()) > SUBSCRIPTION_NAME_BYTES_MAX:
        raise bad_request(
            f"a subscription name can have at most {SUBSCRIPTION_NAME_BYTES_MAX} bytes and no slash: "
            f"{subscription.name!r}"
        )
    for name in ("backoff_ms", "backoff_max_ms", "run_timeout_ms"):
        if not 0 <= getattr(subscription, name) <= DURATION_MS_MAX:
            raise bad_request(f"{name} is {getattr(subscription, name)}: it must be from 0 to 100 years")
    check_size("the key of a subscription", subscription.key, KEY_BYTES_MAX)
    check_size("the range end of a subscription", subscription.range_end, KEY_BYTES_MAX)


def _derive_keys_from_pattern(subscription: Subscription) -> None:
    try:
        subscription.key = pattern_prefix(subscription.pattern)
    except ValueError as error:
        raise bad_request(str(error)) from None
    subscription.range_end = schema.after(subscription.key)
    subscription.kind = Change.PUT


def _clear_cluster_fields(subscription: Subscription) -> None:
    """Clear the fields that only the cluster may set."""
    for field, _ in subscription.ListFields():
        if field.name not in _CLIENT_FIELDS:
            subscription.ClearField(field.name)  # type: ignore[arg-type]
