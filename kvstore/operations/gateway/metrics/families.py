"""A metric with its series, and the shorthands that build one.

The functions with a plural name take several series, keyed by their label values. prometheus_client's classes are not
used, because they make an object and a dictionary for each of a scrape's thousands of lines.
"""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, Literal, NamedTuple

from kvstore.common.histogram import Histogram


class Buckets(NamedTuple):
    """One series of a histogram."""

    bounds: tuple[float, ...]
    counts: list[int]  # cumulative, as Prometheus expects; the last bucket has no bound
    total: float


class Metric(NamedTuple):
    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help_text: str
    labels: Sequence[str]
    series: list[tuple[tuple[str, ...], Any]]  # sorted label values, each with a number or a histogram's Buckets


def gauge(name: str, help_text: str, value: float) -> Metric:
    return Metric(name, "gauge", help_text, (), [((), value)])


def gauges[Labels: tuple[str, ...]](
    name: str, help_text: str, labels: Sequence[str], samples: Mapping[Labels, float]
) -> Metric:
    return Metric(name, "gauge", help_text, labels, sorted(samples.items()))


def counter(name: str, help_text: str, value: float) -> Metric:
    return Metric(name, "counter", help_text, (), [((), value)])


def counters[Labels: tuple[str, ...]](
    name: str, help_text: str, labels: Sequence[str], samples: Mapping[Labels, float]
) -> Metric:
    return Metric(name, "counter", help_text, labels, sorted(samples.items()))


def histogram(name: str, help_text: str, measured: Histogram, unit: int = 1) -> Metric:
    """Build a histogram without labels. Bounds and sum are multiplied by `unit`: 1000 turns seconds into ms."""
    return Metric(name, "histogram", help_text, (), [((), _buckets(measured, unit))])


def histograms[Labels: tuple[str, ...]](
    name: str, help_text: str, labels: Sequence[str], measured: Mapping[Labels, Histogram]
) -> Metric:
    return Metric(name, "histogram", help_text, labels, [(key, _buckets(measured[key])) for key in sorted(measured)])


def _buckets(measured: Histogram, unit: int = 1) -> Buckets:
    bounds = tuple([bound * unit for bound in measured.bounds])
    return Buckets(bounds, list(accumulate(measured.counts)), measured.total * unit)
