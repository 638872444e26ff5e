"""A worker's Prometheus metrics at /metrics, and its liveness probe at /livez."""

import asyncio
import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Final, final

from kvstore.client.durations import InvalidOption
from kvstore.tasks.hooks import AttemptOutcome
from kvstore.tasks.worker.http import serve_http

BUCKETS: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600)
LOOP_SECONDS: Final = 2.0  # the time in which the event loop must respond to a probe


@final
class Metrics:
    """Counts a worker's attempts, and responds to scrapes and probes.

    functions: the app's task functions, by name.
    gauges: functions that return a value, by name and description.
    problem: returns why the worker should be restarted, or "".
    """

    def __init__(
        self,
        address: str,
        functions: Mapping[str, object],
        gauges: Mapping[tuple[str, str], Callable[[], float]],
        problem: Callable[[], str],
    ) -> None:
        try:
            import prometheus_client as prometheus
        except ImportError:
            raise InvalidOption("a worker's metrics need the package prometheus-client") from None
        self._address = address
        self._functions = functions
        self._problem = problem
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

    def observe(self, outcome: AttemptOutcome) -> None:
        # Submitters choose the names, so unknown ones must not become labels. `in` would import a task of Django.
        name = "" if self._functions.get(outcome.name) is None else outcome.name
        self._attempts.labels(outcome.queue, name, outcome.kind).inc()
        if outcome.seconds:
            self._seconds.labels(outcome.queue, name).observe(outcome.seconds)

    def _respond(self, path: str, loop: asyncio.AbstractEventLoop) -> tuple[int, bytes]:
        if path == "/metrics":
            return 200, self._text()
        if path != "/livez":
            return 404, b"a worker serves /metrics and /livez\n"

        has_turned = threading.Event()
        loop.call_soon_threadsafe(has_turned.set)
        if not has_turned.wait(LOOP_SECONDS):
            return 503, b"the event loop is blocked\n"
        if problem := self._problem():
            return 503, f"{problem}\n".encode()
        return 200, b"ok\n"

    def serving(self) -> AbstractContextManager[None]:
        """Serve during the block. Raises `InvalidOption` if the address cannot be used."""
        loop = asyncio.get_running_loop()
        return serve_http(self._address, lambda path: self._respond(path, loop))
