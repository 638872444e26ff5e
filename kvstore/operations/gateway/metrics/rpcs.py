"""Metrics about clients and their RPCs, from the counters of the RPC servers (kvstore/rpc/server/counts.py)."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from kvstore.common.memory_budget import ResponseBudget
from kvstore.errors import Code
from kvstore.operations.gateway.metrics.families import Metric, counter, counters, gauge, histograms
from kvstore.rpc.server.counts import Counts, MethodCounts, Traffic

METHOD_LABELS: Final = ("grpc_type", "grpc_service", "grpc_method")
CODE_NAMES: Final = {code: code.go_name for code in Code} | {Code.OK: "OK", Code.CANCELLED: "Canceled"}


def rpc_metrics(counts: Counts) -> Iterable[Metric]:
    served = counts.served()
    yield from _method_metrics(counts, served)
    yield from _client_metrics(counts, served)
    yield from _response_memory_metrics(counts.responses)


def _response_memory_metrics(budget: ResponseBudget) -> Iterable[Metric]:
    name = "kvstore_response_memory"
    yield gauge(f"{name}_bytes", "Bytes held by responses that are being built or are unread.", budget.used)
    yield gauge(f"{name}_limit_bytes", "Memory budget for responses (--max-response-memory-bytes).", budget.limit)
    yield counter(f"{name}_refused_total", "Responses that did not fit into the memory budget.", budget.refused)
    yield counter(f"{name}_dropped_total", "Calls that were aborted to free their unread responses.", budget.dropped)


def _method_metrics(counts: Counts, served: list[MethodCounts]) -> Iterable[Metric]:
    methods = {_method_labels(total.kind, total.path): total for total in served}
    yield counters(
        "grpc_server_started_total",
        "Total number of RPCs started on the server.",
        METHOD_LABELS,
        {method: total.started for method, total in methods.items()},
    )
    yield counters(
        "grpc_server_msg_received_total",
        "Total number of RPC stream messages received on the server.",
        METHOD_LABELS,
        {method: total.received_messages for method, total in methods.items()},
    )
    yield counters(
        "grpc_server_msg_sent_total",
        "Total number of gRPC stream messages sent by the server.",
        METHOD_LABELS,
        {method: total.sent_messages for method, total in methods.items()},
    )

    # Include codes that never occurred, because rate() misses the first increase of a counter that appears late.
    handled = {}
    for method, total in methods.items():
        for code in Code:
            handled[(*method, CODE_NAMES[code])] = total.codes[code]
    yield counters(
        "grpc_server_handled_total",
        "Total number of RPCs completed on the server, regardless of success or failure.",
        (*METHOD_LABELS, "grpc_code"),
        handled,
    )
    if counts.durations:
        yield histograms(
            "grpc_server_handling_seconds",
            "Latency in seconds of unary RPCs handled by the server.",
            METHOD_LABELS,
            {_method_labels("unary", path): measured for path, measured in counts.durations.items()},
        )


def _client_metrics(counts: Counts, served: list[MethodCounts]) -> Iterable[Metric]:
    traffic = counts.read_traffic()
    yield counters(
        "etcd_server_client_requests_total",
        "The total number of client requests per client version.",
        ("type", "client_api_version"),
        _calls_by_version(traffic, served),
    )

    for name, text, value in (
        ("received", "The total number of bytes received from grpc clients.", traffic.received_bytes),
        ("sent", "The total number of bytes sent to grpc clients.", traffic.sent_bytes),
    ):
        yield counter(f"etcd_network_client_grpc_{name}_bytes_total", text, value)

    # etcd counts ranges inside its store. Here the count is of the Range requests that this member has served.
    for prefix in ("etcd", "etcd_debugging"):
        yield counter(
            f"{prefix}_mvcc_range_total", "Total number of ranges seen by this member.", _succeeded(served, "KV/Range")
        )
    yield counter(
        "etcd_server_learner_promote_successes",
        "The total number of successful learner promotions while this member is leader.",
        _succeeded(served, "Cluster/MemberPromote"),
    )


def _calls_by_version(traffic: Traffic, served: list[MethodCounts]) -> Counter[tuple[str, str]]:
    """Count calls by type and API version. Those that `traffic` misses, as from the JSON gateway, are "unknown"."""
    missed = {"unary": 0, "stream": 0}
    for total in served:
        call_type = "unary" if total.kind == "unary" else "stream"
        missed[call_type] += total.started
    for (call_type, _version), calls in traffic.versions.items():
        missed[call_type] -= calls

    versions = Counter(traffic.versions)
    for call_type, calls in missed.items():
        versions[call_type, "unknown"] += max(0, calls)
    return versions


def _method_labels(kind: str, path: str) -> tuple[str, str, str]:
    """Return the values for METHOD_LABELS, such as ("unary", "etcdserverpb.KV", "Put")."""
    service, _, method = path.lstrip("/").partition("/")
    return kind, service, method


def _succeeded(served: list[MethodCounts], method: str) -> int:
    """Return the number of successful calls of an etcd method."""
    return sum(total.codes[Code.OK] for total in served if total.path == f"/etcdserverpb.{method}")
