"""How what we have differs from etcd's, and why what we lack is not there: the words of docs/reference/etcd-compatibility.md.

What is there is named whole; of what is not, a pattern names many, and the first that fits says why.
"""

INTRODUCTIONS = {
    "RPCs": "Beside each its path in the JSON gateway, if it has one. Errors there have the fields of 3.5 and of 3.6.",
    "Settings": "Flags, which are variables (`ETCD_*`) and keys of the YAML file too, and feature gates. A value out "
    "of range ends the start, also where etcd goes on; so does a flag about certificates without an https:// URL.",
    "HTTP endpoints": "Asked with GET.",
    "Metrics": "With etcd's labels and buckets.",
}

HISTORY_STAYS = "`kvctl history` still knows them, up to its budget"
CHECKPOINT = "a checkpoint survives a restart too"

DIFFERENT_RPCS = {
    "etcdserverpb.KV/RangeStream": "a sort target without an order sorts by it; etcd 3.7 sends keys twice then",
    "etcdserverpb.KV/Compact": f"clients and the quota lose the old revisions; {HISTORY_STAYS}",
    "etcdserverpb.Maintenance/Defragment": f"online: nothing waits for it; {HISTORY_STAYS}",
    "etcdserverpb.Maintenance/Downgrade": "of the version that clients are told; there is one of our files so far",
    "etcdserverpb.Maintenance/Hash": "hashes the keys; etcd hashes its file, so two of its members seldom agree",
}

OF_THE_DATA = "data of another member are not started on, unless the state is `existing`; etcd overlooks it"

DIFFERENT_SETTINGS = {
    "LeaseCheckpoint": CHECKPOINT,
    "config-file": "flags and variables count before it; with `kvstore-etcd` it counts alone, as at etcd",
    "cors": "off unless it is given (etcd: `*`), and what it does not name can do nothing under /v3/",
    "data-dir": "`<name>.kvstore` by default; `kvstore-etcd` has etcd's default",
    "discovery-srv": "all members agree on what they have found before they begin; records with TLS count alone",
    "experimental-enable-lease-checkpoint": CHECKPOINT,
    "initial-advertise-peer-urls": "no unix://",
    "initial-cluster": OF_THE_DATA,
    "initial-cluster-token": OF_THE_DATA,
    "listen-peer-urls": "no unix://",
    "log-format": "`auto` by default; `kvstore-etcd` has etcd's default",
    "metrics": "`extensive` measures unary calls only",
    "name": "a member whose data have another name does not start; etcd takes the new one",
    "quota-backend-bytes": "of what clients can read, which a compaction lessens at once; etcd counts its file",
    "version": "of `kvstore-etcd`",
}

UNSERVED_SETTINGS = {
    # Refused.
    "config": "whoever gives it means --config-file; etcd ignores it",
    "discovery|discovery-(endpoints|proxy|token)": "members are named by --initial-cluster, --join or SRV records",
    "force-new-cluster": "`kvstore restore` begins a new cluster from a snapshot",
    "proxy": "etcd's own v2 proxy; `etcd grpc-proxy` works in front of us",
    r"test\..*": "of etcd's own tests",
    "wal-dir": "log and state lie in one directory",
    # Taken.
    "(backend|.*bootstrap-defrag|.*txn-mode)-.*|.*memory-mlock|TxnMode.*": "bbolt's; the store is RocksDB",
    "discovery-.*": "of another service that names members",
    "proxy-.*": "of the v2 proxy",
    ".*enable-v2.*|v2-deprecation": "there is no v2 API",
    ".*log-.*|logger": "logs go to stderr; whoever starts a member knows where to put them",
    "grpc-keepalive-.*|.*downgrade-check-time": "it is always etcd's default",
    "raft-.*-timeout": "a peer that does not answer pings is dropped after 4 s",
    ".*warning-.*": "what is slow is counted, not logged: `etcd_server_slow_apply_total` and the histograms",
    ".*compaction-(batch-limit|sleep-interval)": "a compaction gives way to requests by itself",
    ".*-lease-checkpoint-persist|LeaseCheckpointPersist": "checkpoints always survive",
    ".*stop-grpc-service-on-defrag|StopGRPCServiceOnDefrag": "nothing waits for a defragmentation",
    "enable-pprof": "Go's profiler",
    "max-snapshots": "snapshots are sent, not kept",
    "max-wals": "the log goes by bytes: --log-segment-bytes",
    "socket-reuse-address": "always on",
    "socket-reuse-port": "two members on one port must fail, not share it",
    "unsafe-no-fsync": "an acknowledged write is on the disk",
    "client-(cert|key)-file": "of etcd's gateway, a client of its own port; ours calls in the process",
    ".*skip-client-san-verification": "a client's certificate is not tied to its address",
    "grpc-additional-server-options": "for programs that have an etcd inside",
    "All(Alpha|Beta)": "each gate is opened by its name",
    "FastLeaseKeepAlive": "a leader that renews a lease asks a quorum first",
    "PriorityRequest": "all kinds of requests have the same bound",
    "SetMemberLocalAddr": "the system chooses the address that peers are dialled from",
    "cluster-.*|force|max-re.*|peer-(election|heartbeat)-.*|retry-interval|snapshot|vv?": "etcd ignores it too",
}

# What GET answers, and how it differs.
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
    "/metrics": "as text only",
    "/version": "3.6.0: clients choose features by it",
    "/v3/kv/range": "405, as at etcd 3.5 (501 since 3.6): POST is wanted",
    "/v3beta/kv/range": "as /v3/",
    "/debug/vars": "`kvstore` instead of Go's `memstats`",
    "/debug/pprof/": "Go's profiler, off by default at etcd too",
    "/members": "of etcd's port for peers",
}

OF_ANSWERS = "of the requests that this member answered; those in transactions and of health checks are not in it"
LIVE_SIZE = "what clients can read, as the quota counts it; the files are `kvstore_store_disk_bytes`"
WITH_HEADERS = "of whole connections, so headers too"

DIFFERENT_METRICS = {
    "etcd_debugging_mvcc_range_total": OF_ANSWERS,
    "etcd_mvcc_range_total": OF_ANSWERS,
    "etcd_server_range_duration_seconds": OF_ANSWERS,
    "etcd_mvcc_txn_total": "of Txn requests that went through the log; at etcd whatever takes two steps or more",
    "etcd_mvcc_db_total_size_in_bytes": LIVE_SIZE,
    "etcd_mvcc_db_total_size_in_use_in_bytes": LIVE_SIZE,
    "etcd_debugging_mvcc_total_put_size_in_bytes": "of the rows that puts and deletions wrote: about 80 bytes more",
    "etcd_disk_backend_commit_duration_seconds": "a batch of changes into RocksDB, which needs no fsync",
    "etcd_disk_backend_defrag_duration_seconds": "nothing waits for it here",
    "etcd_disk_backend_snapshot_duration_seconds": "of making a snapshot file, before it is sent",
    "etcd_mvcc_hash_duration_seconds": "of the keys, as the call",
    "etcd_network_client_grpc_received_bytes_total": WITH_HEADERS,
    "etcd_network_client_grpc_sent_bytes_total": WITH_HEADERS,
    "etcd_network_peer_round_trip_time_seconds": "a leader's heartbeat and its answer; followers measure none",
    "etcd_network_peer_sent_failures_total": "messages that found no connection or a full queue, heartbeats included",
    "etcd_server_apply_duration_seconds": "of batches, `op` is Batch",
    "etcd_server_client_requests_total": "of a connection, all calls count to the version that the last one told",
    "etcd_server_feature_enabled": "of the gates that change something here",
    "etcd_server_heartbeat_send_failures_total": "counted once for all peers",
    "etcd_server_proposals_pending": "requests, not entries: an entry holds many",
    "etcd_server_read_indexes_failed_total": "reads that waited in vain; etcd has them in the slow ones",
    "etcd_server_request_duration_seconds": "requests that went into the log together are measured together",
    "etcd_server_slow_apply_total": "batches that took more than 102 ms",
    "etcd_server_slow_read_indexes_total": "rounds that took more than half a second, each for all reads that wait",
    "grpc_server_msg_sent_total": "of unary calls the good ones, as at etcd 3.5",
    "grpc_server_handling_seconds": "of unary calls only; with --metrics=extensive, as at etcd",
}

ABSENT_METRICS = {
    "go_.*|etcd_server_go_version": "Go's runtime",
    "etcd_debugging_disk_backend_.*|etcd_mvcc_db_open_read_transactions": "bbolt's; the store is RocksDB",
    "etcd_debugging_store_.*|etcd_http_.*": "of the v2 API",
    "etcd_grpc_proxy_.*|etcd_proxy_.*|grpc_client_.*": "of etcd's proxies",
    "etcd_debugging_snap_.*|etcd_snap_.*": "of etcd's snapshot files; ours are checkpoints of hard links",
    "etcd_debugging_mvcc_db_compaction_pause_.*": "it pauses within each slice, for the loop and not for the disk",
    "etcd_debugging_mvcc_index_compaction_.*": "there is no index in memory",
    "etcd_debugging_mvcc_pending_events_total": "what waits for a watcher is counted in bytes, to bound it",
    "etcd_debugging_server_watch_send_loop_.*": "of etcd's loop for each stream; here one list of events goes to all",
    "etcd_network_server_stream_failures_total": "grpc_server_handled_total tells them by code",
    "process_network_.*": "of the whole machine, not of the process",
    "etcd_network_peer_received_failures_total": "a stream that breaks is in etcd_network_disconnected_peers_total",
    "etcd_server_learner_promote_failures": "grpc_server_handled_total tells them by code",
}
