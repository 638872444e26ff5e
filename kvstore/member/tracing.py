"""Exports traces of requests to OpenTelemetry. This module is imported only with --enable-distributed-tracing.

A request's span continues the caller's trace (W3C's `traceparent`), whose sampling decision applies. The span of a
write has four consecutive parts, as seen by this member:

    propose    until the entry's fsync begins: batching, forwarding to the leader, and earlier disk writes
    fsync      this member writes the log entry to its disk
    commit     until this member knows that a majority has the entry
    apply      this member applies the write, and responds

All times come from the measurements that /metrics takes anyway. An entry's fsync is the first fsync after the entry's
index was in the log.

Only a successful Put, DeleteRange or writing Txn of etcd's KV service has these parts, and a put with a TTL has none.
`fsync` and `commit` are missing if the member applied the entry before its own fsync ended.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from itertools import pairwise
from typing import Final, NamedTuple, final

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
from kvstore.store.state.txn.txn import is_read_only

HEADERS: Final = ("traceparent", "tracestate")
MILLION: Final = 1_000_000
FSYNCS_KEPT: Final = 1_000
CLOSE_SECONDS: Final = 2.0  # timeout for the final export, so that an unreachable collector cannot block the exit
TXN: Final = "/etcdserverpb.KV/Txn"
WRITE_METHODS: Final = frozenset(("/etcdserverpb.KV/Put", "/etcdserverpb.KV/DeleteRange", TXN))


class _Fsync(NamedTuple):
    began: float
    ended: float
    last_index: int  # the last index of the Raft log when the fsync ended


class _AnsweredWrite(NamedTuple):
    """A write that has its response. Its span stays open until its whole batch of entries is applied."""

    span: Span
    began: float
    responded: float


def _is_write(method: str, call: Call) -> bool:
    if method == TXN:
        return not is_read_only(TxnRequest.FromString(call.request))
    return method in WRITE_METHODS


@final
class Tracing:
    """Records and exports the spans of requests. Use it only on the event loop."""

    def __init__(
        self,
        settings: TracingSettings,
        exporter: SpanExporter,
        last_index: Callable[[], int],
        applied_index: Callable[[], int],
    ) -> None:
        """`last_index` and `applied_index` return the current indexes of this member's Raft log."""
        self._last_index = last_index
        self._applied_index = applied_index
        self._starts_traces = settings.samples_per_million > 0
        self._provider = TracerProvider(
            sampler=ParentBased(TraceIdRatioBased(settings.samples_per_million / MILLION)),
            resource=Resource({"service.name": settings.service, "service.instance.id": settings.instance}),
            shutdown_on_exit=False,
        )
        self._provider.add_span_processor(BatchSpanProcessor(exporter))
        self._tracer = self._provider.get_tracer("kvstore")
        self._propagator = TraceContextTextMapPropagator()
        self._epoch = time.time() - Histogram.now()  # the Unix time at which the histograms' clock was zero
        self._fsyncs: deque[_Fsync] = deque(maxlen=FSYNCS_KEPT)
        self._answered_writes: list[_AnsweredWrite] = []
        FSYNCS.on_observed = self._fsync_ended
        APPLIES.on_observed = self._apply_ended

    def close(self) -> None:
        """Export the remaining spans, waiting at most CLOSE_SECONDS."""
        FSYNCS.on_observed = APPLIES.on_observed = None
        closing = threading.Thread(target=self._provider.shutdown, daemon=True)
        closing.start()
        closing.join(CLOSE_SECONDS)

    def watched(self, method: str, calls: list[Call]) -> list[Call]:
        """Return the calls, with each sampled call wrapped so that its response ends its span."""
        return [self._wrap_if_sampled(method, call) for call in calls]

    def _wrap_if_sampled(self, method: str, call: Call) -> Call:
        headers = {name: text for name in HEADERS if (text := call.text(name))}
        if not headers and not self._starts_traces:
            return call
        began = Histogram.now()
        service, _, name = method.lstrip("/").partition("/")
        span = self._tracer.start_span(
            method.lstrip("/"),
            self._propagator.extract(headers),
            SpanKind.SERVER,
            {"rpc.system": "grpc", "rpc.service": service, "rpc.method": name},
            start_time=self._unix_nanoseconds(began),
        )
        if not span.is_recording():
            return call

        def on_response(error: KvError | None) -> None:
            span.set_attribute("rpc.grpc.status_code", int(Code.OK if error is None else error.code))
            now = Histogram.now()
            if error is not None:
                span.set_status(Status(StatusCode.ERROR, error.message))
            elif _is_write(method, call):
                self._answered_writes.append(_AnsweredWrite(span, began, responded=now))
                return
            span.end(self._unix_nanoseconds(now))

        return WatchedCall(call, on_response)

    def _unix_nanoseconds(self, moment: float) -> int:
        return int((self._epoch + moment) * 1e9)

    # Callbacks of the histograms

    def _fsync_ended(self, seconds: float) -> None:
        now = Histogram.now()
        self._fsyncs.append(_Fsync(now - seconds, now, self._last_index()))

    def _apply_ended(self, seconds: float) -> None:
        """End the spans of the writes in the batch of entries that has just been applied.

        A write's response is sent while its entry is applied, so all responses since the last batch belong to this one.
        """
        apply_began = Histogram.now() - seconds
        # The applied index is read only now, because it had not advanced yet when the responses were sent.
        index = self._applied_index()
        writes = self._answered_writes
        self._answered_writes = []
        for write in writes:
            write.span.set_attribute("raft.index", index)
            part_starts = {"propose": write.began}
            if fsync := self._fsync_of(index, write.began):
                part_starts["fsync"] = fsync.began
                part_starts["commit"] = fsync.ended
            # The histogram may be updated late, which can put `apply_began` after the response.
            part_starts["apply"] = min(apply_began, write.responded)
            self._add_parts(write.span, part_starts, write.responded)
            write.span.end(self._unix_nanoseconds(write.responded))

    def _fsync_of(self, index: int, request_began: float) -> _Fsync | None:
        """Return the fsync that wrote the entry with this index, if it has ended and is still remembered."""
        for fsync in self._fsyncs:
            if fsync.ended > request_began and fsync.last_index >= index:
                return fsync
        return None

    def _add_parts(self, span: Span, starts: dict[str, float], ended: float) -> None:
        """Add a child span for each part, which lasts until the next part starts."""
        context = trace.set_span_in_context(span)
        intervals = pairwise([*starts.values(), ended])
        for name, (since, until) in zip(starts, intervals, strict=True):
            part = self._tracer.start_span(name, context, start_time=self._unix_nanoseconds(since))
            # A majority may commit the entry before this member's fsync ends. `max` prevents a negative duration then.
            part.end(self._unix_nanoseconds(max(since, until)))
