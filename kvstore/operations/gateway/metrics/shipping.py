"""Metrics of log shipping to --backup-url."""

from collections.abc import Iterable

from kvstore.operations.gateway.metrics.families import Metric, counter, gauge
from kvstore.operations.recovery.shipper import LogShipper


def shipping_metrics(shipper: LogShipper) -> Iterable[Metric]:
    yield gauge(
        "kvstore_log_shipping_lag_seconds",
        "Age of the oldest write that the shipped log cannot restore; 0 if there is none or shipping is off.",
        shipper.lag_seconds,
    )
    yield gauge(
        "kvstore_log_shipping_restorable_timestamp_seconds",
        "Unix time of the newest state that the shipped log can restore; 0 if there is none.",
        shipper.restorable_time / 1e9,
    )
    yield gauge(
        "kvstore_log_shipping_heartbeat_refused",
        "1 while the destination refuses the heartbeat, by which a restore tells the cluster from its copies.",
        int(shipper.is_heartbeat_refused),
    )
    yield gauge(
        "kvstore_log_shipping_corrupt_files",
        "Backups and files of the shipped log that the last `kvctl backup verify` has found corrupt.",
        shipper.corrupt_files,
    )
    yield counter(
        "kvstore_log_shipping_failures_total",
        "The number of failed attempts to ship the log, to check it, to take its base backup or to prune it.",
        shipper.failures,
    )
