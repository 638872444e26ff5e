"""Histograms of how long disk operations and requests take."""

from collections.abc import Iterable
from typing import Final

from kvstore.common import histogram as measure
from kvstore.operations.gateway.metrics.families import Metric, counter, histogram, histograms

SLOW_SECONDS: Final = 0.1  # as in etcd, applying a batch for longer than this counts as slow
REQUEST_NAMES: Final = {  # request types that etcd names differently
    "CLUSTER_VERSION": "ClusterVersionSet",
    "DOWNGRADE": "DowngradeInfoSet",
    "MEMBER_PUBLISH": "ClusterMemberAttrSet",
}


def disk_latency_metrics() -> Iterable[Metric]:
    for name, text, measured in (
        ("disk_wal_fsync", "fsync called by WAL", measure.FSYNCS),
        ("disk_wal_write", "write called by WAL", measure.WRITES),
        ("disk_backend_commit", "commit called by backend", measure.COMMITS),
        ("disk_backend_defrag", "backend defragmentation", measure.DEFRAGMENTS),
        ("disk_backend_snapshot", "backend snapshots", measure.SNAPSHOT_FILES),
        ("mvcc_hash", "storage hash operation", measure.HASHES),
        ("mvcc_hash_rev", "storage hash by revision operation", measure.HASHES_BY_REVISION),
    ):
        yield histogram(f"etcd_{name}_duration_seconds", f"The latency distributions of {text}.", measured)
    yield histogram(
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "Bucketed histogram of db compaction total duration.",
        measure.COMPACTIONS,
        unit=1000,
    )


def request_latency_metrics() -> Iterable[Metric]:
    applies = measure.APPLIES
    yield histograms(
        "etcd_server_apply_duration_seconds",
        "The latency distributions of applying a batch of entries.",
        ("version", "op", "success"),
        {("v3", "Batch", "true"): applies},
    )

    # `bounds` are upper bounds, so each is also the lower bound of the next bucket.
    counts_by_lower_bound = zip(applies.bounds, applies.counts[1:], strict=True)
    slow = sum(count for bound, count in counts_by_lower_bound if bound >= SLOW_SECONDS)
    yield counter("etcd_server_slow_apply_total", "The total number of batches that took over 102 ms to apply.", slow)

    requests = {}
    for (name, succeeded), seconds in measure.REQUESTS.items():
        request_type = REQUEST_NAMES.get(name, name.title().replace("_", ""))  # LEASE_GRANT becomes LeaseGrant
        requests[request_type, _label(succeeded)] = seconds
    yield histograms(
        "etcd_server_request_duration_seconds",
        "Response latency distribution in seconds for each type.",
        ("type", "success"),
        requests,
    )
    yield histograms(
        "etcd_server_range_duration_seconds",
        "The latency distributions of reading a range, excluding the wait before the read.",
        ("success",),
        {(_label(succeeded),): seconds for succeeded, seconds in measure.RANGES.items()},
    )


def _label(value: bool) -> str:
    return str(value).lower()
