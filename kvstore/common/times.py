"""Parses a point in the past: a revision, or a time, which is local time unless it names a zone.

1234        2026-12-18 18:00        2026-12-18 18:00 UTC        yesterday 18:00        tuesday        2h ago
"""

import re
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from typing import Final

from kvstore.common.durations import parse_duration

_AGO: Final = re.compile(r"((?:\d+ ?(?:s|m|h|d|w|(?:second|minute|min|hour|day|week)s?) ?)+)ago")
_UNIT_WORD: Final = re.compile(r"([smhdw])[a-z]*")
_ZONE: Final = re.compile(r"(.*\d|.*day|now) ?(z|utc|[+-]\d\d:?\d\d)")
_DAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_AHEAD: Final = timedelta(minutes=1)  # tolerated clock skew

EXAMPLES: Final = '1234 (a revision), "2026-12-18 18:00", "yesterday 18:00 UTC", "tuesday 9:30" or "2h ago"'


def parse_point(text: str, now: datetime) -> int | datetime:
    """Parse a revision or a time relative to `now`, which needs a time zone.

    Raises ValueError if the text is invalid or lies in the future.
    """
    words = " ".join(text.lower().split())
    if words.isascii() and words.isdecimal():
        return int(words)
    try:
        found = _time(words, now)
    except (ValueError, OverflowError):
        found = None
    if found is None:
        raise ValueError(f"{text!r} is not a revision or a time; use {EXAMPLES}")
    if found > now + _AHEAD:
        raise ValueError(f"{text!r} is in the future: {shown(found)}")
    return found


def _time(words: str, now: datetime) -> datetime | None:
    if words == "now":
        return now
    if ago := _AGO.fullmatch(words):
        return now - timedelta(seconds=parse_duration(_UNIT_WORD.sub(r"\1", ago[1]).replace(" ", "")))
    zone: tzinfo | None = None
    if found := _ZONE.fullmatch(words):
        words, zone = found[1], _zone(found[2])
    today = (now.astimezone(zone) if zone else now).date()
    day, _, clock = words.partition(" ")
    if day in _DAYS:
        date = today - timedelta(days=(today.weekday() - _DAYS.index(day)) % 7)
    elif day in ("today", "yesterday"):
        date = today - timedelta(days=day == "yesterday")
    elif ":" in day and not clock and "t" not in day:
        date, clock = today, day
    else:
        moment = datetime.fromisoformat(words.upper())
        return moment.replace(tzinfo=zone) if zone else moment.astimezone()
    moment = datetime.combine(date, time.fromisoformat(clock.zfill(5)) if clock else time())
    if day in _DAYS and moment > (now.astimezone(zone) if zone else now).replace(tzinfo=None) + _AHEAD:
        moment -= timedelta(weeks=1)  # today is that weekday, but the time is still to come
    return moment.replace(tzinfo=zone) if zone else moment.astimezone()


def _zone(text: str) -> tzinfo:
    if text in ("z", "utc"):
        return UTC
    offset = timedelta(hours=int(text[1:3]), minutes=int(text[-2:]))
    return timezone(-offset if text[0] == "-" else offset)


def shown(moment: datetime) -> str:
    """Format a time to the second, with its zone."""
    return f"{moment:%Y-%m-%d %H:%M:%S %Z}"


def shown_ns(time_ns: int) -> str:
    """Format a cluster timestamp in the local time zone."""
    return shown(datetime.fromtimestamp(time_ns // 10**9, UTC).astimezone()) if time_ns else "at an unknown time"
