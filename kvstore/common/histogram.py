"""Measures how long things take, for /metrics.

COMMITS = Histogram(0.001, 14)      # buckets 1 ms, 2 ms, 4 ms ... 8.192 s, as etcd's
with_time = COMMITS.timed(function)
with COMMITS.time(): ...
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from time import perf_counter
from typing import ClassVar, Final, final


@final
class Histogram:
    __slots__ = ("bounds", "counts", "on_observed", "total")
    now: ClassVar[Callable[[], float]] = perf_counter  # the histograms' clock

    def __init__(self, first: float, buckets: int, bounds: Sequence[float] = ()) -> None:
        """Use `bounds` if given. Otherwise, start at `first` and double each time. An overflow bucket is added."""
        self.bounds = list(bounds) or [first * 2**number for number in range(buckets)]
        self.counts = [0] * (len(self.bounds) + 1)
        self.total = 0.0  # the sum of all observed durations, in seconds
        self.on_observed: Callable[[float], None] | None = None  # called with each duration in seconds, for tracing

    def observe(self, seconds: float, count: int = 1) -> None:
        """Record `count` operations that each took `seconds`."""
        # A fast operation skips the search.
        bucket = 0 if seconds <= self.bounds[0] else bisect_left(self.bounds, seconds)
        self.counts[bucket] += count
        self.total += seconds * count
        if self.on_observed is not None:
            self.on_observed(seconds)

    @contextmanager
    def time(self) -> Iterator[None]:
        """Measure a `with` block, even if it raises."""
        began = perf_counter()
        try:
            yield
        finally:
            self.observe(perf_counter() - began)

    def timed[**Arguments, Result](self, function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
        def call(*arguments: Arguments.args, **names: Arguments.kwargs) -> Result:
            began = perf_counter()
            result = function(*arguments, **names)
            self.observe(perf_counter() - began)
            return result

        return call


FSYNCS: Final = Histogram(0.001, 14)  # fsyncs of the Raft log
WRITES: Final = Histogram(0.001, 14)  # writing to the Raft log before an fsync
COMMITS: Final = Histogram(0.001, 14)  # writing a batch of changes to the store
APPLIES: Final = Histogram(0.0001, 20)  # applying the entries that were committed together
HASHES: Final = Histogram(0.01, 15)
HASHES_BY_REVISION: Final = Histogram(0.01, 15)
SNAPSHOT_FILES: Final = Histogram(0.01, 17)
DEFRAGMENTS: Final = Histogram(0.1, 13)
COMPACTIONS: Final = Histogram(0.1, 14)
# The durations of requests, keyed by the kind of request and by whether it succeeded.
REQUESTS: Final = defaultdict[tuple[str, bool], Histogram](lambda: Histogram(0.001, 14))
# The time that range requests spend reading, without waits, keyed by whether the request succeeded.
RANGES: Final = defaultdict[bool, Histogram](lambda: Histogram(0.0001, 20))
