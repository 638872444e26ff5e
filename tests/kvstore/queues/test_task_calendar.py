"""Tests when schedules fire, including across daylight saving time changes and after a pause."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import TaskSchedule
from kvstore.queues.timers import cron as task_calendar
from kvstore.queues.timers.cron import next_time

BERLIN = ZoneInfo("Europe/Berlin")


def times(schedule: TaskSchedule, begin: datetime, count: int) -> list[str]:
    found = []
    at = int(begin.timestamp() * 1000)
    for _ in range(count):
        at = schedule.next_ms = next_time(schedule, at)
        found.append(f"{datetime.fromtimestamp(at / 1000, BERLIN):%m-%d %H:%M}")
    return found


def test_cron_schedule_follows_local_wall_clock_time() -> None:
    daily = TaskSchedule(cron="30 12 * * *", time_zone="Europe/Berlin")
    assert times(daily, datetime(2026, 10, 24, tzinfo=BERLIN), 3) == ["10-24 12:30", "10-25 12:30", "10-26 12:30"]
    assert next_time(daily, 0) == (11 * 60 + 30) * 60_000


def test_time_skipped_or_repeated_by_daylight_saving_fires_once() -> None:
    night = TaskSchedule(cron="30 2 * * *", time_zone="Europe/Berlin")
    assert times(night, datetime(2026, 3, 28, tzinfo=BERLIN), 3) == ["03-28 02:30", "03-29 03:00", "03-30 02:30"]
    assert times(night, datetime(2026, 10, 25, tzinfo=BERLIN), 2) == ["10-25 02:30", "10-26 02:30"]


def test_interval_schedule_keeps_its_phase_after_a_pause() -> None:
    every = TaskSchedule(every_ms=10_000)
    assert next_time(every, 3000) == 13_000
    every.next_ms = 13_000
    assert next_time(every, 13_000) == 23_000
    assert next_time(every, 13_100) == 23_000
    assert next_time(every, 57_000) == 63_000


@pytest.mark.parametrize("zone", ["Europe/Berlin", "Australia/Lord_Howe", "America/Havana"])
@pytest.mark.parametrize("cron", ["0,59 0-3 * * *", "0-59 0-2 * * *", "30 2 * * *", "*/7 * * * *", "* 1 * * *"])
def test_next_run_is_in_the_future_around_daylight_saving_changes(zone: str, cron: str) -> None:
    schedule = TaskSchedule(cron=cron, time_zone=zone)
    quarter = 900
    begin = int(datetime(2027, 1, 1, tzinfo=UTC).timestamp())
    hours = range(begin, begin + 365 * 86_400, 3600)
    offsets = [datetime.fromtimestamp(hour, ZoneInfo(zone)).utcoffset() for hour in hours]
    changes = [hour for hour, before, after in zip(hours[1:], offsets, offsets[1:], strict=False) if before != after]
    assert len(changes) == 2
    for change in changes:
        for second in range(change - 8 * quarter, change + 8 * quarter, quarter):
            assert 0 < next_time(schedule, second * 1000) - second * 1000 <= 25 * 3_600_000


@pytest.mark.parametrize(
    ("cron", "zone"),
    [
        ("0 3 * * *", "__init__/x"),
        ("0 3 * * *", "a/" * 100 + "b"),
        ("0 3 * * *", "Europe"),
        ("0 3 * * *", "\0"),
        ("0 3 * * 1#2/2", ""),
        ("0 3 * * ²L", ""),
        ("*/" + "9" * 5000 + " * * * *", ""),
    ],
    ids=lambda text: repr(text[:16]),
)
def test_malformed_cron_expression_or_time_zone_is_an_invalid_argument(cron: str, zone: str) -> None:
    with pytest.raises(KvError) as refused:
        next_time(TaskSchedule(cron=cron, time_zone=zone), 0)
    assert refused.value.code is Code.INVALID_ARGUMENT


@pytest.mark.parametrize(
    "schedule",
    [
        TaskSchedule(cron="0," * 508 + "0 * * * *"),
        TaskSchedule(cron="* * * * *", time_zone="a" * 256),
        TaskSchedule(every_ms=1000, time_zone="a" * 256),
    ],
    ids=["cron", "zone", "zone of an interval"],
)
def test_overlong_cron_expression_or_time_zone_is_rejected_unparsed(
    schedule: TaskSchedule, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(task_calendar, "CronSim")
    monkeypatch.delattr(task_calendar, "ZoneInfo")
    with pytest.raises(KvError, match="must have at most"):
        next_time(schedule, 0)
