"""Gathers the metrics of the other modules in this package for one scrape."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, final

from prometheus_client import ProcessCollector
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4

from kvstore.audit_log.record import STREAM
from kvstore.operations.gateway.health import Health
from kvstore.operations.gateway.metrics.audit import audit_metrics
from kvstore.operations.gateway.metrics.families import Metric, counter, gauge
from kvstore.operations.gateway.metrics.latencies import disk_latency_metrics, request_latency_metrics
from kvstore.operations.gateway.metrics.member import (
    descriptor_metrics,
    health_metrics,
    process_metrics,
)
from kvstore.operations.gateway.metrics.rpcs import rpc_metrics
from kvstore.operations.gateway.metrics.text import render
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.rpc.server.counts import Counts
from kvstore.store.state.mvcc.store import MvccStore

CONTENT_TYPE: Final = CONTENT_TYPE_PLAIN_0_0_4
_NAMING_LABELS: Final = ("queue", "subscription", "prefix", "user")


class Scrape(NamedTuple):
    """What one scrape needs beyond the components. The keys and the subscriptions' lags are slow to compute."""

    keys: int = 0
    subscriptions: Sequence[Subscription] = ()
    with_names: bool = True  # whether to show the series that name a queue, a subscription, a prefix or a user


@final
class Metrics:
    """Collects the metrics of one member."""

    def __init__(
        self, store: MvccStore, of_components: Callable[[Scrape], Iterable[Metric]], health: Health, counts: Counts
    ) -> None:
        """`counts` holds the counters of the RPC server that serves clients."""
        self._store = store
        self._of_components = of_components
        self._health_checks = health
        self._counts = counts
        self._audit = STREAM.get()
        self._scrapes = 0
        self._process = ProcessCollector(registry=None)

    async def exposition(self, scrape: Scrape) -> bytes:
        """Return the body of /metrics."""
        metrics = self.collect(scrape)
        return await render(metrics if scrape.with_names else map(_without_names, metrics), self._store.budget())

    def collect(self, scrape: Scrape) -> Iterable[Metric]:
        yield from self._of_components(scrape)
        yield from audit_metrics(self._audit)
        yield from disk_latency_metrics()
        yield from request_latency_metrics()
        yield from health_metrics(self._health_checks)
        yield from rpc_metrics(self._counts)
        yield from descriptor_metrics()
        self._scrapes += 1
        yield from process_metrics(self._scrapes)
        for family in self._process.collect():  # the process_* metrics
            build = counter if family.type == "counter" else gauge
            [sample] = family.samples
            yield build(sample.name, family.documentation, sample.value)


def _without_names(metric: Metric) -> Metric:
    naming = [at for at, label in enumerate(metric.labels) if label in _NAMING_LABELS]
    if not naming:
        return metric
    return metric._replace(series=[one for one in metric.series if not any(one[0][at] for at in naming)])
