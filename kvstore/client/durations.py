"""Converts the durations and times that callers give to the milliseconds of a request."""

from datetime import datetime, timedelta
from decimal import Decimal
from numbers import Real
from typing import Final, TypeAlias

from kvstore.client.errors import InvalidRequest
from kvstore.common.durations import DURATION_MS_MAX

Duration: TypeAlias = float | timedelta  # a number is in seconds

DURATION_SECONDS_MAX: Final = DURATION_MS_MAX // 1000


class InvalidOption(InvalidRequest, ValueError, TypeError):
    """An option cannot work, so no request was sent. It is also a `ValueError` and a `TypeError`."""


class ChangedData(InvalidOption):
    """Data can be written as JSON, but its receiver would get something else."""


def duration_ms(option: str, value: object) -> int:
    """Convert seconds or a `timedelta`. Raises `InvalidOption`, naming the option, for anything else."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else _number(value)
    if seconds is None or not 0 <= seconds <= DURATION_SECONDS_MAX:
        raise InvalidOption(f"{option} must be a number of seconds or a timedelta, from 0 to 100 years, not {value!r}")
    if not seconds:
        return 0
    return max(round(1000 * seconds), 1)  # 0 would select the option's default


def time_ms(option: str, value: object) -> int:
    """Convert Unix time or a `datetime`. Raises `InvalidOption`, naming the option, for anything else."""
    if isinstance(value, datetime) and value.utcoffset() is None:
        raise InvalidOption(f"{option} must have a time zone, such as tzinfo=UTC, but is {value!r}")
    seconds = value.timestamp() if isinstance(value, datetime) else _number(value)
    if seconds is None or not 0 <= seconds <= DURATION_SECONDS_MAX:
        raise InvalidOption(f"{option} must be a datetime or Unix time in seconds, from 1970 to 2069, not {value!r}")
    return round(1000 * seconds)


def _number(value: object) -> float | None:
    """Return the value as a float. Text is accepted because options often come from environment variables."""
    if isinstance(value, bool) or not isinstance(value, Real | Decimal | str):
        return None
    try:
        return float(value)
    except ValueError, OverflowError:
        return None
