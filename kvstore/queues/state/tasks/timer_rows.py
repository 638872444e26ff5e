"""The row keys of timers, which sort by the time at which they are due. timers.py fires them.

t TIME NUMBER         -> KIND and a name   TIME is in nanoseconds; NUMBER makes the row unique
"""

from struct import Struct
from typing import Final

TIMERS: Final = b"t"  # the prefix of these rows

# The kinds of timers. The kind for schedules is defined in schedules.py.
DELIVERY: Final = b"d"  # a delayed task becomes ready
CLEAR: Final = b"c"  # the next batch of a subscription's old messages is removed, after a seek or deletion
DELETE: Final = b"f"  # a finished task is deleted
START_TIMEOUT: Final = b"l"  # the start timeout of a task expires
DEADLINE: Final = b"x"  # the deadline of a task passes
STAGED: Final = b"a"  # the next part of a staged group is created or discarded
RECEIPT: Final = b"r"  # the receipt of a submission is deleted
REDIRECT: Final = b"b"  # a redirect is deleted, unless its task still exists
GROUP_FAILED: Final = b"v"  # a task of a group was dead-lettered or cancelled, so the final task fails
JOURNAL: Final = b"j"  # the next entries of a deleted workflow run's journal are deleted
KEY_LIMIT: Final = b"k"  # the next keys of a queue are visited, after their limit was raised
SUCCESSOR: Final = b"n"  # a finished workflow run is replaced by the task that waits for its id

STEP_BYTES: Final = 2048  # bytes charged against timers.DUE_BYTES_MAX for each task that a timer handles
NO_TIMER: Final = 0  # the timer number that means "no timer"; real timers are numbered from 1

SECOND: Final = 1_000_000_000
MILLISECOND: Final = 1_000_000
NEVER: Final = 2**63 - 1  # the due time of a workflow run that waits without a timeout

_TIMER: Final = Struct(">cQQ")
_TIME_MAX: Final = 2**64 - 1  # later times, which old log entries may contain, are capped to fit the row key


def timer_row(time: int, number: int) -> bytes:
    return _TIMER.pack(TIMERS, max(0, min(time, _TIME_MAX)), number)


def timer_time(row: bytes) -> int:
    time: int = _TIMER.unpack(row)[1]
    return time


def timer_number(row: bytes) -> int:
    number: int = _TIMER.unpack(row)[2]
    return number


def timers_until(time: int) -> bytes:
    """Return the exclusive upper bound of the rows of timers that are due at `time`."""
    return timer_row(time + 1, number=0)
