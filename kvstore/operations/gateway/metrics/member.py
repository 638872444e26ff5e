"""Metrics of the member itself: its health checks, versions and process."""

import os
import resource
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from kvstore.operations.gateway.health import Health
from kvstore.operations.gateway.metrics.families import Metric, counter, counters, gauge, gauges
from kvstore.store.membership.versions import ClusterVersions
from kvstore.store.replica import Replica
from kvstore.version import ETCD_VERSION

ALPHA: Final = "ALPHA"  # the maturity label that etcd gives to these feature gates


def health_metrics(health: Health) -> Iterable[Metric]:
    yield counter("etcd_server_health_success", "The total number of successful health checks", health.responses[True])
    yield counter("etcd_server_health_failures", "The total number of failed health checks", health.responses[False])
    yield gauges(
        "etcd_server_healthcheck", "The result of each kind of healthcheck.", ("type", "name"), health.last_results
    )

    results = {}
    for (kind, name, has_passed), count in health.checks.items():
        status = "success" if has_passed else "error"
        results[kind, name, status] = count
    yield counters(
        "etcd_server_healthchecks_total",
        "The total number of each kind of healthcheck.",
        ("type", "name", "status"),
        results,
    )


def identity_metrics(replica: Replica, versions: ClusterVersions) -> Iterable[Metric]:
    yield gauges(
        "etcd_server_id",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
        ("server_id",),
        {(f"{replica.member_id:x}",): 1},
    )
    yield gauges(
        "etcd_server_version",
        "Which version is running. 1 for 'server_version' label with current version.",
        ("server_version",),
        {(ETCD_VERSION,): 1},
    )
    major_and_minor, _, _ = versions.cluster.rpartition(".")
    yield gauges(
        "etcd_cluster_version",
        "Which version is running. 1 for 'cluster_version' label with current cluster version",
        ("cluster_version",),
        {(major_and_minor,): 1},
    )
    config = replica.config
    yield gauges(
        "etcd_server_feature_enabled",
        "Whether or not a feature is enabled. 1 is enabled, 0 is not.",
        ("name", "stage"),
        {  # only the feature gates that have an effect here
            ("CompactHashCheck", ALPHA): config.compact_hash_check,
            ("InitialCorruptCheck", ALPHA): config.initial_corrupt_check,
            ("LeaseCheckpoint", ALPHA): config.lease_checkpoint,
        },
    )


def descriptor_metrics() -> Iterable[Metric]:
    with suppress(OSError):  # some systems have no /proc
        yield gauge("os_fd_used", "The number of used file descriptors.", len(os.listdir("/proc/self/fd")))
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield gauge("os_fd_limit", "The file descriptor limit.", limit)


def process_metrics(scrapes: int) -> Iterable[Metric]:
    yield counters(
        "promhttp_metric_handler_requests_total",
        "Total number of scrapes by HTTP status code.",
        ("code",),
        {("200",): scrapes},
    )
    yield gauge("promhttp_metric_handler_requests_in_flight", "Current number of scrapes being served.", 1)
    space, _ = resource.getrlimit(resource.RLIMIT_AS)
    yield gauge("process_virtual_memory_max_bytes", "Maximum amount of virtual memory available in bytes.", space)
