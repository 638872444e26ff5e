"""Turns the events of the history into the messages that a dispatcher proposes for a consumer group.

A message only refers to its event, by key and offset. The value stays in the history until a consumer needs it.

Messages with the same *ordering key* are delivered one at a time. That is usually the event's own key. All events of an
event stream share the stream's prefix as their ordering key, and a message that was published without a key has none.
"""

from hashlib import blake2b
from typing import Final, TypeAlias

from kvstore.common.queues.topics import order_of
from kvstore.pb.tasks_pb2 import Fed, Subscription
from kvstore.queues.state.topics.selection import is_of_kind
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.reads.search import StoredEvent
from kvstore.store.state.subscribed_keys import is_wanted, pattern_of

KEY_BYTES_MAX: Final = 1024  # the keys of messages are truncated to this length, to bound the size of a log entry
UNORDERED: Final = b""  # the digest of a message that has no ordering key

Message: TypeAlias = Fed
KeyRange: TypeAlias = tuple[bytes, bytes | None]  # [low, high); a range without an end has None as `high`


def select_messages(subscription: Subscription, queue_name: str, events: list[StoredEvent]) -> list[Message]:
    """Return a message for each of the events that the subscription wants."""
    pattern = pattern_of(subscription)
    kind = subscription.kind
    rows_and_keys = [(row, event_key(event)) for row, event in events if is_of_kind(kind, event)]

    # The messages of a topic share few keys, so each key is matched and encoded once.
    keys = {key for _, key in rows_and_keys}
    templates = {key: _encode_template(queue_name, key) for key in keys if is_wanted(pattern, key)}
    return [_from_template(templates[key], row) for row, key in rows_and_keys if key in templates]


def _encode_template(queue_name: str, key: bytes) -> bytes:
    """Encode what all messages of this key have in common, which is everything but the offset."""
    return Message(key=key[:KEY_BYTES_MAX], order=ordering_digest(queue_name, key)).SerializeToString()


def _from_template(template: bytes, event_row: bytes) -> Message:
    message = Message.FromString(template)
    offset = message.place
    offset.revision, offset.sub = schema.split_event(event_row)
    return message


def ordering_digest(queue_name: str, key: bytes) -> bytes:
    """Return the digest by which a queue identifies the ordering key of `key`."""
    ordering_key = order_of(key)
    if not ordering_key:
        return UNORDERED
    return blake2b(b"%b\0%b" % (queue_name.encode(), ordering_key), digest_size=16).digest()


def narrow_to_ordering_key(key_range: KeyRange, key: bytes) -> KeyRange:
    """Return the part of `key_range` in which all keys with the same ordering key as `key` lie."""
    may_be_truncated = len(key) == KEY_BYTES_MAX
    if may_be_truncated:
        return key_range

    ordering_key = order_of(key)
    is_stream_prefix = ordering_key.endswith(b"/")
    end = schema.after(ordering_key) if is_stream_prefix else ordering_key + b"\0"
    low, high = key_range
    if high is not None:
        end = min(high, end)
    return max(low, ordering_key), end
