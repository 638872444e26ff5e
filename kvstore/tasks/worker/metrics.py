"""A worker's HTTP server, with Prometheus metrics at /metrics and a liveness probe at /livez."""

import asyncio
import re
import socket
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final, final

from kvstore.client.durations import InvalidOption
from kvstore.client.logs import Logger, log_once
from kvstore.rpc.address import split
from kvstore.tasks.hooks import AttemptOutcome

log = Logger("kvstore.tasks.worker")

BUCKETS: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600)
LOOP_SECONDS: Final = 2.0  # the time in which the event loop must respond to a probe
CLIENT_SECONDS: Final = 10.0  # the time after which an idle connection is closed
POLL_SECONDS: Final = 0.1  # how often the server checks whether it should stop


@final
class Metrics:
    """The server has threads of its own, so that it responds while a task blocks the event loop.

    functions: the app's. gauges: functions that return a value, by name and description.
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
            text = self._text()
            isolated = tuple(name for name, one in [*self._functions.items()] if getattr(one, "isolated", False))
            if isolated and re.search(rb"(?m)^# TYPE (?!kvstore_|python_|process_)", text):
                log_once(log, "the app's metrics omit what isolated tasks record", functions=isolated)
            return 200, text
        if path != "/livez":
            return 404, b"a worker serves /metrics and /livez\n"
        turned = threading.Event()
        loop.call_soon_threadsafe(turned.set)
        problem = self._problem() if turned.wait(LOOP_SECONDS) else "the event loop is blocked"
        return 503 if problem else 200, f"{problem or 'ok'}\n".encode()

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Serve during the block. Raises `InvalidOption` if the address cannot be used."""
        respond = self._respond
        loop = asyncio.get_running_loop()
        address = self._address
        if not re.fullmatch(r"[^/]*:[0-9]{1,5}", str(address)) or split(address)[1] >= 2**16:
            raise InvalidOption(f"the metrics address must be HOST:PORT, such as 127.0.0.1:9464, not {address!r:.200}")
        host, port = split(address)
        if host == "0.0.0.0" and socket.has_dualstack_ipv6():  # as for a member, this means IPv6 too
            host = "::"

        class Handler(BaseHTTPRequestHandler):
            timeout = CLIENT_SECONDS

            def do_GET(self) -> None:
                status, body = respond(self.path.partition("?")[0], loop)
                self.send_response(status)
                self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                if self.command != "HEAD":
                    self.wfile.write(body)

            def do_HEAD(self) -> None:
                self.do_GET()

            def log_message(self, *_: object) -> None:
                pass

        class Server(ThreadingHTTPServer):
            address_family = socket.AF_INET6 if ":" in host else socket.AF_INET

            def handle_error(self, *_: object) -> None:
                if not isinstance(error := sys.exception(), OSError):  # a client may hang up at any time
                    log.error("could not serve metrics", exc_info=error)

        try:
            server = Server((host, port), Handler)
        except OSError as error:
            raise InvalidOption(f"cannot serve metrics at {address}: {error.strerror}") from None
        with server:
            threading.Thread(target=server.serve_forever, args=[POLL_SECONDS], name="metrics", daemon=True).start()
            try:
                yield
            finally:
                server.shutdown()
