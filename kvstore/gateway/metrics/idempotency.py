"""Metrics of exactly-once writes. Every member applies every request, so their values should not be summed."""

from collections.abc import Iterable

from prometheus_client.metrics_core import Metric

from kvstore.gateway.metrics.families import counter, counters, gauge
from kvstore.state.receipts import Receipts


def idempotency_metrics(receipts: Receipts, stored_bytes: int) -> Iterable[Metric]:
    yield gauge("kvstore_idempotency_bytes", "Size of the remembered idempotency keys and responses.", stored_bytes)
    yield counter(
        "kvstore_idempotency_repeats_total",
        "Repeated writes that were recognised by their idempotency key and not applied again.",
        receipts.repeats,
    )
    yield counters(
        "kvstore_idempotency_refusals_total",
        "Writes refused because their idempotency key was used for another request, or was too old or too new.",
        ("reason",),
        {("reused",): receipts.reused, ("out_of_time",): receipts.out_of_time},
    )
