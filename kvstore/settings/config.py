"""Builds a member's configuration, and rejects settings that conflict or that lack another setting.

    config = resolve({"name": "m1"}, {"KVSTORE_HEARTBEAT_INTERVAL": "50"})
    config.data_dir            # m1.kvstore
    config.heartbeat_interval  # 50

`ServerConfig` lists the settings, and `_build` maps the flags to them in the same order.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from kvstore.auth.settings import AuthSettings
from kvstore.common.memory_budget import LIMIT_MIN
from kvstore.common.sizes import REQUEST_BYTES_CEILING
from kvstore.settings import parsers
from kvstore.settings.audit import AuditSettings, audit_settings
from kvstore.settings.cluster_key import ClusterKeySettings, cluster_key_settings
from kvstore.settings.clustering import Discovery, bootstrap_expect, has_data, initial_cluster, peer_addresses
from kvstore.settings.flags import LOCAL_CLIENT, LOCAL_PEER, REQUEST_BYTES_MAX
from kvstore.settings.listeners import check_advertised, check_listeners, listen_urls
from kvstore.settings.sources import merge_sources
from kvstore.settings.tls import CLIENT, PEER, TlsFiles, TlsFlags
from kvstore.settings.values import Values

STORE_CACHE_BYTES_MIN: Final = 1 << 20  # a lower number was probably meant as megabytes
STORE_OPEN_FILES_MIN: Final = 20  # RocksDB's minimum
HEARTBEATS_PER_ELECTION: Final = 5  # etcd's rule: an election timeout is at least this many heartbeats
ELECTION_TIMEOUT_MS_MAX: Final = 50_000
SLOW_REQUEST_SECONDS: Final = 0.3
SLOW_APPLY_SECONDS: Final = 0.1


@dataclass(frozen=True, slots=True)
class TracingSettings:
    address: str  # HOST:PORT of a collector that speaks OTLP over gRPC
    service: str
    instance: str
    samples_per_million: int  # applies to requests without a sampling decision from the caller


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerConfig:
    """The validated settings of one member, as returned by `resolve`."""

    name: str = "default"
    data_dir: Path = Path("default.kvstore")

    # --- Ports
    listen_client_urls: tuple[str, ...] = (LOCAL_CLIENT,)
    listen_peer_urls: tuple[str, ...] = (LOCAL_PEER,)
    listen_client_http_urls: tuple[str, ...] = ()  # these serve HTTP/1.1; if set, listen_client_urls serve only gRPC
    listen_metrics_urls: tuple[str, ...] = ()
    enable_grpc_gateway: bool = True  # serve the JSON API under /v3/
    enable_ui: bool = True  # serve the web UI under /ui/, which needs the JSON API
    enable_client_metrics: bool = True  # serve /metrics on the client ports
    enable_grpc_reflection: bool = False
    cors: frozenset[str] = frozenset()  # origins whose web pages may use the HTTP API; "*" allows all
    host_whitelist: frozenset[str] = frozenset()  # more names under which a browser may reach a port without TLS
    relays: int = 0  # the number of child processes that handle client sockets and TLS
    rpc: str = ""  # the gRPC implementation, such as "native" or "grpcio"; "" selects the default
    insecure: bool = False  # other machines need no TLS, certificate or login
    cluster_key: ClusterKeySettings | None = None  # if set, member/own_certificates.py fills in the next two
    client_tls: TlsFiles | None = None
    peer_tls: TlsFiles | None = None
    advertise_client_urls: tuple[str, ...] = (LOCAL_CLIENT,)
    initial_advertise_peer_urls: tuple[str, ...] = (LOCAL_PEER,)

    # --- Bootstrapping and joining
    # The name and the peer URLs of each member.
    initial_cluster: tuple[tuple[str, tuple[str, ...]], ...] = (("default", (LOCAL_PEER,)),)
    # True if the user set the initial cluster or its token. If so, they are checked against any existing data.
    initial_cluster_given: bool = False
    initial_cluster_state: str = "new"  # or "existing"
    initial_cluster_token: str = "etcd-cluster"
    force_new_cluster: bool = False
    bootstraps_without_history: bool = False  # a new cluster gets a history size of 0; only `kvstore-etcd` sets this
    join: tuple[str, ...] = ()  # peer URLs of the cluster to join; if set, initial_advertise_peer_urls may be empty
    join_token: str = field(default="", repr=False)  # from `kvctl member invite`
    zone: str = ""  # members in the same zone tend to fail together
    discovery: Discovery = field(default_factory=Discovery)
    bootstrap_expect: int = 0  # how many members bootstrap the cluster together; `join` lists their URLs

    # --- Membership changes
    strict_reconfig_check: bool = True
    max_learners: int = 1
    vote_after: float = 0.0  # seconds that this learner must stay caught up to be promoted; 0: never
    lent_vote_after: float = 10.0  # stands in for a `vote_after` of 0 if this member has lost its vote to a stop
    learner_forwards: bool = False  # while this member is a learner, it serves clients as a follower does
    demoted_forwards: bool = True  # like learner_forwards, for a learner that was once a voter
    autopilot: bool = True
    voters_max: int = 7
    hold_feature_level: bool = False
    single_clock: bool = False
    counts_sleep: bool = False  # the cluster time includes this machine's sleep; only embedded members set this
    leader_priority: int = 0
    replace_after: float = 300.0  # seconds that a voter must be unreachable before it is replaced; 0: never
    remove_after: float = 0.0  # seconds that a member must be unreachable before it is removed; 0: never

    # --- Raft
    heartbeat_interval: int = 100  # milliseconds; also the length of a Raft tick
    election_timeout: int = 1000  # milliseconds
    initial_election_tick_advance: bool = True
    pre_vote: bool = True
    snapshot_count: int = 10_000  # log entries between flushes of the state to disk
    # This field and the next limit the log that is kept for lagging members.
    snapshot_catchup_entries: int = 5000
    snapshot_catchup_bytes: int = 64 << 20
    snapshot_bytes_per_second: int = 0  # 0: no limit
    log_segment_bytes: int = 8 << 20  # the size of one file of the Raft log
    sync: str = "inline"  # where the log is synced: "inline" (on the event loop) or "thread"

    # --- Limits
    max_txn_ops: int = 128
    max_delete_keys: int = 0  # 0: no limit
    max_response_memory_bytes: int = 0  # 0: derived from the memory that the process may use
    store_cache_bytes: int = 0  # 0: derived from the quota and the memory that the process may use
    store_open_files: int = 0  # 0: derived from the limit on file descriptors
    max_request_bytes: int = REQUEST_BYTES_MAX
    max_concurrent_streams: int = 2**32 - 1  # per connection
    quota_backend_bytes: int = 0  # 0: the default of store/space/quota.py; negative: no limit

    # --- Corruption checks
    initial_corrupt_check: bool = False
    corrupt_check_time: float = 86400.0  # seconds; 0: never
    corrupt_check_time_given: bool = False
    compact_hash_check: bool = False
    compact_hash_check_time: float = 60.0  # seconds

    # --- Authentication
    auth: AuthSettings = field(default_factory=AuthSettings)

    # --- Backup and repair
    backup_dir: Path | None = None
    backup_url: str = ""
    backup_log_retention: float = 72 * 3600.0  # seconds; 0: the log is not shipped
    backup_key_file: Path | None = None
    backup_on_bootstrap: str = "refuse"  # if a new cluster finds backups: "warn", "refuse" or "restore"
    repair_from_peers: bool = False

    # --- Leases, compaction and watches
    lease_checkpoint: bool = False
    auto_compaction_mode: str = "periodic"  # or "revision"
    auto_compaction_retention: float = 0.0  # seconds (periodic) or revisions; 0: off
    auto_compaction_at_quota: bool = True
    watch_progress_notify_interval: float = parsers.PROGRESS_SECONDS

    # --- Monitoring and debugging
    measure_calls: bool = False  # --metrics=extensive
    warning_unary_request_duration: float = SLOW_REQUEST_SECONDS
    warning_apply_duration: float = SLOW_APPLY_SECONDS
    tracing: TracingSettings | None = None
    audit: AuditSettings | None = None  # None: the audit stream is off
    log_level: str = "info"
    log_format: str = "auto"  # or "json" or "console"
    admin_socket: Path | None = None
    failpoints: str = ""  # not validated here, but when the process arms the failpoints
    raft_trace: Path | None = None
    notes: tuple[str, ...] = ()  # messages about settings that have no effect, to be logged once

    @property
    def request_timeout(self) -> float:
        """The request timeout in seconds. As in etcd, it is 5 seconds for the disk plus two election timeouts."""
        return 5.0 + 2 * self.election_timeout / 1000


def resolve(
    flags: Mapping[str, str],
    environment: Mapping[str, str] | None = None,
    defaults: Mapping[str, str] | None = None,
    *,
    file_alone: bool = False,
) -> ServerConfig:
    """Resolve a member's settings from its command-line flags and the environment. Raises SettingsError.

    `defaults` override the defaults in `SETTINGS`. With `file_alone`, a --config-file replaces all other sources, as in
    etcd.
    """
    environment = os.environ if environment is None else environment
    merged = merge_sources(flags, environment, defaults or {}, file_alone=file_alone)
    config = _build(merged.values, merged.notes)
    if "initial-cluster-token" in merged.empty_keys:
        # An empty token in the file means the default token. But an old data directory may have been created with a
        # literally empty token, so skip the check that the directory matches.
        return replace(config, initial_cluster_given=False)
    return config


def _build(values: Values, notes: list[str]) -> ServerConfig:
    name = parsers.member_name(values)
    data_dir = Path(values.text("data-dir") or f"{name}.kvstore")
    check_advertised(values)
    heartbeat = values.integer("heartbeat-interval", low=1)
    election = _election_timeout(values, heartbeat)
    peers = peer_addresses(values)
    check_listeners(values)
    cluster_key = cluster_key_settings(values, has_data(data_dir))
    client_tls = None if cluster_key else TlsFlags(CLIENT, values, notes).parse(data_dir)
    peer_tls = None if cluster_key else TlsFlags(PEER, values, notes).parse(data_dir)

    return ServerConfig(
        name=name,
        data_dir=data_dir,
        # --- Ports
        listen_client_urls=listen_urls(values, "listen-client-urls"),
        listen_peer_urls=peers.listen_urls,
        listen_client_http_urls=listen_urls(values, "listen-client-http-urls"),
        listen_metrics_urls=listen_urls(values, "listen-metrics-urls"),
        enable_grpc_gateway=values.boolean("enable-grpc-gateway"),
        enable_ui=values.boolean("enable-ui"),
        enable_client_metrics=values.boolean("enable-client-metrics"),
        enable_grpc_reflection=values.boolean("enable-grpc-reflection"),
        cors=frozenset(values.listed("cors")),
        host_whitelist=frozenset(values.listed("host-whitelist")),
        relays=values.integer("relays", low=0, high=64),
        rpc=values.text("rpc"),
        insecure=values.boolean("insecure"),
        cluster_key=cluster_key,
        client_tls=client_tls,
        peer_tls=peer_tls,
        advertise_client_urls=values.urls("advertise-client-urls"),
        initial_advertise_peer_urls=peers.advertise_urls,
        # --- Bootstrapping and joining
        initial_cluster=initial_cluster(values, name, peers.advertise_urls, data_dir),
        initial_cluster_given=values.given("initial-cluster") or values.given("initial-cluster-token"),
        initial_cluster_state=values.text("initial-cluster-state"),
        initial_cluster_token=values.text("initial-cluster-token"),
        force_new_cluster=values.boolean("force-new-cluster"),
        join=peers.join_urls,
        join_token=values.text("join-token"),
        zone=values.text("zone"),
        discovery=peers.discovery,
        bootstrap_expect=bootstrap_expect(values, peers),
        # --- Membership changes
        strict_reconfig_check=values.boolean("strict-reconfig-check"),
        max_learners=values.integer("experimental-max-learners", low=1, high=100),
        vote_after=parsers.vote_after(values, joins=peers.joins),
        lent_vote_after=values.seconds("vote-after"),
        learner_forwards=parsers.learner_forwards(values, joins=peers.joins),
        demoted_forwards=values.boolean("learner-forwards"),
        autopilot=values.boolean("autopilot"),
        voters_max=values.integer("voters-max", low=1, high=100),
        hold_feature_level=values.boolean("hold-feature-level"),
        single_clock=values.boolean("single-clock"),
        leader_priority=values.integer("leader-priority", low=0, high=1000),
        replace_after=values.seconds("replace-after"),
        remove_after=values.seconds("remove-after"),
        # --- Raft
        heartbeat_interval=heartbeat,
        election_timeout=election,
        initial_election_tick_advance=values.boolean("initial-election-tick-advance"),
        pre_vote=values.boolean("pre-vote"),
        snapshot_count=values.integer("snapshot-count", low=1),
        snapshot_catchup_entries=values.integer("snapshot-catchup-entries", low=0),
        snapshot_catchup_bytes=values.integer("snapshot-catchup-bytes", low=0),
        snapshot_bytes_per_second=parsers.snapshot_rate(values),
        log_segment_bytes=values.integer("log-segment-bytes", low=4096, high=1 << 30),
        sync=values.text("sync"),
        # --- Limits
        max_txn_ops=values.integer("max-txn-ops", low=1, high=100_000),
        # The limit is enforced by counting the keys of a delete. Counting more than this would block the event loop.
        max_delete_keys=values.integer("max-delete-keys", low=0, high=100_000),
        max_response_memory_bytes=parsers.zero_or_at_least(values, "max-response-memory-bytes", LIMIT_MIN),
        store_cache_bytes=parsers.zero_or_at_least(values, "store-cache-bytes", STORE_CACHE_BYTES_MIN),
        store_open_files=parsers.zero_or_at_least(values, "store-open-files", STORE_OPEN_FILES_MIN),
        max_request_bytes=values.integer("max-request-bytes", low=1, high=REQUEST_BYTES_CEILING),
        max_concurrent_streams=values.integer("max-concurrent-streams", low=1, high=2**32 - 1),
        quota_backend_bytes=values.integer("quota-backend-bytes", low=-(2**62)),
        # --- Corruption checks
        initial_corrupt_check=values.boolean("experimental-initial-corrupt-check"),
        corrupt_check_time=values.seconds("experimental-corrupt-check-time"),
        corrupt_check_time_given=values.given("experimental-corrupt-check-time"),
        compact_hash_check=values.boolean("experimental-compact-hash-check-enabled"),
        compact_hash_check_time=parsers.hash_check_interval(values),
        # --- Authentication
        auth=parsers.auth_settings(values),
        # --- Backup and repair
        backup_dir=values.path("backup-dir"),
        backup_url=parsers.backup_url(values),
        backup_log_retention=parsers.backup_log_retention(values),
        backup_key_file=values.path("backup-key-file"),
        backup_on_bootstrap=parsers.backup_on_bootstrap(values),
        repair_from_peers=values.boolean("repair-from-peers"),
        # --- Leases, compaction and watches
        lease_checkpoint=values.boolean("experimental-enable-lease-checkpoint"),
        auto_compaction_mode=values.text("auto-compaction-mode"),
        auto_compaction_retention=parsers.compaction_retention(values),
        auto_compaction_at_quota=values.boolean("auto-compaction-at-quota"),
        watch_progress_notify_interval=parsers.watch_progress_interval(values),
        # --- Monitoring and debugging
        measure_calls=values.text("metrics") == "extensive",
        # As in etcd, 0 selects the default.
        warning_unary_request_duration=values.seconds("warning-unary-request-duration") or SLOW_REQUEST_SECONDS,
        warning_apply_duration=values.seconds("warning-apply-duration") or SLOW_APPLY_SECONDS,
        tracing=_tracing(values, name),
        audit=audit_settings(values),
        log_level=values.text("log-level"),
        log_format=values.text("log-format"),
        admin_socket=values.path("admin-socket"),
        failpoints=values.text("failpoints"),
        raft_trace=values.path("raft-trace"),
        notes=tuple(notes),
    )


def _election_timeout(values: Values, heartbeat: int) -> int:
    election = values.integer("election-timeout", low=1, high=ELECTION_TIMEOUT_MS_MAX)
    if election < HEARTBEATS_PER_ELECTION * heartbeat:
        raise values.error(
            "election-timeout", f"{election} ms must be at least 5 times --heartbeat-interval ({heartbeat} ms)"
        )
    return election


def _tracing(values: Values, name: str) -> TracingSettings | None:
    if not values.boolean("enable-distributed-tracing"):
        return None
    return TracingSettings(
        values.text("distributed-tracing-address"),
        values.text("distributed-tracing-service-name"),
        values.text("distributed-tracing-instance-id") or name,
        values.integer("distributed-tracing-sampling-rate", low=0, high=1_000_000),
    )
