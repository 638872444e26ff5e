"""The explanations in docs/reference/etcd-compatibility.md: how kvstore differs from etcd, and why it lacks something.

Things that kvstore has are listed by their full name. Missing things are matched by pattern, and the first match wins.
"""

INTRODUCTIONS = {
    "RPCs": "The [HTTP API](http-api.md#routes) lists their paths in the JSON gateway.",
    "Settings": (
        "These are the flags and feature gates. A member refuses to start if a value is out of range, even where etcd "
        "would continue, or if a CA file, certificate authentication or automatic TLS is set without an https:// URL."
    ),
    "HTTP endpoints": "Each endpoint is probed with GET.",
    "Metrics": "Metrics have etcd's labels and buckets.",
}

DIFFERENT_RPCS = {
    "etcdserverpb.KV/RangeStream": (
        "A sort target without a sort order sorts by that target; etcd 3.7 sends keys twice in that case"
    ),
    "etcdserverpb.KV/Compact": (
        "Old revisions are removed from reads and from the quota, but `kvctl history` keeps them according to its "
        "retention policy"
    ),
    "etcdserverpb.Maintenance/Defragment": (
        "Runs online and blocks no request; old revisions stay in `kvctl history` according to its retention policy"
    ),
    "etcdserverpb.Maintenance/Downgrade": (
        "Lowers the cluster version that is reported to clients, and does not convert the data directory"
    ),
    "etcdserverpb.Maintenance/Hash": "Hashes the keys; etcd hashes its database file, so its members rarely agree",
    "etcdserverpb.Maintenance/HashKV": (
        "The hash is not comparable with etcd's, and it changes when its revision is compacted"
    ),
    "etcdserverpb.KV/Txn": (
        "A transaction without operations is linearizable; etcd answers it from the member's own state"
    ),
    "etcdserverpb.Watch/Watch": (
        "An open watch is closed when its user loses the permission to read its keys. A compacted `prev_kv` comes from "
        "the history"
    ),
    "etcdserverpb.Maintenance/Snapshot": "Marks the file as 3.6, which has the same format, so that 3.6 can restore it",
}

CHECKPOINT = "Lease checkpoints also survive a restart."
CORRUPT_CHECKS = "The default is `24h`, and only a corrupt member stops serving. `kvstore-etcd` uses etcd's default."
UNIX_PEERS = "unixs:// is not supported. A member with a unix:// URL can only be added to a cluster that has one."
OTHER_DATA = (
    "A member refuses to start if it was bootstrapped with another token or peer URL, and the listed members belong to "
    "another cluster. etcd does not."
)

DIFFERENT_SETTINGS = {
    "LeaseCheckpoint": CHECKPOINT,
    "config-file": (
        "Flags and environment variables override the file. `kvstore-etcd` uses only the file, as etcd does."
    ),
    "cors": "Off by default (etcd: `*`). Pages of other origins need to be listed to use /v3/.",
    "corrupt-check-time": CORRUPT_CHECKS,
    "experimental-corrupt-check-time": CORRUPT_CHECKS,
    "data-dir": "The default is `<name>.kvstore`. `kvstore-etcd` uses etcd's default.",
    "discovery-srv": (
        "All members agree on the discovered records before they bootstrap. If there are TLS records, only those "
        "are used."
    ),
    "experimental-enable-lease-checkpoint": CHECKPOINT,
    "force-new-cluster": (
        "Also works on a learner, takes the peer URL of the settings, and keeps entries that may have been "
        "acknowledged. A member refuses to start if the flag was left set and members have been added."
    ),
    "host-whitelist": (
        "Applies only to what a browser could send, and IP addresses, names without a dot and advertised hosts always "
        "pass. Empty by default. `kvstore-etcd` uses etcd's default."
    ),
    "initial-advertise-peer-urls": UNIX_PEERS,
    "initial-cluster": OTHER_DATA,
    "initial-cluster-token": OTHER_DATA,
    "listen-peer-urls": UNIX_PEERS,
    "log-format": "The default is `auto`. `kvstore-etcd` uses etcd's default.",
    "metrics": "`extensive` measures unary calls only.",
    "name": "A member refuses to start if its data directory has another name. etcd adopts the new name.",
    "quota-backend-bytes": (
        "Limits the data that clients can read, which a compaction reduces immediately. etcd limits its file size."
    ),
    "version": "A flag of `kvstore-etcd`.",
}

UNSERVED_SETTINGS = {
    # Settings with which a member refuses to start.
    "config": "Use --config-file. etcd ignores this flag.",
    "discovery|discovery-(endpoints|proxy|token)": "Use --initial-cluster, --join or DNS SRV records.",
    "proxy": "This is etcd's v2 proxy, so only `off` is accepted. `etcd grpc-proxy` works in front of kvstore.",
    r"test\..*": "These belong to etcd's own tests.",
    "wal-dir": "The log and the state are in one directory.",
    # Settings that are accepted and ignored.
    "(backend|.*bootstrap-defrag|.*txn-mode)-.*|.*memory-mlock|TxnMode.*": "These tune bbolt; kvstore uses RocksDB.",
    "discovery-.*": "These configure a discovery service, which kvstore does not use.",
    "proxy-.*": "These configure the v2 proxy.",
    ".*enable-v2.*|v2-deprecation": "There is no v2 API.",
    ".*log-.*|logger": "Logs go to stderr. Use the process supervisor to redirect or rotate them.",
    "grpc-keepalive-.*|.*downgrade-check-time": "kvstore always uses etcd's default.",
    "raft-.*-timeout": "A peer that does not answer pings is disconnected after 4 s.",
    ".*compaction-(batch-limit|sleep-interval)": "Compaction yields to requests automatically.",
    ".*-lease-checkpoint-persist|LeaseCheckpointPersist": "Lease checkpoints are always persistent.",
    ".*stop-grpc-service-on-defrag|StopGRPCServiceOnDefrag": "Defragmentation blocks no request.",
    "enable-pprof": "This is Go's profiler.",
    "max-snapshots": "Snapshots are sent to other members but not kept.",
    "max-wals": "The log is compacted after each flush: see --snapshot-count and --snapshot-catchup-bytes.",
    "socket-reuse-address": "Always on.",
    "socket-reuse-port": "Two members on one port must fail instead of sharing it.",
    "unsafe-no-fsync": "An acknowledged write is always on disk.",
    "client-(cert|key)-file": "etcd's gateway needs these to call its own port; kvstore's gateway calls in-process.",
    ".*skip-client-san-verification": "The client port never ties a certificate to the client's address.",
    "grpc-additional-server-options": "This is for Go programs that embed etcd.",
    "All(Alpha|Beta)": "Enable each feature gate by its name.",
    "FastLeaseKeepAlive": "The leader always confirms a lease renewal with a quorum.",
    "PriorityRequest": "All kinds of requests have the same limit.",
    "SetMemberLocalAddr": "The operating system chooses the source address of peer connections.",
    "cluster-.*|force|max-re.*|peer-(election|heartbeat)-.*|retry-interval|snapshot|vv?": "etcd ignores these too.",
}

# For each endpoint, how its response to GET differs from etcd's. An empty text means no difference.
ENDPOINTS = {
    "/health": "",
    "/health?serializable=true": "",
    "/livez": "",
    "/livez/serializable_read": "",
    "/readyz": "",
    "/readyz/data_corruption": "",
    "/readyz/linearizable_read": "",
    "/readyz/non_learner": "",
    "/readyz/serializable_read": "",
    "/metrics": "Text format only.",
    "/version": "Reports 3.7.4; clients select features by this version.",
    "/v3/kv/range": "Returns 405 because it needs POST, like etcd 3.5 (501 since 3.6).",
    "/v3beta/kv/range": "The same as /v3/.",
    "/debug/vars": "Has `kvstore` instead of Go's `memstats`.",
    "/debug/pprof/": "This is Go's profiler, which is off by default in etcd too.",
    "/members": "etcd serves this on its peer port.",
}

SERVED_RANGES = "Covers the Range requests that this member served, without those in transactions and health checks."
LIVE_SIZE = "The data that clients can read, as the quota counts it. For the files, see `kvstore_store_disk_bytes`."
WITH_HEADERS = "Counts all bytes of the connections, including headers."

DIFFERENT_METRICS = {
    "etcd_debugging_mvcc_range_total": SERVED_RANGES,
    "etcd_mvcc_range_total": SERVED_RANGES,
    "etcd_server_range_duration_seconds": SERVED_RANGES,
    "etcd_mvcc_txn_total": (
        "Counts Txn requests that went through the log. etcd counts everything that takes two or more steps."
    ),
    "etcd_mvcc_db_total_size_in_bytes": LIVE_SIZE,
    "etcd_mvcc_db_total_size_in_use_in_bytes": LIVE_SIZE,
    "etcd_debugging_mvcc_total_put_size_in_bytes": (
        "Counts the rows that puts and deletes write, which are about 80 bytes larger."
    ),
    "etcd_disk_backend_commit_duration_seconds": "Measures writing a batch to RocksDB, which needs no fsync.",
    "etcd_disk_backend_defrag_duration_seconds": "Defragmentation blocks no request.",
    "etcd_disk_backend_snapshot_duration_seconds": "Measures creating a snapshot file, without sending it.",
    "etcd_mvcc_hash_duration_seconds": "Measures hashing the keys, as the Hash RPC does.",
    "etcd_network_client_grpc_received_bytes_total": WITH_HEADERS,
    "etcd_network_client_grpc_sent_bytes_total": WITH_HEADERS,
    "etcd_network_peer_round_trip_time_seconds": "Measures the leader's heartbeats. Followers measure nothing.",
    "etcd_network_peer_sent_failures_total": (
        "Counts messages, including heartbeats, that found no connection or a full queue."
    ),
    "etcd_server_apply_duration_seconds": "Measures batches; `op` is Batch.",
    "etcd_server_client_requests_total": (
        "All calls on a connection count toward the client version that its last call reported."
    ),
    "etcd_server_feature_enabled": "Lists only the feature gates that have an effect in kvstore.",
    "etcd_server_heartbeat_send_failures_total": "Counted once for all peers.",
    "etcd_server_learner_promote_successes": (
        "Counts the successful MemberPromote calls to this member, and no automatic promotions."
    ),
    "etcd_server_proposals_pending": "Counts requests, not entries. One entry holds many requests.",
    "etcd_server_read_indexes_failed_total": "Counts reads whose wait failed. etcd counts these as slow read indexes.",
    "etcd_server_request_duration_seconds": "Requests that share a log entry are measured together.",
    "etcd_server_slow_apply_total": "Counts batches that took more than 102 ms.",
    "etcd_server_slow_read_indexes_total": (
        "Counts read rounds that took more than half a second. One round serves many reads."
    ),
    "grpc_server_msg_sent_total": "Among unary calls, counts only the successful ones, like etcd 3.5.",
    "grpc_server_handling_seconds": "Covers unary calls only. It needs --metrics=extensive, as in etcd.",
}

ABSENT_METRICS = {
    "go_.*|etcd_server_go_version": "These describe Go's runtime.",
    "etcd_debugging_disk_backend_.*|etcd_mvcc_db_open_read_transactions": "These describe bbolt; kvstore uses RocksDB.",
    "etcd_debugging_store_.*|etcd_http_.*": "There is no v2 API.",
    "etcd_grpc_proxy_.*|etcd_proxy_.*|grpc_client_.*": "These describe etcd's proxies.",
    "etcd_debugging_snap_.*|etcd_snap_.*": (
        "These describe etcd's snapshot files. kvstore's snapshots are checkpoints made of hard links."
    ),
    "etcd_debugging_mvcc_db_compaction_pause_.*": (
        "Compaction pauses within each slice to yield to the event loop, not to the disk."
    ),
    "etcd_debugging_mvcc_index_compaction_.*": "There is no in-memory index.",
    "etcd_debugging_mvcc_pending_events_total": "A watcher's backlog is counted in bytes, in order to bound it.",
    "etcd_debugging_server_watch_send_loop_.*": (
        "etcd has a send loop per stream; kvstore sends one list of events to all streams."
    ),
    "etcd_network_server_stream_failures_total": "See `grpc_server_handled_total`, by status code.",
    "process_network_.*": "These describe the whole machine, not the process.",
    "etcd_network_peer_received_failures_total": (
        "Broken streams are counted in `etcd_network_disconnected_peers_total`."
    ),
    "etcd_server_learner_promote_failures": "See `grpc_server_handled_total`, by status code.",
}
