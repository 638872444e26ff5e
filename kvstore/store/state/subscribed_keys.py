"""Which keys a subscription reads. Quotas need that to know whose backlog a txn drains (draining.py)."""

import re
from fnmatch import translate

from kvstore.common.key_ranges import range_bounds
from kvstore.common.queues.topics import split_key, topic_prefix
from kvstore.common.reserved import SUBSCRIPTION_KEYS
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.store.state.mvcc import schema


def pattern_of(subscription: Subscription) -> re.Pattern[str] | None:
    """Return the pattern for the names of the subscribed topics, or None if the subscription reads plain keys."""
    return re.compile(translate(subscription.pattern)) if subscription.pattern else None


def is_wanted(pattern: re.Pattern[str] | None, key: bytes) -> bool:
    """Whether a subscription matches a key. Offset keys never match, so subscribers do not see their own commits."""
    if pattern is None:
        return not key.startswith(SUBSCRIPTION_KEYS)
    message = split_key(key)
    if message is None:
        return False
    topic = message[0]
    return pattern.fullmatch(topic) is not None


def may_read(subscription: Subscription, prefix: bytes) -> bool:
    """Whether a subscription may want changes under a prefix of topics."""
    low, high = range_bounds(subscription.key, subscription.range_end)
    if schema.after(prefix) <= low:
        return False
    if high is not None and high <= prefix:
        return False
    if not topic_prefix(prefix):
        return True  # the prefix may cover several topics
    return is_wanted(pattern_of(subscription), prefix)
