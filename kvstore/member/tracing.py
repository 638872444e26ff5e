"""Traces of requests, for OpenTelemetry (--enable-distributed-tracing). Without that flag nobody imports this file.

A request's span continues the trace of its caller (W3C's `traceparent`), who also says whether it is recorded. That of
a change has four parts, one after the other, as this member has seen them:

    propose    until the disk has taken all that was before: batching, and the way to the leader
    fsync      the log's entry with this change goes to this member's disk
    commit     until this member knows that a majority has the entry
    apply      the change is made, and the request answered

Nothing is measured for this that /metrics does not measure anyway. An fsync belongs to an entry if it is the first one
after the entry's index was in the log.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final, final

from opentelemetry import trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased
from opentelemetry.trace import Span, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from kvstore.common.histogram import APPLIES, FSYNCS, Histogram
from kvstore.errors import Code, KvError
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.rpc.server.base import Call, WatchedCall
from kvstore.settings.config import TracingSettings
from kvstore.state.txn import is_read_only

HEADERS: Final = ("traceparent", "tracestate")
MILLION: Final = 1_000_000
FSYNCS_KEPT: Final = 1_000
CLOSE_SECONDS: Final = 2.0  # for the last spans; a collector that is away must not hold up the end
TXN: Final = "/etcdserverpb.KV/Txn"
CHANGES: Final = frozenset(("/etcdserverpb.KV/Put", "/etcdserverpb.KV/DeleteRange", TXN))


@final
class Tracing:
    """Call it on the event loop."""

    def __init__(
        self,
        settings: TracingSettings,
        exporter: SpanExporter,
        last_index: Callable[[], int],
        applied_index: Callable[[], int],
    ) -> None:
        """last_index, applied_index: of this member's log."""
        self._last_index = last_index
        self._applied_index = applied_index
        self._samples = settings.samples_per_million > 0
        self._provider = TracerProvider(
            sampler=ParentBased(TraceIdRatioBased(settings.samples_per_million / MILLION)),
            resource=Resource({"service.name": settings.service, "service.instance.id": settings.instance}),
            shutdown_on_exit=False,
        )
        self._provider.add_span_processor(BatchSpanProcessor(exporter))
        self._tracer = self._provider.get_tracer("kvstore")
        self._propagator = TraceContextTextMapPropagator()
        self._epoch = time.time() - Histogram.now()  # the histograms' clock begins somewhere
        self._fsyncs: deque[tuple[float, float, int]] = deque(maxlen=FSYNCS_KEPT)  # began, ended, last index
        self._applied: list[tuple[Span, float, float]] = []  # began, answered: by the apply under way
        FSYNCS.on_observed = self._fsync_ended
        APPLIES.on_observed = self._apply_ended

    def close(self) -> None:
        """Send what is left."""
        FSYNCS.on_observed = APPLIES.on_observed = None
        closing = threading.Thread(target=self._provider.shutdown, daemon=True)
        closing.start()
        closing.join(CLOSE_SECONDS)

    def watched(self, method: str, calls: list[Call]) -> list[Call]:
        """The calls, of which those that are recorded tell when they are answered."""
        return [self._watched(method, call) for call in calls]

    def _watched(self, method: str, call: Call) -> Call:
        headers = {name: text for name in HEADERS if (text := call.text(name))}
        if not headers and not self._samples:
            return call
        began = Histogram.now()
        service, _, name = method.lstrip("/").partition("/")
        span = self._tracer.start_span(
            method.lstrip("/"),
            self._propagator.extract(headers),
            SpanKind.SERVER,
            {"rpc.system": "grpc", "rpc.service": service, "rpc.method": name},
            start_time=self._nanoseconds(began),
        )
        if not span.is_recording():
            return call
        is_change = method in CHANGES

        def answered(error: KvError | None) -> None:
            span.set_attribute("rpc.grpc.status_code", int(Code.OK if error is None else error.code))
            now = Histogram.now()
            if error is not None:
                span.set_status(Status(StatusCode.ERROR, error.message))
            elif is_change and not (method == TXN and is_read_only(TxnRequest.FromString(call.request))):
                self._applied.append((span, began, now))
                return
            span.end(self._nanoseconds(now))

        return WatchedCall(call, answered)

    def _nanoseconds(self, moment: float) -> int:
        return int((self._epoch + moment) * 1e9)

    # What the histograms tell

    def _fsync_ended(self, seconds: float) -> None:
        now = Histogram.now()
        self._fsyncs.append((now - seconds, now, self._last_index()))

    def _apply_ended(self, seconds: float) -> None:
        """Changes are answered while they are applied, so all that were answered since the last time belong to this."""
        apply_began = Histogram.now() - seconds
        index = self._applied_index()  # the answers were given before it moved
        answered, self._applied = self._applied, []
        for span, began, ended in answered:
            span.set_attribute("raft.index", index)
            own = [fsync for fsync in self._fsyncs if fsync[1] > began and fsync[2] >= index]
            # The histogram may be told late, and then apply seems to have begun after the answer.
            moments = [began, *(own[0][:2] if own else ()), min(apply_began, ended), ended]
            names = ["propose", "fsync", "commit", "apply"] if own else ["propose", "apply"]
            context = trace.set_span_in_context(span)
            for name, since, until in zip(names, moments, moments[1:], strict=False):
                part = self._tracer.start_span(name, context, start_time=self._nanoseconds(since))
                part.end(self._nanoseconds(max(since, until)))
            span.end(self._nanoseconds(ended))
