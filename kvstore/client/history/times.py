"""The times that the history's calls take: a `datetime` with a time zone, or Unix time in nanoseconds."""

from datetime import UTC, datetime, timedelta
from typing import Final, TypeAlias

Time: TypeAlias = datetime | int
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def nanoseconds(time: Time | None) -> int:
    """Convert a time to Unix nanoseconds, or None to 0."""
    if not isinstance(time, datetime):
        return time or 0
    if time.tzinfo is None:
        raise ValueError(f"{time} has no time zone")
    return (time - _EPOCH) // timedelta(microseconds=1) * 1000
