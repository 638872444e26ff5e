"""Which keys a request reads or writes, for the audit rules, `kvctl top`, the log, and the text of a denial.

    PutRequest(key=b"a", prev_kv=True)   a write and a read of the key a
    LockRequest(name=b"job")             a write of all keys under job/

A queue or a subscription counts as the key that controls access to it.

- A queue counts as the key kvstore/tasks/NAME, a subscription as kvstore/subscriptions/NAME, and a topic as the prefix
  kvstore/topics/NAME/. A request that names a task counts for its queue.
- A range is recorded if it overlaps a rule's prefix, and left out only if it lies within one.
- Revoking a lease or listing its keys counts for all keys, deleting or listing schedules for all queues, and a list of
  queues, topics or subscriptions for all of them.
- Other requests without a key, such as logins, compactions and lease renewals, match only rules without prefixes.

These writes return data, so they also match the rules for reads. Their events keep the kind `write`.

- A transaction, also in Submit or Complete, reads its comparisons and ranges.
- A request with `prev_kv`, or an increment, reads its keys.
- SetSubscription and SetOrderedSubscription read the subscribed keys or topics.
- Work, the registration of a worker or consumer, reads its queues, and the keys or topics that its subscriptions have
  at that time. It reads all keys if a subscription does not exist yet.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

from kvstore.common.key_ranges import range_bounds
from kvstore.common.queues.topics import pattern_prefix
from kvstore.common.reserved import QUEUE_KEYS, SUBSCRIPTION_KEYS, SUBSCRIPTION_QUEUE, TOPIC_KEYS, permission_key
from kvstore.common.streams import event_range, version_key
from kvstore.pb.tasks_pb2 import Subscription

# Only this many nested messages of one request are described, because more would block the event loop.
MESSAGES_MAX: Final = 1000
SHOWN_BYTES_MAX: Final = 200  # of a key

_READING_MESSAGES: Final = ("Compare", "RangeRequest", "TimeToLiveRequest")
# The field `name` of these requests is the name of a subscription.
_SUBSCRIPTION_REQUESTS: Final = ("TaskDeleteSubscriptionRequest", "TaskSkipPrunedRequest", "TaskAddDeadLetterRequest")
# These requests may concern anything under a prefix, without naming it.
_PREFIX_BY_REQUEST: Final = {
    "TaskNamesRequest": QUEUE_KEYS,
    "TaskQueuesRequest": QUEUE_KEYS,
    "TaskSchedulesRequest": QUEUE_KEYS,
    "TaskDeleteScheduleRequest": QUEUE_KEYS,
    "TaskSubscriptionsRequest": SUBSCRIPTION_KEYS,
    "TopicsRequest": TOPIC_KEYS,
}


class Access(NamedTuple):
    """An access to the keys [low, high). If `high` is None, the range has no end."""

    kind: str  # as in the audit rules, such as "read" or "write"
    low: bytes
    high: bytes | None

    def __str__(self) -> str:
        """Return `a` for a key, `a/*` for a prefix, or `[a, c)`, in printable characters."""
        if self.high == self.low + b"\0":
            return _shown(self.low)
        if self.high is None:
            return "*" if self.low <= b"\0" else f"[{_shown(self.low)}, ...)"
        if self.low and self.low[:-1] == self.high[:-1] and self.low[-1] + 1 == self.high[-1]:
            return _shown(self.low) + "*"
        return f"[{_shown(self.low)}, {_shown(self.high)})"


def _shown(key: bytes) -> str:
    text = key[:SHOWN_BYTES_MAX].decode(errors="backslashreplace")
    if not text.isprintable():
        text = "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
    return text + "..." if len(key) > SHOWN_BYTES_MAX else text


def named_accesses(request: Any, kind: str) -> Iterator[Access]:
    """Yield the accesses that follow from a request alone, so they reveal nothing that is stored."""
    for message in islice(_messages_in(request), MESSAGES_MAX):
        for access in accesses_of(message, kind, subscriptions={}):
            if access.low or access.high is not None:  # `any_key` stands for keys that the request does not name
                yield access


def _messages_in(message: Any) -> Iterator[Any]:
    yield message
    for field, value in message.ListFields():
        if field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for nested in [value] if hasattr(value, "ListFields") else value:
                yield from _messages_in(nested)


def no_key(kind: str) -> Access:
    return Access(kind, low=b"", high=b"")


def any_key(kind: str) -> Access:
    return Access(kind, low=b"", high=None)


def queue_access(kind: str, queue: str) -> Access:
    return _key_access(kind, permission_key(queue))


def accesses_of(message: Any, kind: str, subscriptions: Mapping[str, Subscription]) -> Iterator[Access]:
    """Yield the accesses of one message, without those of nested messages. `subscriptions` is keyed by queue."""
    if message.DESCRIPTOR.name == "Subscription":
        yield _key_access(kind, SUBSCRIPTION_KEYS + message.name.encode())
        if message.key or message.pattern:
            yield from subscribed_keys(message)
        else:  # the request only names the subscription, so its stored definition has the keys
            yield from subscribed_keys(subscriptions.get(SUBSCRIPTION_QUEUE + message.name))
        return

    if message.DESCRIPTOR.name in _READING_MESSAGES:
        kind = "read"
    yield from _named_keys(message, kind)
    yield from _implied_by_type(message, kind)
    yield from _named_queues(message, kind)


def subscribed_keys(subscription: Subscription | None) -> Iterator[Access]:
    """Yield the keys that a subscription reads. A subscription that does not exist yet may get any keys."""
    if subscription is None:
        yield any_key("read")
    elif subscription.pattern:
        # An invalid pattern makes the request fail, so it reads no keys.
        with suppress(ValueError):
            yield _prefix_access("read", pattern_prefix(subscription.pattern))
    else:
        yield _key_access("read", subscription.key, subscription.range_end)


def _named_keys(message: Any, kind: str) -> Iterator[Access]:
    """Yield the access to the keys that the message names, and a read of them if the response has their values."""
    access = _named_range(message, kind)
    if access is None:
        return
    yield access
    returns_value = message.DESCRIPTOR.name == "IncrementRequest" or getattr(message, "prev_kv", False)
    if returns_value:
        yield Access("read", access.low, access.high)


def _named_range(message: Any, kind: str) -> Access | None:
    """Return the access for the fields `key` and `range_end`, or for the `name` of a lock or an election."""
    key = getattr(message, "key", None)
    range_end = getattr(message, "range_end", b"")
    if key and isinstance(key, bytes):
        return _key_access(kind, key, range_end)

    name = getattr(message, "name", None)
    if isinstance(name, bytes):  # only locks and elections have names of this type
        if key is None:
            return _prefix_access(kind, name + b"/")  # the keys of all contenders
        return _key_access(kind, name, range_end)  # a LeaderKey whose key is empty

    if range_end:
        return _key_access(kind, b"", range_end)  # a range from the very first key
    return None


def _implied_by_type(message: Any, kind: str) -> Iterator[Access]:
    """Yield the accesses of the requests that name their keys or queues in other fields, or not at all."""
    match message.DESCRIPTOR.name:
        case "PutManyRequest":
            for key in message.keys[:MESSAGES_MAX]:
                yield _key_access(kind, key)
        case "AppendRequest":
            for access_kind in (kind, "read"):  # the response has the stream's version
                yield _key_access(access_kind, *event_range(message.stream))
                yield _key_access(access_kind, version_key(message.stream))
        case "LeaseRevokeRequest":
            yield any_key(kind)  # the keys of a lease may be anywhere
        case "LeaseTimeToLiveRequest" if message.keys:
            yield any_key(kind)
        case "TaskSetQueueRequest":
            yield queue_access(kind, message.name)
        case "TaskQueuesRequest" if message.names:
            for queue in message.names[:MESSAGES_MAX]:
                yield queue_access(kind, queue)
        case name if name in _PREFIX_BY_REQUEST:
            yield _prefix_access(kind, _PREFIX_BY_REQUEST[name])
        case name if name in _SUBSCRIPTION_REQUESTS:
            yield _key_access(kind, SUBSCRIPTION_KEYS + message.name.encode())


def _named_queues(message: Any, kind: str) -> Iterator[Access]:
    """Yield the accesses for the fields `queue` and `queues`."""
    values = [getattr(message, "queue", None), *getattr(message, "queues", ())[:MESSAGES_MAX]]
    names = [value for value in values if isinstance(value, str)]
    for name in names:
        # Without a name, a task goes to the default queue and a list covers all queues.
        yield queue_access(kind, name) if name else _any_queue(kind)


def _any_queue(kind: str) -> Access:
    return _key_access(kind, permission_key(""), _prefix_end(QUEUE_KEYS))


def _key_access(kind: str, key: bytes, range_end: bytes = b"") -> Access:
    """Return the access to one key, or to a range if etcd's `range_end` is given."""
    return Access(kind, *range_bounds(key, range_end))


def _prefix_access(kind: str, prefix: bytes) -> Access:
    return Access(kind, prefix, _prefix_end(prefix))


def _prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys with this prefix: b"a/" gives b"a0"."""
    return prefix[:-1] + bytes([prefix[-1] + 1])
