"""The longest allowed duration, and the syntax of durations in settings and options: Go's, plus days and weeks."""

import re
from contextlib import suppress
from typing import Final

# 100 years, so that a time plus a duration fits into 64 bits of nanoseconds. This limit affects how log entries are
# applied, so all members must agree on it.
DURATION_MS_MAX: Final = 100 * 365 * 86_400_000

_DAY: Final = 86400.0
UNIT_SECONDS: Final = {
    "ns": 1e-9,
    "us": 1e-6,
    "µs": 1e-6,
    "ms": 1e-3,
    "s": 1.0,
    "m": 60.0,
    "h": 3600.0,
    "d": _DAY,
    "w": 7 * _DAY,
}
_PART: Final = re.compile(r"([0-9]{1,20}(?:\.[0-9]+)?)(ns|us|µs|ms|s|m|h|d|w)")
_DURATION: Final = re.compile(f"(?:{_PART.pattern})+")


def parse_duration(text: str) -> float:
    """Return the seconds in a duration such as 500ms, 1h30m or 30d. Raises ValueError, also if a unit is missing."""
    if not _DURATION.fullmatch(text):
        raise ValueError(f"{text!r} is not a duration such as 500ms, 10m, 1h30m or 30d")
    return sum(float(number) * UNIT_SECONDS[unit] for number, unit in _PART.findall(text))


def parse_seconds(text: str) -> float:
    """Like `parse_duration`, but a number without a unit means seconds. Raises ValueError."""
    with suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    return parse_duration(text)
