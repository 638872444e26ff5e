"""Computes the next run of a schedule.

Only the proposing member evaluates cron expressions, since the members' time zone data may differ.
"""

from datetime import UTC, datetime
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import TaskSchedule

EVERY_MS_MIN: Final = 1000
CRON_BYTES_MAX: Final = 1024
TIME_ZONE_BYTES_MAX: Final = 255
NEXT_MS_MAX: Final = 7_000_000_000_000  # the latest run time, in the year 2191; timers hold nanoseconds in 63 bits


def too_long(schedule: TaskSchedule) -> str:
    """Return an error message if a text field of the schedule is too long to parse, or "" otherwise."""
    for name, text, most in (
        ("cron", schedule.cron, CRON_BYTES_MAX),
        ("time_zone", schedule.time_zone, TIME_ZONE_BYTES_MAX),
    ):
        if len(text.encode()) > most:
            return f"{name} must have at most {most} bytes"
    return ""


def first_time(wanted: TaskSchedule, stored: TaskSchedule | None, now_ms: int, offset_ms: int) -> int:
    """Return the next run time of a schedule that is being set. Raises KvError if the schedule is invalid.

    Programs set their schedules at each start. Setting an unchanged schedule must therefore neither cancel a run that
    is due nor postpone the next run.
    """
    following = next_time(wanted, now_ms, offset_ms)
    _zone(wanted.time_zone)  # Validate the time zone even for an interval schedule, which does not use it.
    if stored is None or not stored.next_ms or _calendar(stored) != _calendar(wanted):
        return following
    return min(stored.next_ms, following) if wanted.every_ms or stored.next_ms <= now_ms else following


def _calendar(schedule: TaskSchedule) -> tuple[str, str, int]:
    return schedule.cron, schedule.time_zone, schedule.every_ms


def next_time(schedule: TaskSchedule, after_ms: int, offset_ms: int = 0) -> int:
    """Return the schedule's first run time after `after_ms`. Raises KvError if the schedule is invalid.

    The argument and the result are log times, which are `offset_ms` ahead of the calendar
    (mvcc/history/time_corrections.py). Missed runs are not made up for: after a pause of days, one task is created, and
    then the schedule continues normally.
    """
    if reason := too_long(schedule):
        raise _bad(reason)
    if bool(schedule.cron) == bool(schedule.every_ms):
        raise _bad("a schedule needs either `cron` or `every_ms`")
    if schedule.every_ms:
        found = _next_interval(schedule, after_ms)
    else:
        found = _next_cron(schedule, after_ms - offset_ms) + offset_ms
    if found > NEXT_MS_MAX:
        raise _bad("the next time of the schedule is too far in the future")
    return found


def _next_interval(schedule: TaskSchedule, after_ms: int) -> int:
    if schedule.every_ms < EVERY_MS_MIN:
        raise _bad(f"an interval must be at least one second, not {schedule.every_ms} ms")
    before = schedule.next_ms or after_ms
    return before + schedule.every_ms * max(1, (after_ms - before) // schedule.every_ms + 1)


def _next_cron(schedule: TaskSchedule, after_ms: int) -> int:
    if len(schedule.cron.split()) != 5:
        raise _bad(f"cron needs five fields (minute hour day month weekday), not {schedule.cron!r}")
    zone = _zone(schedule.time_zone)
    try:
        moments = CronSim(schedule.cron, datetime.fromtimestamp(after_ms // 1000, UTC).astimezone(zone))
        # Skip times that are already past. When an hour repeats at the end of daylight saving time, cronsim returns the
        # first occurrence of a time, which may be in the past.
        return next(found for moment in moments if (found := int(moment.timestamp()) * 1000) > after_ms)
    except CronSimError as error:
        raise _bad(f"cron {schedule.cron!r}: invalid {str(error).removeprefix('Bad ')}") from None
    except StopIteration:
        raise _bad(f"cron {schedule.cron!r} never matches in the next 50 years") from None
    except Exception:  # cronsim raises arbitrary built-in exceptions for some malformed lines
        raise _bad(f"cron {schedule.cron!r} is invalid") from None


def _zone(name: str) -> ZoneInfo:
    try:
        return ZoneInfo(name or "UTC")
    except Exception:  # ZoneInfo uses the name as a path and as a module, so many errors are possible
        raise _bad(f"unknown time zone {name!r}; use a name such as Europe/Berlin") from None


def _bad(text: str) -> KvError:
    return KvError(Code.INVALID_ARGUMENT, f"kvstore: {text}")
