"""The text of /metrics is what prometheus_client would write, but is written in time slices."""

from itertools import count
from types import SimpleNamespace

from prometheus_client.exposition import generate_latest

from kvstore.operations.gateway.metrics.families import counter, counters, gauge, gauges
from kvstore.operations.gateway.metrics.text import render
from kvstore.store.state.mvcc.slices import Budget


async def test_text_equals_that_of_prometheus_client() -> None:
    families = [
        gauge("flag", 'A "quote", a \\ and a\nline.', True),
        counter("large_total", "Large.", 2**40),
        counters("odd_total", "Odd.", ("z", "a"), {('"\\\n', "é"): float("inf"), ("", "b"): 0.25}),
        gauges("empty", "Empty.", ("a",), {}),
    ]
    assert await render(families, Budget(int, 1)) == generate_latest(SimpleNamespace(collect=lambda: families))


async def test_parts_of_a_family_are_joined_with_pauses_in_between() -> None:
    ticks = count()
    parts = [gauges(name, "Text.", ("queue",), {(queue,): 1}) for queue in "xy" for name in "ab"]
    whole = [gauges(name, "Text.", ("queue",), {("x",): 1, ("y",): 1}) for name in "ab"]
    assert await render(parts, Budget(lambda: next(ticks), 1)) == await render(whole, Budget(int, 1))
    assert next(ticks) > len(parts)
