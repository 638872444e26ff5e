"""The text of /metrics is what prometheus_client would write, but is written in time slices."""

from itertools import count
from types import SimpleNamespace

from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

from kvstore.common.histogram import Histogram
from kvstore.operations.gateway.metrics.families import counter, counters, gauge, gauges, histograms
from kvstore.operations.gateway.metrics.text import render
from kvstore.store.state.mvcc.slices import Budget


async def test_text_equals_that_of_prometheus_client() -> None:
    measured = Histogram(first=0.25, buckets=2)
    measured.counts[:] = [1, 0, 2]
    measured.total = 7.25
    ours = [
        gauge("flag", 'A "quote", a \\ and a\nline.', True),
        counter("large_total", "Large.", 2**40),
        counters("odd_total", "Odd.", ("z", "a"), {('"\\\n', "é"): float("inf"), ("", "{0}"): 0.25}),
        gauges("empty", "Empty.", ("a",), {}),
        histograms("took", "Took.", ("z",), {("a",): measured}),
    ]

    odd = CounterMetricFamily("odd_total", "Odd.", labels=("z", "a"))
    odd.add_metric(("", "{0}"), 0.25)
    odd.add_metric(('"\\\n', "é"), float("inf"))
    took = HistogramMetricFamily("took", "Took.", labels=("z",))
    took.add_metric(("a",), [("0.25", 1), ("0.5", 1), ("+Inf", 3)], 7.25)
    theirs = [
        GaugeMetricFamily("flag", 'A "quote", a \\ and a\nline.', True),
        CounterMetricFamily("large_total", "Large.", 2**40),
        odd,
        GaugeMetricFamily("empty", "Empty.", labels=("a",)),
        took,
    ]
    assert await render(ours, Budget(int, 1)) == generate_latest(SimpleNamespace(collect=lambda: theirs))


async def test_parts_of_a_family_are_joined_with_pauses_in_between() -> None:
    ticks = count()
    parts = [gauges(name, "Text.", ("queue",), {(queue,): 1}) for queue in "xy" for name in "ab"]
    whole = [gauges(name, "Text.", ("queue",), {("x",): 1, ("y",): 1}) for name in "ab"]
    assert await render(parts, Budget(lambda: next(ticks), 1)) == await render(whole, Budget(int, 1))
    assert next(ticks) > len(parts)
