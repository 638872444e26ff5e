"""Per-method counts of calls, messages and status codes, for the grpc_server_* metrics.

Fast-path methods count once per batch wherever they can, and do not count successful calls at all. That number is
derived from the started calls, minus the failed ones and those in progress (`count_in_progress`).
"""

from collections import Counter
from collections.abc import Callable
from typing import Final, final

from kvstore.common.histogram import Histogram
from kvstore.common.memory_budget import ResponseBudget
from kvstore.errors import Code

SECONDS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)  # Prometheus's default buckets


@final
class MethodCounts:
    """The counts of one method: for network callers, for in-process callers, or the total of both."""

    __slots__ = ("codes", "count_in_progress", "kind", "path", "received", "seconds", "sent", "started")

    def __init__(self, path: str, kind: str = "unary") -> None:
        """`kind` is unary, client_stream, server_stream or bidi_stream."""
        self.path = path
        self.kind = kind
        # Returns the number of calls in progress. It is set by methods that do not count successful calls, so that
        # `add` can derive the number of successes.
        self.count_in_progress: Callable[[], int] | None = None
        self.started = 0
        self.received = 0
        self.sent = 0
        self.codes: Counter[Code] = Counter()
        self.seconds: Histogram | None = None  # the durations of unary calls, if they are measured

    def ended(self, code: Code = Code.OK) -> None:
        self.codes[code] += 1

    def add(self, counts: "MethodCounts") -> None:
        """Add `counts` to this total. If `counts` omits successful calls, derive their number from the other counts."""
        codes = Counter(counts.codes)
        received = counts.received
        sent = counts.sent
        if counts.count_in_progress is not None:
            codes[Code.OK] = max(0, counts.started - codes.total() - counts.count_in_progress())
        if self.kind == "unary":  # each call has one request, and each success has one response
            received = counts.started
            sent = codes[Code.OK]

        self.started += counts.started
        self.received += received
        self.sent += sent
        self.codes += codes


@final
class Counts:
    """The counts of all methods of a server."""

    def __init__(
        self, *, measured: bool = False, responses: ResponseBudget | None = None, uploads: ResponseBudget | None = None
    ) -> None:
        """With `measured`, the duration of each unary call is also recorded (--metrics=extensive)."""
        self._measured = measured
        # The server's memory budgets. The JSON gateway and /metrics find them here.
        self.responses = responses or ResponseBudget.unlimited()
        self.uploads = uploads or ResponseBudget.unlimited()
        self.seconds: dict[str, Histogram] = {}  # by path
        self._all: list[MethodCounts] = []
        # The native server replaces these three functions.
        self.received_bytes: Callable[[], int] = lambda: 0  # returns the bytes received from clients
        self.sent_bytes: Callable[[], int] = lambda: 0  # returns the bytes sent to clients
        # Returns the number of calls by type (unary or stream) and by the client's API version.
        self.versions: Callable[[], Counter[tuple[str, str]]] = Counter

    def new(self, path: str, kind: str = "unary") -> MethodCounts:
        counts = MethodCounts(path, kind)
        if self._measured and kind == "unary":
            counts.seconds = self.seconds.setdefault(path, Histogram(first=0, buckets=0, bounds=SECONDS))
        self._all.append(counts)
        return counts

    def served(self) -> list[MethodCounts]:
        """Return the total of each method, sorted by path."""
        totals: dict[str, MethodCounts] = {}
        for counts in self._all:
            if counts.path not in totals:
                totals[counts.path] = MethodCounts(counts.path, counts.kind)
            totals[counts.path].add(counts)
        return [totals[path] for path in sorted(totals)]
