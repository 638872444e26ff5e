"""Tests the normalization of etcdctl's output in transcripts."""

import pytest

from tests.compat.conformance.session import without_times

TIMES = ["1.234567ms", "912.345µs", "912µs", "640ns", "1.5s", "3ms"]


@pytest.mark.parametrize("time", TIMES)
@pytest.mark.parametrize("line", ["took = {}", '{{"health":true,"took":"{}"}}', "| <client2> | true | {} | |"])
def test_durations_are_replaced_by_a_placeholder(line: str, time: str) -> None:
    assert without_times(line.format(time)) == line.format("<time>")


def test_ttls_in_whole_seconds_are_not_replaced() -> None:
    assert without_times("took = 2s") == "took = <time>"
    assert without_times("lease 694d granted with TTL(100s), remaining(99s)") == (
        "lease 694d granted with TTL(100s), remaining(99s)"
    )
