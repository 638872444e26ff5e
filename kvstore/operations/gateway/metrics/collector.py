"""Gathers the metrics of the other modules in this package for one scrape."""

from collections.abc import Iterable, Sequence
from typing import Final, final

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from kvstore.audit_log.record import STREAM
from kvstore.member.server import KvServer
from kvstore.operations.gateway.health import Health
from kvstore.operations.gateway.metrics.audit import audit_metrics
from kvstore.operations.gateway.metrics.certificates import certificate_metrics
from kvstore.operations.gateway.metrics.cluster import clock_metrics, peer_metrics, raft_metrics, snapshot_metrics
from kvstore.operations.gateway.metrics.latencies import disk_latency_metrics, request_latency_metrics
from kvstore.operations.gateway.metrics.member import (
    descriptor_metrics,
    health_metrics,
    identity_metrics,
    process_metrics,
)
from kvstore.operations.gateway.metrics.quotas import space_metrics, user_quota_metrics
from kvstore.operations.gateway.metrics.rpcs import rpc_metrics
from kvstore.operations.gateway.metrics.shipping import shipping_metrics
from kvstore.operations.gateway.metrics.store import (
    change_metrics,
    history_metrics,
    idempotency_metrics,
    lease_metrics,
    size_metrics,
    state_metrics,
    watch_metrics,
)
from kvstore.operations.gateway.metrics.tasks import queue_metrics_in_parts
from kvstore.operations.gateway.metrics.text import render
from kvstore.operations.gateway.metrics.waiting import waiting_metrics
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.rpc.server.counts import Counts

CONTENT_TYPE: Final = CONTENT_TYPE_PLAIN_0_0_4
_NAMING_LABELS: Final = ("queue", "subscription", "prefix", "user")


@final
class Metrics(Collector):
    """Collects the metrics of one member. Each member has its own Prometheus registry."""

    def __init__(self, server: KvServer, health: Health, counts: Counts | None = None) -> None:
        """`counts` holds the counters of the RPC server that serves clients."""
        self._server = server
        self._health_checks = health
        self._counts = counts or Counts()
        self._audit = STREAM.get()
        self._scrapes = 0
        # The registry calls `collect` without arguments, so `exposition` passes it these values as attributes.
        self._key_count = 0
        self._subscriptions: Sequence[Subscription] = ()
        self._with_names = True
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)  # registers itself, and adds the process_* metrics

    async def exposition(self, keys: int, subscriptions: Sequence[Subscription] = (), with_names: bool = True) -> bytes:
        """Return the body of /metrics.

        The caller supplies the number of keys and the subscriptions with their lags, because both are slow to compute.
        Without `with_names`, the series that name a queue, a subscription, a prefix or a user are left out.
        """
        self._key_count = keys
        self._subscriptions = subscriptions
        self._with_names = with_names
        metrics = self._registry.collect()
        return await render(metrics if with_names else map(_without_names, metrics), self._server.store.budget())

    def describe(self) -> Iterable[Metric]:
        return []  # Prometheus calls this at registration, when the member may have no state to collect yet

    def collect(self) -> Iterable[Metric]:
        server = self._server
        yield from raft_metrics(server)
        yield from size_metrics(server)
        yield from history_metrics(server)
        yield from state_metrics(server, self._key_count)
        yield from change_metrics(server)
        yield from lease_metrics(server)
        yield from queue_metrics_in_parts(server.tasks.ledger, server.log_time(), self._subscriptions)
        yield from space_metrics(server)
        yield from user_quota_metrics(server.user_quotas)
        yield from waiting_metrics(server.waiting_room, self._with_names)
        yield from audit_metrics(self._audit)
        yield from idempotency_metrics(server)
        yield from clock_metrics(server)
        yield from watch_metrics(server)
        yield from disk_latency_metrics()
        yield from request_latency_metrics()
        yield from health_metrics(self._health_checks)
        yield from identity_metrics(server)
        yield from peer_metrics(server)
        yield from snapshot_metrics(server)
        yield from shipping_metrics(server)
        yield from rpc_metrics(self._counts)
        yield from descriptor_metrics()
        yield from certificate_metrics(server.config)
        self._scrapes += 1
        yield from process_metrics(self._scrapes)


def _without_names(metric: Metric) -> Metric:
    metric.samples = [sample for sample in metric.samples if not any(map(sample.labels.get, _NAMING_LABELS))]
    return metric
