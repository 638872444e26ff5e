"""/metrics: the member's state at the moment of the scrape, under etcd's names.

This module adds no work to the request path. Events are counted elsewhere: once per batch of changes (`Totals` in
kvstore/mvcc/store.py), by the RPC servers (kvstore/rpc/server/counts.py), or in code that rarely runs.

Some totals are gauges (proposals_committed_total, keys_total), as in etcd, because dashboards rely on that.
"""

import os
import resource
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, final

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from kvstore.common import histogram as measure
from kvstore.gateway.metrics.audit import audit_metrics
from kvstore.gateway.metrics.families import (
    counter,
    counters,
    gauge,
    gauges,
    histogram,
    histograms,
    short_counter,
    short_counters,
)
from kvstore.gateway.metrics.quotas import space_metrics, user_quota_metrics
from kvstore.gateway.metrics.rpcs import rpc_metrics
from kvstore.gateway.metrics.tasks import queue_metrics_in_parts
from kvstore.gateway.metrics.text import render
from kvstore.mvcc.history.records import first_known
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.rpc.server.counts import Counts
from kvstore.server.audit.record import STREAM
from kvstore.server.fitness import Condition
from kvstore.server.maintenance.alarms import name_of
from kvstore.settings.config import ServerConfig
from kvstore.version import ETCD_VERSION

if TYPE_CHECKING:
    from kvstore.gateway.health import Health
    from kvstore.server.server import KvServer

CONTENT_TYPE: Final = CONTENT_TYPE_PLAIN_0_0_4
SLOW_SECONDS: Final = 0.1  # as in etcd, applying a batch for longer than this counts as slow
ALPHA: Final = "ALPHA"  # the maturity label that etcd gives to these feature gates
REQUEST_NAMES: Final = {  # request types that etcd names differently
    "CLUSTER_VERSION": "ClusterVersionSet",
    "DOWNGRADE": "DowngradeInfoSet",
    "MEMBER_PUBLISH": "ClusterMemberAttrSet",
}


@final
class Metrics(Collector):
    """Collects the metrics of one member. Each member has its own Prometheus registry."""

    def __init__(self, server: "KvServer", health: "Health", counts: Counts | None = None) -> None:
        """counts: the counters of the RPC server that serves clients."""
        self._server = server
        self._health_checks = health
        self._counts = counts or Counts()
        self._audit = STREAM.get()
        self._scrapes = 0
        self._keys = 0
        self._subscriptions: Sequence[Subscription] = ()
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    async def exposition(self, keys: int, subscriptions: Sequence[Subscription] = ()) -> bytes:
        """Return the body of /metrics. The caller counts the keys and measures the lags, because that is slow."""
        self._keys = keys
        self._subscriptions = subscriptions
        return await render(self._registry.collect(), self._server.store.budget())

    def describe(self) -> Iterable[Metric]:
        return []  # Prometheus calls this at registration, when the member may have no state to collect yet

    def collect(self) -> Iterable[Metric]:
        yield from self._raft()
        yield from self._sizes()
        yield from self._changes()
        yield from self._leases()
        yield from queue_metrics_in_parts(self._server.tasks.ledger, self._server.log_time(), self._subscriptions)
        yield from space_metrics(self._server)
        yield from user_quota_metrics(self._server.user_quotas)
        yield from audit_metrics(self._audit)
        yield from self._idempotency()
        yield from self._clocks()
        yield from self._watches()
        yield from self._durations()
        yield from self._requests()
        yield from self._health()
        yield from self._identity()
        yield from self._peers()
        yield from self._snapshots()
        yield from self._shipping()
        yield from rpc_metrics(self._counts)
        yield from self._process()

    def _shipping(self) -> Iterable[Metric]:
        shipper = self._server.shipper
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

    def _idempotency(self) -> Iterable[Metric]:
        """Yield the metrics of idempotency keys. Do not sum them over members, since each applies every request."""
        receipts = self._server.receipts
        stored_bytes = self._server.store.receipt_bytes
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

    def _clocks(self) -> Iterable[Metric]:
        clocks = self._server.clocks
        yield gauge(
            "kvstore_clock_skew_seconds",
            "Seconds by which this member's wall clock is ahead of the time confirmed by a majority of voters.",
            clocks.skews()[self._server.member_id] / 1e9,
        )
        yield gauge(
            "kvstore_cluster_time_ahead_seconds",
            "Seconds by which cluster time is ahead of the time confirmed by a majority of voters.",
            (clocks.cluster_time() - clocks.agreed_time()) / 1e9,
        )

    def _raft(self) -> Iterable[Metric]:
        server = self._server
        raft = server.status()
        leads = server.leader_id == server.member_id
        yield gauge(
            "etcd_server_has_leader", "Whether or not a leader exists. 1 is existence, 0 is not.", server.has_leader
        )
        condition = server.node.fitness.condition
        yield gauges(
            "kvstore_member_unfit",
            "1 if this member is slow, stalled or leaderless. Its log and `kvctl peers` give the reason.",
            ("condition",),
            {(unfit.value,): unfit is condition for unfit in Condition if unfit is not Condition.FIT},
        )
        yield gauge("etcd_server_is_leader", "Whether or not this member is a leader. 1 if is, 0 otherwise.", leads)
        yield gauge(
            "etcd_server_is_learner",
            "Whether or not this member is a learner. 1 if is, 0 otherwise.",
            server.is_learner,
        )
        yield counter(
            "etcd_server_leader_changes_seen_total", "The number of leader changes seen.", server.leader_changes
        )
        yield gauge(
            "etcd_server_proposals_committed_total", "The total number of consensus proposals committed.", raft.commit
        )
        yield gauge(
            "etcd_server_proposals_applied_total",
            "The total number of consensus proposals applied.",
            server.store.applied_index,
        )
        yield gauge(
            "etcd_server_proposals_pending",
            "The current number of pending proposals to commit.",
            server.waiting_requests,
        )
        yield counter(
            "etcd_server_proposals_failed_total", "The total number of failed proposals seen.", server.failed_requests
        )
        yield counter(
            "etcd_server_read_indexes_failed_total",
            "The total number of failed read index requests.",
            server.reads.failed,
        )
        yield counter(
            "etcd_server_slow_read_indexes_total", "The total number of slow read index rounds.", server.reads.slow
        )
        yield counter(
            "etcd_server_heartbeat_send_failures_total",
            "The total number of leader heartbeat send failures (likely overloaded from slow disk).",
            server.node.late_heartbeats,
        )

    # The store and its operations

    def _sizes(self) -> Iterable[Metric]:
        server = self._server
        store = self._server.store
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
        disk = shutil.disk_usage(server.config.data_dir)
        yield gauge("kvstore_disk_size_bytes", "Size in bytes of the data directory's file system.", disk.total)
        yield gauge("kvstore_disk_free_bytes", "Free bytes on the data directory's file system.", disk.free)
        yield gauge(
            "kvstore_key_expiry_lag_seconds",
            "Seconds for which the earliest expired key has waited for its delete. Reads already leave it out.",
            max(store.log_time() - store.deadlines.earliest(store.log_time()), 0) / 1e9,
        )
        yield gauge(
            "kvstore_history_bytes",
            "Size in bytes of the history retained after compaction. The retention policy applies to it.",
            self._server.history.bytes,
        )
        yield gauge(
            "kvstore_history_unread_bytes",
            "Size in bytes of the history kept beyond the retention policy for subscriptions. 0 except on the leader.",
            server.history.held_bytes,
        )
        yield gauge(
            "kvstore_history_unread_limit_bytes",
            "The limit of kvstore_history_unread_bytes, beyond which subscriptions get gaps.",
            server.history.unread_bytes,
        )
        yield gauge("kvstore_history_first_revision", "The oldest revision retained in history.", first_known(store))
        yield gauge(
            "kvstore_history_disk_full_seconds",
            "Seconds until the disk is full at the last day's growth rate. 0 if history is pruned or is not growing.",
            server.history.full_seconds(),
        )
        yield gauge(
            "etcd_server_quota_backend_bytes", "Current backend storage quota size in bytes.", server.quota.flag
        )
        yield gauge("etcd_debugging_mvcc_current_revision", "The current revision of store.", store.current_revision)
        yield gauge(
            "etcd_debugging_mvcc_compact_revision",
            "The revision of the last compaction in store.",
            store.compact_revision,
        )
        yield gauge("etcd_debugging_mvcc_keys_total", "Total number of keys.", self._keys)
        yield gauge("etcd_debugging_auth_revision", "The current revision of auth store.", store.auth.revision)
        yield gauge(
            "etcd_server_snapshot_apply_in_progress_total",
            "1 if the server is applying the incoming snapshot. 0 if none.",
            server.snapshots.installing,
        )
        yield gauge(
            "etcd_disk_defrag_inflight",
            "Whether or not defrag is active on the member. 1 means active, 0 means not.",
            server.defragmenter.running,
        )
        yield gauges(
            "etcd_debugging_server_alarms",
            "Active alarms of all members.",
            ("server_id", "alarm_type"),
            {(f"{alarm.memberID:x}", name_of(alarm)): 1 for alarm in server.alarms.active},
        )

    def _changes(self) -> Iterable[Metric]:
        server = self._server
        totals = self._server.store.totals
        yield counter("etcd_mvcc_put_total", "Total number of puts seen by this member.", totals.puts)
        yield counter("etcd_mvcc_delete_total", "Total number of deletes seen by this member.", totals.deletes)
        yield counter("etcd_mvcc_txn_total", "Total number of txns seen by this member.", totals.txns)
        yield gauge(
            "etcd_debugging_mvcc_total_put_size_in_bytes",
            "The total size in bytes of the rows written by changes on this member.",
            totals.rows_bytes,
        )
        yield gauge(
            "etcd_disk_wal_write_bytes_total", "Total number of bytes written in WAL.", server.log.written_bytes
        )
        yield counter(
            "etcd_debugging_mvcc_db_compaction_keys_total",
            "Total number of db keys compacted.",
            server.compactor.removed,
        )
        yield gauge(
            "etcd_debugging_mvcc_db_compaction_last",
            "The unix time of the last db compaction. Resets to 0 on start.",
            int(server.housekeeper.compacted_at),
        )

    def _leases(self) -> Iterable[Metric]:
        leases = self._server.leases
        lessor = leases.lessor
        granted = sum(lessor.ttls.counts)
        yield counter("etcd_debugging_lease_granted_total", "The total number of granted leases.", granted)
        yield counter("etcd_debugging_lease_revoked_total", "The total number of revoked leases.", lessor.revoked)
        yield counter(
            "etcd_debugging_lease_renewed_total", "The number of renewed leases seen by the leader.", lessor.renewed
        )
        yield histogram("etcd_debugging_lease_ttl_total", "Bucketed histogram of lease TTLs.", lessor.ttls)
        yield counter(
            "etcd_debugging_server_lease_expired_total", "The total number of expired leases.", leases.expired
        )

    def _watches(self) -> Iterable[Metric]:
        hub = self._server.hub
        for name, text, value in (
            ("watch_stream", "watch streams", len(hub.streams)),
            ("watcher", "watchers", hub.watcher_count),
            ("slow_watcher", "unsynced slow watchers", hub.unsynced_count),
        ):
            yield gauge(f"etcd_debugging_mvcc_{name}_total", f"Total number of {text}.", value)
        yield counter(
            "etcd_debugging_mvcc_events_total", "Total number of events sent by this member.", hub.sent_events
        )

    def _durations(self) -> Iterable[Metric]:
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
            1000,
        )

    def _requests(self) -> Iterable[Metric]:
        applies = measure.APPLIES
        yield histograms(
            "etcd_server_apply_duration_seconds",
            "The latency distributions of applying a batch of entries.",
            ("version", "op", "success"),
            {("v3", "Batch", "true"): applies},
        )
        above = zip(applies.bounds, applies.counts[1:], strict=True)
        slow = sum(count for bound, count in above if bound >= SLOW_SECONDS)
        yield counter(
            "etcd_server_slow_apply_total", "The total number of batches that took over 102 ms to apply.", slow
        )
        yield histograms(
            "etcd_server_request_duration_seconds",
            "Response latency distribution in seconds for each type.",
            ("type", "success"),
            {
                (REQUEST_NAMES.get(name) or name.title().replace("_", ""), _word(good)): one
                for (name, good), one in measure.REQUESTS.items()
            },
        )
        yield histograms(
            "etcd_server_range_duration_seconds",
            "The latency distributions of reading a range, excluding the wait before the read.",
            ("success",),
            {(_word(good),): one for good, one in measure.RANGES.items()},
        )

    # The member

    def _health(self) -> Iterable[Metric]:
        health = self._health_checks
        yield short_counter(
            "etcd_server_health_success", "The total number of successful health checks", health.responses[True]
        )
        yield short_counter(
            "etcd_server_health_failures", "The total number of failed health checks", health.responses[False]
        )
        yield gauges(
            "etcd_server_healthcheck", "The result of each kind of healthcheck.", ("type", "name"), health.last_results
        )
        yield counters(
            "etcd_server_healthchecks_total",
            "The total number of each kind of healthcheck.",
            ("type", "name", "status"),
            {(*names, "success" if passed else "error"): count for (*names, passed), count in health.checks.items()},
        )

    def _identity(self) -> Iterable[Metric]:
        server = self._server
        config = self._server.config
        for name, text, key, value in (
            (
                "etcd_server_id",
                "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
                "server_id",
                f"{server.member_id:x}",
            ),
            (
                "etcd_server_version",
                "Which version is running. 1 for 'server_version' label with current version.",
                "server_version",
                ETCD_VERSION,
            ),
            (
                "etcd_cluster_version",
                "Which version is running. 1 for 'cluster_version' label with current cluster version",
                "cluster_version",
                server.versions.cluster.rpartition(".")[0],
            ),
        ):
            yield gauges(name, text, (key,), {(value,): 1})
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

    def _process(self) -> Iterable[Metric]:
        with suppress(OSError):  # some systems have no /proc
            yield gauge("os_fd_used", "The number of used file descriptors.", len(os.listdir("/proc/self/fd")))
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        yield gauge("os_fd_limit", "The file descriptor limit.", limit)
        yield gauges(
            "kvstore_certificate_valid_until_seconds",
            "Expiry of the certificate in this file as a Unix time. For a CA file, that of the CA that expires first.",
            ("file",),
            _valid_until(self._server.config),
        )
        self._scrapes += 1
        yield counters(
            "promhttp_metric_handler_requests_total",
            "Total number of scrapes by HTTP status code.",
            ("code",),
            {("200",): self._scrapes},
        )
        yield gauge("promhttp_metric_handler_requests_in_flight", "Current number of scrapes being served.", 1)
        space, _ = resource.getrlimit(resource.RLIMIT_AS)
        yield gauge("process_virtual_memory_max_bytes", "Maximum amount of virtual memory available in bytes.", space)

    def _peers(self) -> Iterable[Metric]:
        server = self._server
        own = f"{self._server.member_id:x}"
        transport = server.transport
        traffic = server.peers.traffic
        both = ("Local", "Remote")
        yield gauges(
            "etcd_network_active_peers",
            "The current number of active peer connections.",
            both,
            {(own, f"{peer:x}"): 1 for peer in transport.connected()},
        )
        yield gauges(
            "etcd_network_known_peers",
            "The current number of known peers.",
            both,
            {(own, f"{peer:x}"): 0 for peer in server.cluster.removed()}
            | {(own, f"{member.id:x}"): 1 for member in server.peers.table()},
        )
        yield counters(
            "etcd_network_disconnected_peers_total",
            "The total number of disconnected peers.",
            both,
            {(own, f"{peer:x}"): count for peer, count in traffic.disconnects.items()},
        )
        for name, text, key, values in (
            ("sent_bytes", "bytes sent to peers", "To", traffic.sent_bytes),
            ("received_bytes", "bytes received from peers", "From", traffic.received_bytes),
            ("sent_failures", "send failures from peers", "To", transport.unsent),
        ):
            yield counters(
                f"etcd_network_peer_{name}_total",
                f"The total number of {text}.",
                (key,),
                {(f"{peer:x}",): value for peer, value in values.items()},
            )
        yield histograms(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-Trip-Time histogram between peers",
            ("To",),
            {(f"{peer:x}",): measured for peer, measured in traffic.round_trips.items()},
        )

    def _snapshots(self) -> Iterable[Metric]:
        snapshots = self._server.peers.traffic.snapshots
        for way, key in (("send", ("To",)), ("receive", ("From",))):
            name = f"etcd_network_snapshot_{way}"
            peers = {(f"{peer:x}",): transfers for (its, peer), transfers in snapshots.items() if its == way}
            yield gauges(
                f"{name}_inflights_total",
                f"Total number of inflight snapshot {way}s",
                key,
                {peer: transfers.under_way for peer, transfers in peers.items()},
            )
            yield histograms(
                f"{name}_total_duration_seconds",
                f"Total latency distributions of v3 snapshot {way}s",
                key,
                {peer: transfers.seconds for peer, transfers in peers.items()},
            )
            arrived = {peer: sum(transfers.seconds.counts) for peer, transfers in peers.items()}
            yield short_counters(f"{name}_success", f"Total number of successful snapshot {way}s", key, arrived)
            failures = {peer: transfers.failures for peer, transfers in peers.items()}
            yield short_counters(f"{name}_failures", f"Total number of snapshot {way} failures", key, failures)


def _word(value: bool) -> str:
    return str(value).lower()


def _valid_until(config: ServerConfig) -> dict[tuple[str], float]:
    """Return the Unix time at which each certificate file expires. For a CA file, the first CA to expire counts.

    An unreadable file is omitted, because the member keeps using the certificates that it loaded earlier.
    """
    found = {}
    for files in (config.client_tls, config.peer_tls):
        if files is None:
            continue
        for path in (files.cert_file, files.dialing_cert_file, files.ca_file):
            if path is not None and (times := _expiry_times(path, are_cas=path == files.ca_file)):
                found[(str(path),)] = min(times) if path == files.ca_file else times[0]
    return found


def _expiry_times(path: Path, *, are_cas: bool) -> list[float]:
    from cryptography import x509  # imported late: it takes 8 MB, and only a member with certificates needs it
    from cryptography.exceptions import UnsupportedAlgorithm

    try:
        certificates = x509.load_pem_x509_certificates(path.read_bytes())
    except (OSError, ValueError):
        return []
    if are_cas:  # a CA that was renewed with the same name and key lasts as long as its newest certificate
        certificates.sort(key=lambda one: one.not_valid_after_utc)
        key_id = x509.SubjectKeyIdentifier.from_public_key
        with suppress(ValueError, UnsupportedAlgorithm):
            certificates = list({(one.subject, key_id(one.public_key())): one for one in certificates}.values())
    return [one.not_valid_after_utc.timestamp() for one in certificates]
