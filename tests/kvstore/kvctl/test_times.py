"""Tests how kvctl parses times as people write them, in zones with and without daylight saving time."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from kvstore.client.history import nanoseconds
from kvstore.common.times import shown, shown_ns
from kvstore.kvctl.changes import iso_time, parse_point, point
from kvstore.kvctl.failures import Failure


@pytest.fixture(autouse=True)
def berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def now() -> datetime:
    """A fixed current time: Sunday in Berlin, and already Monday in Auckland."""
    return datetime(2026, 12, 20, 13, 30, tzinfo=UTC).astimezone()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("now", "2026-12-20 14:30:00 CET"),
        ("2h ago", "2026-12-20 12:30:00 CET"),
        ("1d 2 hours ago", "2026-12-19 12:30:00 CET"),
        ("90 minutes ago", "2026-12-20 13:00:00 CET"),
        ("3 weeks ago", "2026-11-29 14:30:00 CET"),
        ("today", "2026-12-20 00:00:00 CET"),
        ("Yesterday 18:00", "2026-12-19 18:00:00 CET"),
        ("yesterday 18:00 UTC", "2026-12-19 18:00:00 UTC"),
        ("yesterday 18:00 +13:00", "2026-12-20 18:00:00 UTC+13:00"),
        ("tuesday", "2026-12-15 00:00:00 CET"),
        ("tuesday 9:30", "2026-12-15 09:30:00 CET"),
        ("sunday 9:30", "2026-12-20 09:30:00 CET"),
        ("sunday 18:00", "2026-12-13 18:00:00 CET"),
        ("sunday 14:00 UTC", "2026-12-13 14:00:00 UTC"),
        ("9:30", "2026-12-20 09:30:00 CET"),
        ("2026-12-18", "2026-12-18 00:00:00 CET"),
        ("2026-12-18 18:00", "2026-12-18 18:00:00 CET"),
        ("2026-07-18 18:00", "2026-07-18 18:00:00 CEST"),
        ("2026-12-18T18:00:05.123Z", "2026-12-18 18:00:05 UTC"),
        ("2026-12-18 18:00 -0230", "2026-12-18 18:00:00 UTC-02:30"),
    ],
)
def test_relative_and_absolute_times_are_parsed(text: str, expected: str) -> None:
    found = parse_point(text, now())
    assert isinstance(found, datetime)
    assert shown(found) == expected


def test_plain_number_is_parsed_as_a_revision() -> None:
    assert parse_point(" 1234 ", now()) == 1234


@pytest.mark.parametrize(
    "text", ["", "soon", "25:00", "2026-13-01", "-5", "ago", "2x ago", "9" * 30 + "d ago", "monday x"]
)
def test_invalid_time_is_rejected(text: str) -> None:
    with pytest.raises(Failure, match="is not a revision or a time; use"):
        parse_point(text, now())


@pytest.mark.parametrize("text", ["today 18:00", "2026-12-21", "23:59"])
def test_future_time_is_rejected(text: str) -> None:
    with pytest.raises(Failure, match=r"is in the future: 2026-12-2\d \d\d:\d\d:\d\d CET"):
        parse_point(text, now())


def test_cluster_timestamps_are_shown_in_the_local_zone() -> None:
    assert shown_ns(1_797_616_800_123_456_789) == "2026-12-18 19:00:00 CET"
    assert shown_ns(0) == "at an unknown time"


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("2026-01-05 18.30", "2026-01-05 17:30"),
        ("13.30", "2026-12-20 12:30"),
        ("yesterday 18", "2026-12-19 17:00"),
        ("2026-1-5 9:30", "2026-01-05 08:30"),
        ("2026/01/05 12:30 am", "2026-01-04 23:30"),
        ("yesterday at 6pm", "2026-12-19 17:00"),
        ("05.01.2026, 18:30", "2026-01-05 17:30"),
        ("12/18/2026", "2026-12-17 23:00"),
        ("20260105T183000Z", "2026-01-05 18:30"),
        ("2026-01-05T18-30-05Z", "2026-01-05 18:30:05"),
        ("2026-01-05T18:30:05.123456789Z", "2026-01-05 18:30:05.123456"),
        ("2026-01-05 18:00-05", "2026-01-05 23:00"),
        ("2026-01-05 18:00 UTC+2", "2026-01-05 16:00"),
        ("2026-01-05 18:00 PST", "2026-01-06 02:00"),
        ("2026-07-05 18:00 America/New_York", "2026-07-05 22:00"),
        ("2026-10-25 02:30 CEST", "2026-10-25 00:30"),
        ("2026-10-25 02:30 CET", "2026-10-25 01:30"),
        ("2026-09-06 America/Santiago", "2026-09-06 04:00"),
        ("@1797616800", "2026-12-18 18:00"),
        ("1797616800123", "2026-12-18 18:00:00.123"),
        ("1797616800123456000", "2026-12-18 18:00:00.123456"),
    ],
)
def test_alternative_date_and_time_notations_are_parsed(text: str, utc: str) -> None:
    assert parse_point(text, now()) == datetime.fromisoformat(utc + "Z")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("01/05/2026", "write 2026-01-05 or 2026-05-01"),
        ("12.10", "a date or a time of day"),
        ("1797616800", "write @1797616800 or rev1797616800"),
        ("2026-03-29 02:30", "does not exist"),
        ("2026-10-25 02:30", r"occurred twice.*\+0200 or \+0100"),
        ("2026-07-05 18:00 CET", "local time was CEST"),
        ("2026-01-05 18:00 IST", "ambiguous zone"),
        ("2026-01-05 18:00-19:00", "ambiguous zone"),
        ("2026-01-05-18:00", "is not a revision or a time"),
        ("2026-01-05 18.5", "is not a revision or a time"),
        ("2026-01-05 18:30.5", "is not a revision or a time"),
    ],
)
def test_ambiguous_times_are_rejected_with_the_reason(text: str, cause: str) -> None:
    with pytest.raises(Failure, match=cause):
        parse_point(text, now())


@pytest.mark.parametrize("zone", ["Europe/Berlin", "Asia/Kolkata", "Asia/Kathmandu", "America/Sao_Paulo", "CST-8"])
# The last two timestamps are both 02:30 in Berlin, before and after the clocks go back.
@pytest.mark.parametrize("seconds", [1_797_616_800, 1_792_888_200, 1_792_891_800])
def test_times_printed_by_kvctl_can_be_parsed_back(zone: str, seconds: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", zone)
    time.tzset()
    for text in (shown_ns(seconds * 10**9), iso_time(seconds * 10**9), str(seconds * 10**9)):
        assert parse_point(text, now()) == datetime.fromtimestamp(seconds, UTC)


def test_large_numbers_can_be_given_as_revisions() -> None:
    assert parse_point("1000000042", now()) == 1_000_000_042
    assert parse_point("rev1797616800", now()) == 1_797_616_800


def test_printed_time_of_a_change_selects_that_change_as_a_range_bound() -> None:
    time_ns = 1_700_000_000_123_456_789
    for text in (iso_time(time_ns), str(time_ns)):
        assert nanoseconds(point("from_", text)["from_time"]) <= time_ns <= nanoseconds(point("to_", text)["to_time"])
        assert time_ns <= nanoseconds(point("from_", text, is_state=True)["from_time"]) < time_ns + 1000
