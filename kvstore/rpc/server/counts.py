"""Per-method counts of calls, messages and status codes, for the grpc_server_* metrics.

Fast-path methods count once per batch wherever they can, and do not count successful calls at all. That number is
derived from the started calls, minus the failed ones and those in progress (`derive_successes`).
"""

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple, final

from kvstore.common.histogram import Histogram
from kvstore.common.memory_budget import ResponseBudget
from kvstore.errors import Code

DURATION_BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)  # Prometheus's default


@final
class MethodCounts:
    """The counts of one method: for network callers, for in-process callers, or the total of both."""

    __slots__ = (
        "_count_in_progress",
        "codes",
        "durations",
        "kind",
        "path",
        "received_messages",
        "sent_messages",
        "started",
    )

    def __init__(self, path: str, kind: str = "unary") -> None:
        """`kind` is unary, client_stream, server_stream or bidi_stream."""
        self.path = path
        self.kind = kind
        self._count_in_progress: Callable[[], int] | None = None
        self.started = 0
        self.received_messages = 0
        self.sent_messages = 0
        self.codes: Counter[Code] = Counter()
        self.durations: Histogram | None = None  # in seconds; only for unary calls, if they are measured

    def ended(self, code: Code = Code.OK) -> None:
        self.codes[code] += 1

    def derive_successes(self, count_in_progress: Callable[[], int]) -> None:
        """Declare that the method calls `ended` only for failures. Any other call is in progress or has succeeded."""
        self._count_in_progress = count_in_progress

    def codes_with_successes(self) -> Counter[Code]:
        codes = Counter(self.codes)
        if self._count_in_progress is not None:
            codes[Code.OK] = max(0, self.started - codes.total() - self._count_in_progress())
        return codes

    def add(self, counts: MethodCounts) -> None:
        """Add `counts` to this total."""
        codes = counts.codes_with_successes()
        received = counts.received_messages
        sent = counts.sent_messages
        if self.kind == "unary":  # each call has one request, and each success has one response
            received = counts.started
            sent = codes[Code.OK]

        self.started += counts.started
        self.received_messages += received
        self.sent_messages += sent
        self.codes += codes


class Traffic(NamedTuple):
    """The totals of all client connections. Only the native server measures them."""

    received_bytes: int
    sent_bytes: int
    versions: Counter[tuple[str, str]]  # calls by type (unary or stream) and by the client's API version


def _unmeasured_traffic() -> Traffic:
    return Traffic(received_bytes=0, sent_bytes=0, versions=Counter())


@final
class Counts:
    """What an RPC server accounts for: the calls of each method, its traffic, and its use of memory."""

    def __init__(
        self,
        *,
        measured: bool = False,
        responses: ResponseBudget | None = None,
        uploads: ResponseBudget | None = None,
        read_traffic: Callable[[], Traffic] = _unmeasured_traffic,
    ) -> None:
        """With `measured`, the duration of each unary call is also recorded (--metrics=extensive)."""
        self._measured = measured
        # The bytes held by unread responses and by incomplete requests, with their limits.
        self.responses = responses or ResponseBudget.unlimited()
        self.uploads = uploads or ResponseBudget.unlimited()
        self.durations: dict[str, Histogram] = {}  # by path
        self._all: list[MethodCounts] = []
        self.read_traffic = read_traffic

    def add_method(self, path: str, kind: str = "unary") -> MethodCounts:
        counts = MethodCounts(path, kind)
        if self._measured and kind == "unary":
            histogram = Histogram(first=DURATION_BUCKETS[0], buckets=len(DURATION_BUCKETS), bounds=DURATION_BUCKETS)
            counts.durations = self.durations.setdefault(path, histogram)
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
