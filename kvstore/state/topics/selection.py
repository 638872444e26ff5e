"""Filters the changes in a subscription's key range."""

import re
from fnmatch import translate

from kvstore.common.key_ranges import range_bounds
from kvstore.common.reserved import SUBSCRIPTION_KEYS
from kvstore.common.topics import is_reclaim, split_key, topic_prefix
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import is_delete
from kvstore.mvcc.history.records import Records
from kvstore.pb.history_pb2 import Change
from kvstore.pb.tasks_pb2 import Subscription


def pattern_of(source: Subscription) -> re.Pattern[str] | None:
    """Return the pattern for the names of the subscribed topics, or None if the subscription reads plain keys."""
    return re.compile(translate(source.pattern)) if source.pattern else None


def is_wanted(pattern: re.Pattern[str] | None, key: bytes) -> bool:
    """Whether a subscription matches a key. Offset keys never match, so subscribers do not see their own commits."""
    if pattern is None:
        return not key.startswith(SUBSCRIPTION_KEYS)
    message = split_key(key)
    return message is not None and pattern.fullmatch(message[0]) is not None


def is_of_kind(kind: "Change.Kind.ValueType", event: bytes) -> bool:
    return kind == Change.ANY or is_delete(event) == (kind == Change.DELETE)


def is_reclaimed(records: Records, row: bytes, event: bytes) -> bool:
    """Whether the cluster deleted this key to free space. Subscriptions to topics do not want such an event."""
    if not is_delete(event):
        return False
    origin = records.of(schema.split_event(row)[0])[1]
    return is_reclaim(origin.user, origin.request_id)


def may_read(source: Subscription, prefix: bytes) -> bool:
    """Whether a subscription may want changes under a prefix of topics."""
    low, high = range_bounds(source.key, source.range_end)
    if schema.after(prefix) <= low or (high is not None and high <= prefix):
        return False
    return not topic_prefix(prefix) or is_wanted(pattern_of(source), prefix)
