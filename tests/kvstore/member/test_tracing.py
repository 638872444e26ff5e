"""Tests the traces that a member exports: their parent spans, and the child spans of a write."""

import importlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import Queue
from types import SimpleNamespace
from typing import Any
from urllib.request import Request, urlopen

import grpc
import pytest

from kvstore.client import SyncClient
from kvstore.common.histogram import APPLIES
from kvstore.pb import rpc_pb2 as pb
from kvstore.settings.config import TracingSettings
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_SECONDS

TracerProvider = pytest.importorskip("opentelemetry.sdk.trace").TracerProvider
collector_pb = pytest.importorskip("opentelemetry.proto.collector.trace.v1.trace_service_pb2")

EXPORT = "opentelemetry.proto.collector.trace.v1.TraceService"
TRACE = "0af7651916cd43dd8448eb211c80319c"
CALLER = "b7ad6b7169203331"
PARTS = ["propose", "fsync", "commit", "apply"]


class Collector:
    """An OTLP collector on a local port."""

    def __init__(self) -> None:
        self._resources: Queue[Any] = Queue()
        self.server = grpc.server(ThreadPoolExecutor(1))
        export = grpc.unary_unary_rpc_method_handler(
            self._export,
            collector_pb.ExportTraceServiceRequest.FromString,
            collector_pb.ExportTraceServiceResponse.SerializeToString,
        )
        self.server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(EXPORT, {"Export": export}),))
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        self.server.start()

    def _export(self, request: Any, context: Any) -> Any:
        for resource in request.resource_spans:
            self._resources.put(resource)
        return collector_pb.ExportTraceServiceResponse()

    def spans(self, count: int) -> tuple[dict[str, str], list[Any]]:
        """Return the member's resource attributes, and at least `count` further spans, ordered by start time."""
        found: list[Any] = []
        while len(found) < count:
            resource = self._resources.get(timeout=WAIT_SECONDS)
            found += [span for scope in resource.scope_spans for span in scope.spans]
        about = {one.key: one.value.string_value for one in resource.resource.attributes}
        return about, sorted(found, key=lambda span: (span.start_time_unix_nano, -span.end_time_unix_nano))


@pytest.fixture
def collector() -> Iterator[Collector]:
    collector = Collector()
    yield collector
    collector.server.stop(None).wait()


def test_child_spans_end_with_their_request_even_if_apply_is_measured_late(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = importlib.import_module("opentelemetry.sdk.trace.export.in_memory_span_exporter").InMemorySpanExporter()
    tracing = importlib.import_module("kvstore.member.tracing").Tracing(
        TracingSettings("", "", "", 0), memory, lambda: 1, lambda: 1
    )
    # The times at which the request arrives, the response is sent, and the member reports the duration of apply.
    moments = iter([1.0, 1.5, 3.0])
    monkeypatch.setattr("kvstore.common.histogram.Histogram.now", lambda: next(moments))
    headers = {"traceparent": f"00-{TRACE}-{CALLER}-01"}
    call: Any = SimpleNamespace(request=b"", text=lambda name: headers.get(name, ""), reply=lambda response: None)
    [watched] = tracing.watched("/etcdserverpb.KV/Put", [call])
    watched.reply(b"")
    APPLIES.on_observed(0.5)
    monkeypatch.undo()
    tracing.close()
    *parts, request = memory.get_finished_spans()
    assert [part.name for part in parts] == ["propose", "apply"]
    assert {span.end_time for span in (*parts, request)} == {request.end_time}


@pytest.mark.slow
def test_trace_continues_the_callers_span_through_each_stage_of_a_write(collector: Collector, tmp_path: Path) -> None:
    flags = ["--enable-distributed-tracing", f"--distributed-tracing-address=127.0.0.1:{collector.port}"]
    sampled = f"00-{TRACE}-{CALLER}-01"
    unsampled = f"00-{TRACE}-{CALLER}-00"
    with Cluster(1, tmp_path, flags=flags, environment={"OTEL_BSP_SCHEDULE_DELAY": "50"}) as cluster:
        kv = cluster.kv()
        kv.Put(pb.PutRequest(key=b"a"))
        kv.Put(pb.PutRequest(key=b"a"), metadata=[("traceparent", unsampled)])
        before = cluster.members[0].status()
        assert before is not None
        kv.Put(pb.PutRequest(key=b"a"), metadata=[("traceparent", sampled)])
        about, [put, *parts] = collector.spans(5)
        assert about["service.name"] == "etcd"
        assert about["service.instance.id"] == "m1"
        assert (put.name, put.trace_id.hex(), put.parent_span_id.hex()) == ("etcdserverpb.KV/Put", TRACE, CALLER)
        assert [part.name for part in parts] == PARTS
        (index,) = [one.value.int_value for one in put.attributes if one.key == "raft.index"]
        assert index > before.raftAppliedIndex
        assert {part.parent_span_id for part in parts} == {put.span_id}
        # The child spans cover the request's span without gaps.
        moments = [put.start_time_unix_nano, *[part.end_time_unix_nano for part in parts]]
        assert [part.start_time_unix_nano for part in parts] == moments[:-1]
        assert moments[-1] == put.end_time_unix_nano
        assert moments == sorted(moments)

        with TracerProvider().get_tracer("test").start_as_current_span("program") as span:
            SyncClient(cluster.endpoints[0]).put("a", "b")
        _, [put, *_] = collector.spans(5)
        assert put.parent_span_id == span.get_span_context().span_id.to_bytes(8)

        body = json.dumps({"key": "YQ=="}).encode()
        with urlopen(Request(f"{cluster.endpoints[0]}/v3/kv/range", body, {"traceparent": sampled})) as answer:
            assert json.load(answer)["count"] == "1"
        _, [read] = collector.spans(1)
        assert (read.name, read.parent_span_id.hex()) == ("etcdserverpb.KV/Range", CALLER)
