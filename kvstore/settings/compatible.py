"""Settings that exist only for compatibility with etcd: aliases, and flags that kvstore does not implement.

An unsupported flag lists the values that match kvstore's behaviour (`accepts`). Any other value is rejected, so that
nobody relies on a setting that has no effect. Flags that only tune etcd's internals, or that ask for less safety, are
ignored with a note in the log.
"""

from typing import Final

from kvstore.settings.values import Setting

OTHER: Final = "For compatibility with etcd"
_INSTEAD_OF_DISCOVERY: Final = (
    "kvstore does not use a discovery service: list the members with --initial-cluster, or with --join and "
    "--bootstrap-expect, or find them in DNS with --discovery-srv"
)


def _unsupported(flag: str, kind: str, *accepts: str, instead: str = "") -> Setting:
    default = accepts[0] if accepts else ""
    return Setting(flag, kind, default, "Not supported.", OTHER, accepts=accepts or ("",), instead=instead)


def _ignored(flag: str, kind: str = "text", *accepts: str) -> Setting:
    """Define a flag that is accepted but ignored.

    `accepts` lists the values that need no note in the log. For a boolean flag, `accepts` defaults to "false".
    """
    if kind == "bool" and not accepts:
        accepts = ("false",)
    return Setting(flag, kind, "", "Accepted, but ignored.", OTHER, accepts=accepts, ignored=True)


def _alias(flag: str, kind: str, alias: str) -> Setting:
    return Setting(flag, kind, "", f"Alias of --{alias}.", OTHER, alias=alias)


COMPATIBLE: Final = [
    # These flags have gained or lost the prefix "experimental-" between etcd releases.
    _alias("max-learners", "int", "experimental-max-learners"),
    _alias("experimental-snapshot-catchup-entries", "int", "snapshot-catchup-entries"),
    _alias("experimental-snapshot-catch-up-entries", "int", "snapshot-catchup-entries"),  # its YAML spelling in etcd
    _alias("experimental-watch-progress-notify-interval", "duration", "watch-progress-notify-interval"),
    _alias("experimental-warning-apply-duration", "duration", "warning-apply-duration"),
    _alias("experimental-warning-unary-request-duration", "duration", "warning-unary-request-duration"),
    _alias("compact-hash-check-time", "duration", "experimental-compact-hash-check-time"),
    _alias("corrupt-check-time", "duration", "experimental-corrupt-check-time"),
    _alias("experimental-peer-skip-client-san-verification", "bool", "peer-skip-client-san-verification"),
    _alias("experimental-enable-distributed-tracing", "bool", "enable-distributed-tracing"),
    _alias("experimental-distributed-tracing-address", "text", "distributed-tracing-address"),
    _alias("experimental-distributed-tracing-sampling-rate", "int", "distributed-tracing-sampling-rate"),
    _alias("experimental-distributed-tracing-service-name", "text", "distributed-tracing-service-name"),
    _alias("experimental-distributed-tracing-instance-id", "text", "distributed-tracing-instance-id"),
    Setting("feature-gates", "text", "", "etcd 3.6's feature gates, such as LeaseCheckpoint=true.", OTHER),
    # etcd's HTTP gateway uses these two files to connect to its own server. kvstore's gateway needs no connection.
    _ignored("client-cert-file"),
    _ignored("client-key-file"),
    # This key may appear in the client section of etcd's YAML file, but has no meaning there.
    _ignored("skip-client-san-verification", "bool", "false", "true"),
    _unsupported("wal-dir", "text"),
    _unsupported("enable-v2v3", "text"),
    _unsupported("proxy", "text", "off", "false", "no"),  # YAML libraries rewrite off like this
    *[
        _unsupported(flag, "text", instead=_INSTEAD_OF_DISCOVERY)
        for flag in ("discovery", "discovery-proxy", "discovery-endpoints", "discovery-token")
    ],
    _ignored("experimental-enable-lease-checkpoint-persist", "bool"),  # kvstore always persists checkpoints
    _ignored("enable-v2", "bool"),  # accepted because test suites pass it to every etcd; kvstore has no v2 API
    _ignored("logger", "text", "zap"),
    _ignored("log-outputs", "text", "default", "stderr"),
    _ignored("discovery-insecure-transport", "bool", "true"),
    _ignored("socket-reuse-address", "bool", "false", "true"),  # kvstore always sets SO_REUSEADDR
    *[
        _ignored(flag, "bool")
        for flag in (  # etcd ignores them, too
            "cluster-active-size",
            "cluster-remove-delay",
            "cluster-sync-interval",
            "force",
            "max-result-buffer",
            "max-retry-attempts",
            "peer-election-timeout",
            "peer-heartbeat-interval",
            "retry-interval",
            "snapshot",
            "v",
            "vv",
        )
    ],
    *[
        _ignored(flag, "bool")
        for flag in (
            "debug",
            "discovery-insecure-skip-tls-verify",
            "enable-log-rotation",
            "enable-pprof",
            "experimental-memory-mlock",
            "experimental-stop-grpc-service-on-defrag",
            "experimental-txn-mode-write-with-shared-buffer",
            "memory-mlock",
            "socket-reuse-port",  # kvstore never shares a port: a second member on it fails to start
            "unsafe-no-fsync",  # kvstore always syncs, which is safer
        )
    ],
    *[
        _ignored(flag)
        for flag in (
            "max-snapshots",
            "max-wals",
            "backend-batch-limit",
            "backend-batch-interval",
            "backend-bbolt-freelist-type",
            "grpc-keepalive-min-time",
            "grpc-keepalive-interval",
            "grpc-keepalive-timeout",
            "discovery-fallback",
            "log-rotation-config-json",
            "log-package-levels",
            "bootstrap-defrag-threshold-megabytes",
            "compaction-batch-limit",
            "compaction-sleep-interval",
            "downgrade-check-time",
            "discovery-cacert",
            "discovery-cert",
            "discovery-dial-timeout",
            "discovery-keepalive-time",
            "discovery-keepalive-timeout",
            "discovery-key",
            "discovery-max-recv-bytes",
            "discovery-max-request-bytes",
            "discovery-password",
            "discovery-request-timeout",
            "discovery-server-name",
            "discovery-user",
            "discovery-username",
            "experimental-bootstrap-defrag-threshold-megabytes",
            "experimental-compaction-sleep-interval",
            "experimental-downgrade-check-time",
            "experimental-enable-v2v3",
            "grpc-additional-server-options",
            "proxy-dial-timeout",
            "proxy-failure-wait",
            "proxy-read-timeout",
            "proxy-refresh-interval",
            "proxy-write-timeout",
            "raft-read-timeout",
            "raft-write-timeout",
            "v2-deprecation",
            "experimental-compaction-batch-limit",
        )
    ],
]

# Maps etcd 3.6's feature gates to the equivalent flags. "" means that the gate has no effect.
GATES: Final = {
    "AllAlpha": "",
    "AllBeta": "",
    "CompactHashCheck": "experimental-compact-hash-check-enabled",
    "FastLeaseKeepAlive": "",
    "InitialCorruptCheck": "experimental-initial-corrupt-check",
    "LeaseCheckpoint": "experimental-enable-lease-checkpoint",
    "LeaseCheckpointPersist": "",
    "PriorityRequest": "",
    "SetMemberLocalAddr": "",
    "StopGRPCServiceOnDefrag": "",
    "TxnModeWriteWithSharedBuffer": "",
}

# Maps the sections of etcd's YAML file to flag prefixes. The flag name for a key is the prefix followed by the key,
# except for the keys in FILE_KEYS.
FILE_SECTIONS: Final = {
    "client-transport-security": "",
    "peer-transport-security": "peer-",
    "socket-options": "socket-",
    "discovery-config": "discovery-",
}
FILE_KEYS: Final = {
    "client-transport-security: allowed-cn": "client-cert-allowed-cn",
    "client-transport-security: allowed-hostname": "client-cert-allowed-hostname",
    "peer-transport-security: allowed-cn": "peer-cert-allowed-cn",
    "peer-transport-security: allowed-hostname": "peer-cert-allowed-hostname",
}
