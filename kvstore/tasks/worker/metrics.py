"""A worker's Prometheus metrics at /metrics, and its liveness probe at /livez."""

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, final, get_args

from kvstore.client.durations import InvalidOption
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.hooks import AttemptOutcome, OutcomeKind
from kvstore.tasks.worker.http import serve_http

UNKNOWN_NAME: Final = ""  # the label for all tasks that the app does not have
BUCKETS: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600)
LOOP_SECONDS: Final = 2.0  # the time in which the event loop must respond to a probe


@final
class Metrics:
    """Counts a worker's attempts, and responds to scrapes and probes.

    functions: the app's task functions, by name.
    queues: the worker's queues.
    gauges: functions that return a value, by name and description.
    problem: returns why the worker should be restarted, or "".
    """

    def __init__(
        self,
        address: str,
        functions: Mapping[str, TaskFunction[..., Any]],
        queues: Sequence[str],
        gauges: Mapping[tuple[str, str], Callable[[], float]],
        problem: Callable[[], str],
    ) -> None:
        try:
            import prometheus_client as prometheus
        except ImportError:
            raise InvalidOption("a worker's metrics need the package prometheus-client") from None
        self._address = address
        self._functions = functions
        self._queues = queues
        self._problem = problem
        self._started: set[tuple[str, str]] = set()  # the (queue, task name) pairs whose counters exist
        registry = prometheus.CollectorRegistry()
        labels = ["queue", "name"]
        self._attempts = prometheus.Counter(
            "kvstore_worker_attempts", "Attempts by their outcome.", [*labels, "outcome"], registry=registry
        )
        self._seconds = prometheus.Histogram(
            "kvstore_worker_attempt_seconds", "How long attempts ran.", labels, registry=registry, buckets=BUCKETS
        )
        for (name, description), value in gauges.items():
            prometheus.Gauge(f"kvstore_worker_{name}", description, registry=registry).set_function(value)
        # The default registry has the metrics of the process, and those of the app.
        self._text: Callable[[], bytes] = lambda: prometheus.generate_latest(registry) + prometheus.generate_latest()

    def _start_counters(self, queue: str, name: str) -> None:
        """Expose each outcome as 0, because Prometheus sees no increase in a series that first appears as 1."""
        self._started.add((queue, name))
        for kind in get_args(OutcomeKind):
            self._attempts.labels(queue, name, kind)

    def observe(self, outcome: AttemptOutcome) -> None:
        # Submitters choose the names, so unknown ones must not become labels.
        # This uses `get`, because with the Django backend `in` tries to import the task.
        name = UNKNOWN_NAME if self._functions.get(outcome.name) is None else outcome.name
        if (outcome.queue, name) not in self._started:
            self._start_counters(outcome.queue, name)
        self._attempts.labels(outcome.queue, name, outcome.kind).inc()
        if outcome.seconds:  # 0 if the function has not started
            self._seconds.labels(outcome.queue, name).observe(outcome.seconds)

    def _respond(self, path: str, loop: asyncio.AbstractEventLoop) -> tuple[int, bytes]:
        if path == "/metrics":
            return 200, self._text()
        if path != "/livez":
            return 404, b"a worker serves /metrics and /livez\n"

        has_responded = threading.Event()
        loop.call_soon_threadsafe(has_responded.set)
        if not has_responded.wait(LOOP_SECONDS):
            return 503, b"the event loop is blocked\n"
        if problem := self._problem():
            return 503, f"{problem}\n".encode()
        return 200, b"ok\n"

    def serving(self) -> AbstractContextManager[None]:
        """Serve during the block. Raises `InvalidOption` if the address cannot be used."""
        for queue in self._queues:
            self._start_counters(queue, UNKNOWN_NAME)
        for name, function in self._functions.items():
            if function.queue in self._queues:
                self._start_counters(function.queue, name)

        loop = asyncio.get_running_loop()
        return serve_http(self._address, lambda path: self._respond(path, loop))
