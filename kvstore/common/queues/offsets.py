"""The keys of an ordered subscription, which its subscribers and the cluster share.

kvstore/subscriptions/NAME              the offset: the revision and position of the last processed change
kvstore/subscriptions/NAME/LEASE        the lock: the oldest key is that of the active subscriber
kvstore/subscriptions/NAME<tab>attempts the failed attempts of changes after the offset; no name has a tab
"""

import re
from typing import Final

from kvstore.common.reserved import SUBSCRIPTION_KEYS

Offset = tuple[int, int]  # a revision, and the position of a change within it

END_OF_REVISION: Final = 2**32 - 1  # higher than the position of any change in a revision
_OFFSET: Final = re.compile(rb"\s*(\d{1,18})\s+(\d{1,10})\s*")  # such as b"1234 0"


def offset_key(name: str) -> bytes:
    return SUBSCRIPTION_KEYS + name.encode()


def lock_prefix(name: str) -> bytes:
    return offset_key(name) + b"/"


def attempts_key(name: str) -> bytes:
    return offset_key(name) + b"\tattempts"


def next_revision(offset: Offset) -> int:
    """Return the first revision that may have a change after this offset."""
    revision, position = offset
    return revision + 1 if position == END_OF_REVISION else revision


def encode_offset(offset: Offset) -> bytes:
    return b"%d %d" % offset


def decode_offset(value: bytes) -> Offset | None:
    """Decode a stored offset. Return None if the value is not an offset."""
    match = _OFFSET.fullmatch(value)
    if match is None:
        return None
    revision, position = map(int, match.groups())
    return revision, min(position, END_OF_REVISION)
