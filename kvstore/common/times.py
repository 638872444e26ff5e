"""Parses a point in the past: a revision, or a time, which is local time unless it names a zone.

1234        2026-12-18 18:00        2026-12-18 18:00 UTC        yesterday 18:00        tuesday        2h ago

Text that has two plausible meanings is refused. The grammar is spelled out here because `datetime.fromisoformat`
guesses: it reads 18.30 as 18:00:00.3, and 2026-01-05-18:00 as a date with an offset.
"""

import re
import zoneinfo
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final

from kvstore.common.durations import parse_duration

# Such as "2h ago" or "1 day 30 min ago". All patterns apply to lower-case text with single spaces.
_AGO: Final = re.compile(r"(?P<duration>(?:\d+ ?(?:s|m|h|d|w|(?:second|minute|min|hour|day|week)s?) ?)+)ago")
_UNIT_WORD: Final = re.compile(r"([smhdw])[a-z]*")  # a unit such as "hours", and its first letter
_REVISION: Final = re.compile(r"rev(?:ision)? ?(?P<number>[0-9]+)")  # such as "rev1234" or "revision 1234"
_UNIX_TIME: Final = re.compile(r"@([0-9]+)(?:\.([0-9]+))?")  # such as "@1797616800.25"
_WEEKDAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_TIME: Final = re.compile(
    r"""
    # An optional day
    (?:
        (?P<day>
            [a-z]+day                       # today, yesterday, tuesday
          | \d{4}[-/.]\d\d?[-/.]\d\d?       # 2026-12-18
          | \d\d?[-/.]\d\d?[-/.]\d{4}       # 18.12.2026, 12/18/2026
          | \d{8}                           # 20261218
          | \d{4}-?w\d\d-?\d                # 2026-w51-5, an ISO week date
        )
        (?:
            ,?\ (?:at\ )?                   # then " ", ", " or " at "
          | [t_](?=\d)                      # or the "t" of 2026-12-18t18:00
          | (?=z$|utc$)                     # or only a zone, as in 2026-12-18z
          | $
        )
    )?
    # An optional time of day, with the same separator between all its parts
    (?:
        (?P<hour>\d\d?)
        (?:
            (?P<separator>
                [:.]                        # 18:30, 18.30
              | -(?=\d\d-\d\d(?:\.\d+)?z)   # 18-30-00z; without the "z", a hyphen begins an offset
              | (?<=\d\d)                   # 1830
            )
            (?P<minute>\d\d)
            (?: (?P=separator) (?P<second>\d\d) (?: [.,](?P<fraction>\d+) )? )?
        )?
        (?: \ ?(?P<am_pm>[ap]m)\b )?
    )?
    # An optional zone: z, cest, europe/berlin, +01:00, utc-5
    \ ?(?P<zone> z | [a-z]{3,5} | [a-z]+/[a-z0-9_/+-]+ | (?:utc|gmt)?[+-][\d:]+ )?
    """,
    re.VERBOSE | re.ASCII,
)
_OFFSET: Final = re.compile(r"(?:utc|gmt)?([+-])(0?\d|1[0-4])(?::?([0-5]\d))?")  # such as "+01:00" or "utc-5"
# Hours east of UTC. An ambiguous abbreviation, such as CST or IST, is accepted only if it names the local zone.
_ZONES: Final = {
    "wet": 0,
    "west": 1,
    "cet": 1,
    "cest": 2,
    "eet": 2,
    "eest": 3,
    "jst": 9,
    "kst": 9,
    "aest": 10,
    "aedt": 11,
    "est": -5,
    "edt": -4,
    "mst": -7,
    "mdt": -6,
    "pst": -8,
    "pdt": -7,
}
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_UNIX_SECONDS_MIN: Final = 1_577_836_800  # the start of 2020; a smaller number is a revision
_CLOCK_SKEW_MAX: Final = timedelta(minutes=1)  # a time may be this far in the future

EXAMPLES: Final = '1234 (a revision), "2026-12-18 18:00", "yesterday 18:00 UTC", "tuesday 9:30" or "2h ago"'


class _Ambiguous(ValueError):
    """The text is well formed but does not name exactly one point. The message is shown after the quoted text."""


def parse_point(text: str, now: datetime) -> int | datetime:
    """Parse a revision or a time relative to `now`, which needs a time zone.

    Raises ValueError if the text is invalid, is ambiguous or lies in the future.
    """
    try:
        point = _parse_revision_or_time(" ".join(text.lower().split()), now)
    except _Ambiguous as error:
        raise ValueError(f"{text!r} {error}") from None
    except ValueError, OverflowError:
        raise ValueError(f"{text!r} is not a revision or a time; use {EXAMPLES}") from None
    if isinstance(point, datetime) and point > now + _CLOCK_SKEW_MAX:
        raise ValueError(f"{text!r} is in the future: {shown(point)}")
    return point


def _parse_revision_or_time(words: str, now: datetime) -> int | datetime:
    if words.isascii() and words.isdecimal():
        return _parse_number(int(words), now)
    if revision := _REVISION.fullmatch(words):
        return int(revision["number"])
    if unix := _UNIX_TIME.fullmatch(words):
        seconds, fraction = unix.groups()
        since_epoch = timedelta(seconds=int(seconds), microseconds=_microseconds(fraction))
        return (_EPOCH + since_epoch).astimezone()
    if words == "now":
        return now
    if ago := _AGO.fullmatch(words):
        duration = _UNIT_WORD.sub(r"\1", ago["duration"]).replace(" ", "")  # "2 hours 5 min" becomes "2h5m"
        return now - timedelta(seconds=parse_duration(duration))

    parts = _TIME.fullmatch(words)
    if parts is None:
        raise ValueError(words)
    # A bare number with a zone, such as "18 utc", is not accepted as a time.
    is_clearly_time = parts["day"] or parts["separator"] or parts["am_pm"]
    if not is_clearly_time:
        raise ValueError(words)
    return _parse_datetime(parts, now)


def _parse_number(number: int, now: datetime) -> int | datetime:
    """Decide whether a number is a revision or a Unix time.

    A time in milliseconds, microseconds or nanoseconds is unambiguous, because no revision gets that large.
    """
    latest = (now + timedelta(days=366)).timestamp()
    if _UNIX_SECONDS_MIN <= number <= latest:
        raise _Ambiguous(f"could be a Unix time or a revision; write @{number} or rev{number}")
    for units_per_second in (10**3, 10**6, 10**9):
        if _UNIX_SECONDS_MIN <= number // units_per_second <= latest:
            return (_EPOCH + timedelta(microseconds=number * 10**6 // units_per_second)).astimezone()
    return number


def _parse_datetime(parts: re.Match[str], now: datetime) -> datetime:
    zone_name = parts["zone"] or ""
    zone = _parse_zone(zone_name)  # None is the local zone, as for `astimezone`
    wall = _wall_time(parts, now.astimezone(zone).replace(tzinfo=None))

    moments = _moments_showing(wall, zone, is_date_only=not parts["hour"])
    if not moments:
        raise _Ambiguous("does not exist, because the clocks were set forward then; give the time in UTC")

    names_local_zone = zone_name and zone is None
    if names_local_zone:  # an abbreviation such as "cest" must be the one that applied at that time
        local = moments[0]
        moments = [moment for moment in moments if _abbreviation(moment) == zone_name]
        if not moments:
            raise _Ambiguous(f"is ambiguous, because local time was {local:%Z} then; write {local:%Z} or an offset")

    if len(moments) > 1:
        first, second = moments
        raise _Ambiguous(f"occurred twice, because the clocks were set back; add {first:%z} or {second:%z}")
    return moments[0]


def _wall_time(parts: re.Match[str], wall_now: datetime) -> datetime:
    """Return the date and the time of day, without a zone."""
    day = parts["day"] or "today"
    wall = datetime.combine(_parse_date(day, wall_now.date()), _parse_time_of_day(parts))
    if day in _WEEKDAYS and wall > wall_now + _CLOCK_SKEW_MAX:
        wall -= timedelta(weeks=1)  # that time has not come yet today, so use the same weekday last week
    return wall


def _moments_showing(wall: datetime, zone: tzinfo | None, *, is_date_only: bool) -> list[datetime]:
    """Return when the zone's clocks showed `wall`. Around a daylight saving change, that may be twice or never."""
    # `fold` selects the offset from before (0) or after (1) a change of the clocks.
    timestamps = {wall.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1)}
    candidates = [datetime.fromtimestamp(timestamp, UTC).astimezone(zone) for timestamp in sorted(timestamps)]
    moments = [moment for moment in candidates if moment.replace(tzinfo=None) == wall]
    if not is_date_only:
        return moments

    # A date alone means the day's start, even if the clocks change at midnight.
    if moments:
        return [moments[0]]
    return [candidates[-1]]  # midnight was skipped, so the day began when the clocks jumped


def _parse_date(day: str, today: date) -> date:
    if day in _WEEKDAYS:
        return today - timedelta(days=(today.weekday() - _WEEKDAYS.index(day)) % 7)
    if day == "today":
        return today
    if day == "yesterday":
        return today - timedelta(days=1)
    if "w" in day or day.isdecimal():  # 2026-w51-5 or 20261218
        return date.fromisoformat(day.upper())
    return _parse_numeric_date(day)


def _parse_numeric_date(day: str) -> date:
    """Parse three numbers, whose order must be evident."""
    first, second, third = map(int, re.split(r"[-/.]", day))
    is_year_first = day[:4].isdecimal()
    if is_year_first:
        return date(year=first, month=second, day=third)
    is_day_first = "." in day or first > 12
    if is_day_first or first == second:
        return date(year=third, month=second, day=first)
    if second > 12:
        return date(year=third, month=first, day=second)
    raise _Ambiguous(f"is ambiguous; write {date(third, first, second)} or {date(third, second, first)}")


def _parse_time_of_day(parts: re.Match[str]) -> time:
    hour, minute, second = (int(parts[name] or 0) for name in ("hour", "minute", "second"))
    if parts["am_pm"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour %= 12
        if parts["am_pm"] == "pm":
            hour += 12
    elif parts["separator"] == "." and not parts["day"]:
        # "18.12" may also be a day and a month, in either order. The smaller number would have to be a valid month.
        could_be_date = 1 <= min(hour, minute) <= 12 and minute <= 31
        if could_be_date:
            raise _Ambiguous("could be a date or a time of day; write a date as 2026-12-18 and a time as 18:00")
    return time(hour, minute, second, _microseconds(parts["fraction"]))


def _microseconds(fraction: str | None) -> int:
    """Convert the digits after a decimal point: "25" is 250,000 microseconds."""
    if not fraction:
        return 0
    return int(fraction.ljust(6, "0")[:6])


def _parse_zone(name: str) -> tzinfo | None:
    """Return the zone with this name. Return None for local time: no name, or an abbreviation of the local zone."""
    if offset := _OFFSET.fullmatch(name):
        sign, hours, minutes = offset.groups(default="0")
        distance = timedelta(hours=int(hours), minutes=int(minutes))
        return timezone(-distance if sign == "-" else distance)
    if name in ("z", "utc", "gmt"):
        return UTC
    if not name or name in _local_abbreviations():
        return None
    if name in _ZONES:
        return timezone(timedelta(hours=_ZONES[name]), name.upper())
    if "/" in name:
        for known in zoneinfo.available_timezones():
            if known.lower() == name:
                return zoneinfo.ZoneInfo(known)
    raise _Ambiguous(
        "has an unknown or ambiguous zone; use UTC, an offset such as +01:00, or a name like Europe/Berlin"
    )


def _local_abbreviations() -> list[str]:
    """Return the local zone's names in winter and in summer."""
    year = datetime.now(UTC).year
    return [_abbreviation(datetime(year, month, 1).astimezone()) for month in (1, 7)]


def _abbreviation(moment: datetime) -> str:
    return (moment.tzname() or "").lower()


def shown(moment: datetime) -> str:
    """Format a time to the second, with its zone."""
    return f"{moment:%Y-%m-%d %H:%M:%S %Z}"


def shown_ns(time_ns: int) -> str:
    """Format a cluster timestamp in the local time zone."""
    if not time_ns:
        return "at an unknown time"
    return shown(datetime.fromtimestamp(time_ns // 10**9, UTC).astimezone())


def last_nanosecond(moment: datetime) -> int:
    """Return the last nanosecond of the microsecond `moment`, as a cluster timestamp.

    The times of changes are stored in nanoseconds but printed in microseconds. Rounding up ensures that the state at a
    change's printed time includes that change.
    """
    return (moment - _EPOCH) // timedelta(microseconds=1) * 1000 + 999
