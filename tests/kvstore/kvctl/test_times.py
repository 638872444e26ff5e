"""Times as people write them, in zones with and without a change of the clock."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from kvstore.kvctl.failures import Failure
from kvstore.kvctl.times import parse_point, shown, shown_ns


@pytest.fixture(autouse=True)
def berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def now() -> datetime:
    """A Sunday; in Auckland it is Monday."""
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
def test_times(text: str, expected: str) -> None:
    found = parse_point(text, now())
    assert isinstance(found, datetime)
    assert shown(found) == expected


def test_revisions() -> None:
    assert parse_point(" 1234 ", now()) == 1234


@pytest.mark.parametrize(
    "text", ["", "soon", "25:00", "2026-13-01", "-5", "ago", "2x ago", "9" * 30 + "d ago", "monday x"]
)
def test_nonsense(text: str) -> None:
    with pytest.raises(Failure, match="is not a revision or a time; use"):
        parse_point(text, now())


@pytest.mark.parametrize("text", ["today 18:00", "2026-12-21", "23:59"])
def test_the_future(text: str) -> None:
    with pytest.raises(Failure, match=r"is in the future: 2026-12-2\d \d\d:\d\d:\d\d CET"):
        parse_point(text, now())


def test_times_of_the_cluster() -> None:
    assert shown_ns(1_797_616_800_123_456_789) == "2026-12-18 19:00:00 CET"
    assert shown_ns(0) == "at an unknown time"
