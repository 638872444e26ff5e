"""Tests the histogram's precision of one percent and its bounded memory."""

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.histogram import GROWTH, Histogram

SECONDS = st.floats(min_value=1e-6, max_value=1e4)


def filled(values: list[float]) -> Histogram:
    histogram = Histogram()
    for value in values:
        histogram.record(value)
    return histogram


@given(st.lists(SECONDS, min_size=1), st.sampled_from([1, 50, 90, 99, 99.9, 100]))
def test_percentile_is_accurate_to_one_percent(values: list[float], percent: float) -> None:
    exact = sorted(values)[max(1, math.ceil(len(values) * percent / 100)) - 1]
    assert filled(values).percentile(percent) == pytest.approx(exact, rel=GROWTH - 1)


def test_memory_depends_on_the_range_of_values_and_not_on_their_number() -> None:
    chance = random.Random(1)
    histogram = filled([10 ** chance.uniform(-6, 2) for _ in range(50_000)])
    assert len(histogram.buckets) <= math.log(1e8) / math.log(GROWTH) + 2
    assert histogram.count == 50_000


def test_percentile_of_an_empty_histogram_is_nan() -> None:
    assert math.isnan(Histogram().percentile(50))


def test_zero_duration_can_be_recorded() -> None:
    assert filled([0.0]).count == 1
