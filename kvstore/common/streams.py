"""The keys of an event stream, on which clients and members agree.

    accounts/7/0000000000000002    the second event of the stream accounts/7
    kvstore/streams/accounts/7     the *version key*, whose value is 2

A stream's version is the higher of the number in its version key and that of its last event. The version key lags
behind if a writer has put only the events, and it is ahead if the last events were deleted.
"""

from typing import Final

from kvstore.common.reserved import STREAM_KEYS

STREAM_NAME_BYTES_MAX: Final = 1024  # in a transaction's append, where the member copies the name into each key
# Event numbers stay below this bound, so their 16 digits begin with four zeros. The zeros distinguish events from most
# other keys under the stream's prefix.
EVENTS_MAX: Final = 10**12
_DIGITS: Final = 16


def version_key(stream: bytes) -> bytes:
    return STREAM_KEYS + stream


def event_key(stream: bytes, number: int) -> bytes:
    return b"%b/%0*d" % (stream, _DIGITS, number)


def event_range(stream: bytes) -> tuple[bytes, bytes]:
    """Return the range [low, high) that holds all events of a stream. Other keys may lie among them."""
    return event_key(stream, 0), event_key(stream, EVENTS_MAX)


def event_number(stream: bytes, key: bytes) -> int:
    """Return the number of the stream's event that has this key, or 0 if it is any other key."""
    prefix, _, digits = key.rpartition(b"/")
    if prefix != stream or len(digits) != _DIGITS or not digits.isdigit():
        return 0
    number = int(digits)
    return number if number < EVENTS_MAX else 0


def belongs_to(stream: bytes, key: bytes) -> bool:
    """Whether an append to the stream may write the key."""
    return key == version_key(stream) or event_number(stream, key) > 0
