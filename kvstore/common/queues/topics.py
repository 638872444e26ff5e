"""Topics: messages as changes of ordinary keys.

    kvstore/topics/NAME/KEY       the newest message of this key; those before it are in the history
    kvstore/topics/NAME:ids/ID    a message with this id has been published
    kvstore/topics/NAME:compared  a write has compared a key of the topic, so a full store keeps its keys

A message without headers is stored unchanged as the key's value. Headers are stored in front of the message, as a NUL
byte, a JSON object and a line feed.
"""

import json
import re
from collections.abc import Mapping
from typing import Final

from kvstore.common.reserved import RECLAIM, TOPIC_KEYS

NAME_BYTES_MAX: Final = 128
UNREAD_MAX: Final = 10_000  # the count of a subscription's unread changes stops here
_NAME: Final = re.compile(r"[^/:*?\[\]\x00-\x20\x7f]+")  # no spaces, control characters or /:*?[]
_PATTERN: Final = re.compile(r"[^/:\[\]\x00-\x20\x7f]+")  # the same, but * and ? are allowed
# Matches the wildcards of NATS, MQTT, AMQP and SQL, shell braces, and the special characters of regular expressions.
_FOREIGN_WILDCARD: Final = re.compile(
    r"(?:^|(?<=[._*-]))[>#+%](?=$|[._-])"  # a whole segment, as in orders.+.paid
    r"|[>%]$"  # orders%
    r"|\{.*,.*\}"  # orders.{new,paid}
    r"|^\^|\$$"  # ^orders or orders$
    r"|\\|\|"  # a backslash or a vertical bar
)
_WITH_HEADERS: Final = b"\0{"
_STREAM_EVENT: Final = re.compile(rb"(?P<stream>.*/)\d{16}", re.DOTALL)  # such as b"cart/7/0000000000000012"


def check_name(topic: str) -> None:
    """Raise ValueError if the topic's name is invalid."""
    if not _NAME.fullmatch(topic) or len(topic.encode()) > NAME_BYTES_MAX:
        raise ValueError(
            f"a topic name must have 1 to {NAME_BYTES_MAX} bytes and no spaces, control characters or /:*?[], "
            f"but got {topic[:NAME_BYTES_MAX]!r}"
        )


def topic_key(topic: str, key: bytes = b"") -> bytes:
    """Return the store key for a topic's messages with the message key `key`. Raises ValueError."""
    check_name(topic)
    return b"%b%b/%b" % (TOPIC_KEYS, topic.encode(), key)


def pattern_prefix(pattern: str) -> bytes:
    """Return the prefix of the store keys of all topics that match a name or pattern. Raises ValueError."""
    if not _PATTERN.fullmatch(pattern) or len(pattern.encode()) > NAME_BYTES_MAX:
        raise ValueError(f"not a topic name or a pattern with * and ?: {pattern[:NAME_BYTES_MAX]!r}")
    before_wildcard = re.split(r"[*?]", pattern)[0]
    prefix = TOPIC_KEYS + before_wildcard.encode()
    if before_wildcard == pattern:  # there is no wildcard
        prefix += b"/"
    return prefix


def foreign_syntax(pattern: str) -> str:
    """Return an error message if the pattern seems to use another system's wildcards, or "" if it does not.

    Those characters are legal in topic names, so callers still accept the pattern if a topic has exactly that name.
    """
    match = _FOREIGN_WILDCARD.search(pattern)
    if match is None:
        return ""
    return (
        f"{match[0]!r} has no special meaning in {pattern!r}, and no topic has this name; "
        "the wildcards are * for any text and ? for any character, as in orders.*"
    )


def id_key(topic: str, id_: str) -> bytes:
    """Return the store key which records that a message with this id has been published."""
    check_name(topic)
    return b"%b%b:ids/%b" % (TOPIC_KEYS, topic.encode(), id_.encode())


def compared_key(key: bytes) -> bytes:
    """Return the store key which records that a key of this key's topic has been compared, or b"" without a topic."""
    prefix = topic_prefix(key)
    return prefix and prefix.removesuffix(b"/") + b":compared"


def split_key(key: bytes) -> tuple[str, bytes] | None:
    """Split a store key into the topic name and the message key. Return None if it is not a topic's key."""
    if not key.startswith(TOPIC_KEYS):
        return None
    topic, slash, message_key = key.removeprefix(TOPIC_KEYS).partition(b"/")
    if not slash or b":" in topic:
        return None
    return topic.decode(errors="replace"), message_key


def topic_prefix(key: bytes) -> bytes:
    """Return the prefix of the topic that a store key belongs to, or b"" if the key is not that of a message."""
    topic_and_key = split_key(key)
    if topic_and_key is None:
        return b""
    _, message_key = topic_and_key
    return key.removesuffix(message_key)


def is_reclaim(user: str, request_id: str) -> bool:
    """Whether this user and request ID mark a deletion that the cluster made to free space.

    Such a deletion is not a message. The request ID alone is not proof, because any client can set it. So the user must
    also be root, which is the user of members' internal requests.
    """
    return request_id == RECLAIM and user == "root"


def encode(value: bytes, headers: Mapping[str, str]) -> bytes:
    """Return the value under which a message with these headers is stored."""
    # A message that itself begins like headers gets empty headers in front, so that `decode` does not misread it.
    if not headers and not value.startswith(_WITH_HEADERS):
        return value
    return b"\0%b\n%b" % (json.dumps(dict(headers), separators=(",", ":")).encode(), value)


def decode(value: bytes) -> tuple[bytes, dict[str, str]]:
    """Return the message and its headers. Bytes that only resemble headers are part of the message."""
    if not value.startswith(_WITH_HEADERS):
        return value, {}
    head, line_feed, body = value[1:].partition(b"\n")  # skips the NUL
    if not line_feed:
        return value, {}

    try:
        headers = json.loads(head)
    except ValueError, RecursionError:  # deeply nested JSON raises RecursionError
        return value, {}
    if isinstance(headers, dict) and all(isinstance(text, str) for text in headers.values()):
        return body, headers
    return value, {}


def order_of(key: bytes) -> bytes:
    """Return a message's ordering key, or b"" if it has none.

    Messages with the same ordering key are consumed one at a time. Messages published without a key have no ordering.
    The events of one event stream have numbers as keys, and all share one ordering key.
    """
    topic_and_key = split_key(key)
    if topic_and_key is not None:
        _, message_key = topic_and_key
        if not message_key:
            return b""
    event = _STREAM_EVENT.fullmatch(key)
    return event["stream"] if event else key
