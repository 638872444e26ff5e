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
    if len(schedule.cron.encode()) > CRON_BYTES_MAX:
        return f"cron must have at most {CRON_BYTES_MAX} bytes"
    if len(schedule.time_zone.encode()) > TIME_ZONE_BYTES_MAX:
        return f"time_zone must have at most {TIME_ZONE_BYTES_MAX} bytes"
    return ""


def first_time(schedule: TaskSchedule, stored: TaskSchedule | None, now_ms: int, offset_ms: int) -> int:
    """Return the next run time of a schedule that is being set. Raises KvError if the schedule is invalid.

    Programs set their schedules at each start. Setting an unchanged schedule must therefore neither cancel a run that
    is due nor postpone the next run.
    """
    next_ms = next_time(schedule, now_ms, offset_ms)
    _zone(schedule.time_zone)  # Validate the time zone even for an interval schedule, which does not use it.
    if stored is None or not stored.next_ms:  # the schedule is new, or has no next run
        return next_ms
    if _timing(stored) != _timing(schedule):
        return next_ms

    is_due = stored.next_ms <= now_ms
    if schedule.every_ms or is_due:
        return min(stored.next_ms, next_ms)
    return next_ms


def _timing(schedule: TaskSchedule) -> tuple[str, str, int]:
    return schedule.cron, schedule.time_zone, schedule.every_ms


def next_time(schedule: TaskSchedule, after_ms: int, offset_ms: int = 0) -> int:
    """Return the schedule's first run time after `after_ms`. Raises KvError if the schedule is invalid.

    The argument and the result are log times, which are `offset_ms` ahead of the calendar
    (mvcc/history/time_corrections.py). Missed runs are not made up for: after a pause of days, one task is created, and
    then the schedule continues normally.
    """
    if reason := too_long(schedule):
        raise _invalid(reason)
    has_both_or_neither = bool(schedule.cron) == bool(schedule.every_ms)
    if has_both_or_neither:
        raise _invalid("a schedule needs either `cron` or `every_ms`")

    if schedule.every_ms:
        next_ms = _next_interval(schedule, after_ms)
    else:
        next_ms = _next_cron(schedule, after_ms - offset_ms) + offset_ms
    if next_ms > NEXT_MS_MAX:
        raise _invalid("the next time of the schedule is too far in the future")
    return next_ms


def _next_interval(schedule: TaskSchedule, after_ms: int) -> int:
    if schedule.every_ms < EVERY_MS_MIN:
        raise _invalid(f"an interval must be at least one second, not {schedule.every_ms} ms")
    last_ms = schedule.next_ms or after_ms  # a schedule without a run yet counts from `after_ms`
    missed_runs = max((after_ms - last_ms) // schedule.every_ms, 0)
    return last_ms + (missed_runs + 1) * schedule.every_ms


def _next_cron(schedule: TaskSchedule, after_ms: int) -> int:
    if len(schedule.cron.split()) != 5:
        raise _invalid(f"cron needs five fields (minute hour day month weekday), not {schedule.cron!r}")
    zone = _zone(schedule.time_zone)
    try:
        start = datetime.fromtimestamp(after_ms // 1000, UTC).astimezone(zone)
        times_ms = (int(moment.timestamp()) * 1000 for moment in CronSim(schedule.cron, start))
        # Skip times that are already past. When an hour repeats at the end of daylight saving time, cronsim returns the
        # first occurrence of a time, which may be in the past.
        return next(time_ms for time_ms in times_ms if time_ms > after_ms)
    except CronSimError as error:
        raise _invalid(f"cron {schedule.cron!r}: invalid {str(error).removeprefix('Bad ')}") from None
    except StopIteration:
        raise _invalid(f"cron {schedule.cron!r} never matches in the next 50 years") from None
    except Exception:  # cronsim raises arbitrary built-in exceptions for some malformed lines
        raise _invalid(f"cron {schedule.cron!r} is invalid") from None


def _zone(name: str) -> ZoneInfo:
    try:
        return ZoneInfo(name or "UTC")
    except Exception:  # ZoneInfo uses the name as a path and as a module, so many errors are possible
        raise _invalid(f"unknown time zone {name!r}; use a name such as Europe/Berlin") from None


def _invalid(text: str) -> KvError:
    return KvError(Code.INVALID_ARGUMENT, f"kvstore: {text}")
