"""Shorthands that build prometheus_client's metric families.

The functions with a plural name take several samples, keyed by their label values.
"""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import TypeVar

from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from kvstore.common.histogram import Histogram

Labels = TypeVar("Labels", bound=tuple[str, ...])


def gauge(name: str, help_text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, help_text, value=value)


def gauges(name: str, help_text: str, labels: Sequence[str], samples: Mapping[Labels, float]) -> Metric:
    return _filled(GaugeMetricFamily(name, help_text, labels=labels), samples)


def counter(name: str, help_text: str, value: float) -> Metric:
    return CounterMetricFamily(name, help_text, value=value)


def counters(name: str, help_text: str, labels: Sequence[str], samples: Mapping[Labels, float]) -> Metric:
    return _filled(CounterMetricFamily(name, help_text, labels=labels), samples)


def _filled(family: GaugeMetricFamily | CounterMetricFamily, samples: Mapping[Labels, float]) -> Metric:
    for label_values, value in sorted(samples.items()):
        family.add_metric(label_values, value)
    return family


def short_counter(name: str, help_text: str, value: float) -> Metric:
    """Build a counter whose name does not end in _total.

    prometheus_client appends _total to counters, so the metric is built as untyped. text.py corrects the type.
    """
    return short_counters(name, help_text, (), {(): value})


def short_counters(name: str, help_text: str, labels: Sequence[str], samples: Mapping[Labels, float]) -> Metric:
    family = Metric(name, help_text, "untyped")
    for label_values, value in sorted(samples.items()):
        family.add_sample(name, dict(zip(labels, label_values, strict=True)), value)
    return family


def histogram(name: str, help_text: str, measured: Histogram, unit: int = 1) -> Metric:
    """Build a histogram without labels. Bounds and sum are multiplied by `unit`: 1000 turns seconds into ms."""
    return HistogramMetricFamily(name, help_text, buckets=_buckets(measured, unit), sum_value=measured.total * unit)


def histograms(name: str, help_text: str, labels: Sequence[str], measured: Mapping[Labels, Histogram]) -> Metric:
    family = HistogramMetricFamily(name, help_text, labels=labels)
    for label_values, series in sorted(measured.items()):
        family.add_metric(label_values, _buckets(series), series.total)
    return family


def _buckets(measured: Histogram, unit: int = 1) -> list[tuple[str, float]]:
    """Return cumulative buckets, as Prometheus expects."""
    bounds = [_as_go(bound * unit) for bound in measured.bounds]
    return list(zip([*bounds, "+Inf"], accumulate(measured.counts), strict=True))


def _as_go(value: float) -> str:
    """Format a bucket's bound exactly as etcd does, because it becomes a label value: 0.25, 1024, 1.048576e+06."""
    if value < 1e6:
        return f"{value:.10g}"
    digits, _, exponent = f"{value:.9e}".partition("e")
    return f"{digits.rstrip('0').rstrip('.')}e{exponent}"
