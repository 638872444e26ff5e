"""Metrics of the store: its size, history, changes, leases, watches and idempotency keys."""

import shutil
from collections.abc import Iterable

from kvstore.operations.defragment import Defragmenter
from kvstore.operations.gateway.metrics.families import Metric, counter, counters, gauge, gauges, histogram
from kvstore.operations.retention.history_pruning import HistoryPruner
from kvstore.store.leases.leases import Leases
from kvstore.store.replica import Replica
from kvstore.store.space.alarms import Alarms, name_of
from kvstore.store.space.quota import Quota
from kvstore.store.state.mvcc.history.records import first_known


def size_metrics(replica: Replica) -> Iterable[Metric]:
    store = replica.store
    # Freed space is reused immediately, so etcd's two sizes (total and in use) are always equal here.
    for name in ("size", "size_in_use"):
        yield gauge(
            f"etcd_mvcc_db_total_{name}_in_bytes",
            "Size in bytes of the data that has not been compacted. The storage quota applies to it.",
            store.size_bytes(),
        )
    yield gauge(
        "kvstore_store_disk_bytes",
        "Size in bytes of the store on disk, including the history retained after compaction.",
        store.engine.size_bytes(),
    )
    disk = shutil.disk_usage(replica.config.data_dir)
    yield gauge("kvstore_disk_size_bytes", "Size in bytes of the data directory's file system.", disk.total)
    yield gauge("kvstore_disk_free_bytes", "Free bytes on the data directory's file system.", disk.free)
    now = store.log_time()
    yield gauge(
        "kvstore_key_expiry_lag_seconds",
        "Seconds for which the earliest expired key has waited for its delete. Reads already leave it out.",
        max(now - store.deadlines.earliest(now), 0) / 1e9,
    )


def history_metrics(replica: Replica, history: HistoryPruner) -> Iterable[Metric]:
    store = replica.store
    yield gauge(
        "kvstore_history_bytes",
        "Size in bytes of the history retained after compaction. The retention policy applies to it.",
        history.bytes,
    )
    yield gauge(
        "kvstore_history_kept_bytes",
        "Size in bytes of the compacted history of kept prefixes and topics. No limit applies to it.",
        store.kept.total_bytes,
    )
    yield gauge(
        "kvstore_history_unread_bytes",
        "Size in bytes of the history kept beyond the retention policy for subscriptions. 0 except on the leader.",
        history.held_bytes,
    )
    yield gauge(
        "kvstore_history_unread_limit_bytes",
        "The limit of kvstore_history_unread_bytes, beyond which publishers are refused.",
        history.unread_bytes,
    )
    yield gauge("kvstore_history_first_revision", "The oldest revision retained in history.", first_known(store))
    yield gauge(
        "kvstore_history_disk_full_seconds",
        "Seconds until the disk is full at the last day's growth of the history that is never pruned, or 0.",
        history.full_seconds(),
    )


def state_metrics(
    replica: Replica, alarms: Alarms, quota: Quota, defragmenter: Defragmenter, keys: int
) -> Iterable[Metric]:
    store = replica.store
    yield gauge("etcd_server_quota_backend_bytes", "Current backend storage quota size in bytes.", quota.flag)
    yield gauge("etcd_debugging_mvcc_current_revision", "The current revision of store.", store.current_revision)
    yield gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction in store.",
        store.compact_revision,
    )
    yield gauge("etcd_debugging_mvcc_keys_total", "Total number of keys.", keys)
    yield gauge("etcd_debugging_auth_revision", "The current revision of auth store.", store.auth.revision)
    yield gauge(
        "etcd_server_snapshot_apply_in_progress_total",
        "1 if the server is applying the incoming snapshot. 0 if none.",
        replica.snapshots.installing,
    )
    yield gauge(
        "etcd_disk_defrag_inflight",
        "Whether or not defrag is active on the member. 1 means active, 0 means not.",
        defragmenter.running,
    )
    yield gauges(
        "etcd_debugging_server_alarms",
        "Active alarms of all members.",
        ("server_id", "alarm_type"),
        {(f"{alarm.memberID:x}", name_of(alarm)): 1 for alarm in alarms.active},
    )


def change_metrics(replica: Replica) -> Iterable[Metric]:
    totals = replica.store.totals
    yield counter("etcd_mvcc_put_total", "Total number of puts seen by this member.", totals.puts)
    yield counter("etcd_mvcc_delete_total", "Total number of deletes seen by this member.", totals.deletes)
    yield counter("etcd_mvcc_txn_total", "Total number of txns seen by this member.", totals.txns)
    yield gauge(
        "etcd_debugging_mvcc_total_put_size_in_bytes",
        "The total size in bytes of the rows written by changes on this member.",
        totals.rows_bytes,
    )
    yield gauge("etcd_disk_wal_write_bytes_total", "Total number of bytes written in WAL.", replica.log.written_bytes)
    yield counter(
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "Total number of db keys compacted.",
        replica.compactor.removed,
    )
    yield gauge(
        "etcd_debugging_mvcc_db_compaction_last",
        "The unix time of the last db compaction. Resets to 0 on start.",
        int(replica.housekeeper.compacted_at),
    )


def lease_metrics(leases: Leases) -> Iterable[Metric]:
    lessor = leases.lessor
    granted = sum(lessor.ttls.counts)
    yield counter("etcd_debugging_lease_granted_total", "The total number of granted leases.", granted)
    yield counter("etcd_debugging_lease_revoked_total", "The total number of revoked leases.", lessor.revoked)
    yield counter(
        "etcd_debugging_lease_renewed_total", "The number of renewed leases seen by the leader.", lessor.renewed
    )
    yield histogram("etcd_debugging_lease_ttl_total", "Bucketed histogram of lease TTLs.", lessor.ttls)
    yield counter("etcd_debugging_server_lease_expired_total", "The total number of expired leases.", leases.expired)


def watch_metrics(replica: Replica) -> Iterable[Metric]:
    hub = replica.hub
    yield gauge("etcd_debugging_mvcc_watch_stream_total", "Total number of watch streams.", len(hub.streams))
    yield gauge("etcd_debugging_mvcc_watcher_total", "Total number of watchers.", hub.watcher_count)
    yield gauge("etcd_debugging_mvcc_slow_watcher_total", "Total number of unsynced slow watchers.", hub.unsynced_count)
    yield counter("etcd_debugging_mvcc_events_total", "Total number of events sent by this member.", hub.sent_events)


def idempotency_metrics(replica: Replica) -> Iterable[Metric]:
    """Yield the metrics of idempotency keys. Do not sum them over members, since each applies every request."""
    receipts = replica.receipts
    stored_bytes = replica.store.receipt_bytes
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
