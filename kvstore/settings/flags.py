"""The table of all member settings: etcd's flags, and some that only kvstore has.

The command line, its help, the environment and the YAML file are all read through `SETTINGS` (see config.py). The table
also includes the etcd flags that kvstore does not implement (see compatible.py).
"""

from dataclasses import replace
from typing import Final

from kvstore.settings.compatible import COMPATIBLE
from kvstore.settings.values import Setting

REQUEST_BYTES_MAX: Final = 1536 * 1024
LOCAL_CLIENT: Final = "http://localhost:2379"
LOCAL_PEER: Final = "http://localhost:2380"
LOCAL_SECURE_CLIENT: Final = "https://localhost:2379"
LOCAL_SECURE_PEER: Final = "https://localhost:2380"
DEFAULT_PEER_URLS: Final = ((LOCAL_PEER,), (LOCAL_SECURE_PEER,))  # advertised without and with --cluster-key

_MEMBER: Final = [
    Setting("name", "text", "default", "Name of this member, unique in the cluster."),
    Setting("data-dir", "path", "", "Directory for the Raft log and the data. Default: <name>.kvstore"),
    Setting(
        "backup-dir",
        "path",
        "",
        "Directory for the backups of `kvctl job run backup` and, without --backup-url, for the shipped log.",
    ),
    Setting(
        "backup-url",
        "text",
        "",
        "URL for the shipped log and for copies of the backups: file:///FOLDER, or s3://BUCKET/FOLDER, which requires "
        "kvstore-raft[s3].",
    ),
    Setting(
        "backup-key-file",
        "path",
        "",
        "File with the key that encrypts what is written to --backup-dir and --backup-url: 64 hexadecimal digits. "
        "Further lines hold earlier keys.",
    ),
    Setting(
        "backup-log-retention",
        "duration",
        "72h",
        "How far back the log that is shipped to --backup-url or --backup-dir can restore. 0 turns shipping off.",
    ),
    Setting(
        "backup-on-bootstrap",
        "choice:warn|refuse|restore",
        "refuse",
        "What a member does if it is about to bootstrap an empty cluster, and finds backups in --backup-url or "
        "--backup-dir: log an error and go on, exit, or restore the latest state.",
    ),
    Setting(
        "force-new-cluster",
        "bool",
        "false",
        "Remove all other members and keep the data, after a majority is lost. Give it for one start only.",
    ),
    Setting("config-file", "path", "", "YAML file with settings. Its keys are the names of these flags."),
    Setting("listen-client-urls", "urls", LOCAL_CLIENT, "URLs to listen on for client traffic."),
    Setting(
        "listen-peer-urls",
        "urls",
        LOCAL_PEER,
        "URLs to listen on for peer traffic. With --join or --discovery-srv, the default is http://0.0.0.0:2380.",
    ),
    Setting("listen-client-http-urls", "urls", "", "Serve HTTP/1.1 on these URLs instead of on the gRPC port."),
    Setting("listen-metrics-urls", "urls", "", "Additional URLs that serve /metrics and the health checks."),
    Setting("enable-grpc-gateway", "bool", "true", "Serve the API as JSON over HTTP, under /v3/."),
    Setting(
        "enable-client-metrics", "bool", "true", "Serve /metrics and /debug/vars on the client port, without a login."
    ),
    Setting("enable-ui", "bool", "true", "Serve the web UI at /ui. It requires the JSON API under /v3/."),
    Setting("enable-grpc-reflection", "bool", "false", "Let tools such as grpcurl list the services."),
    Setting(
        "rpc",
        "choice:native|grpcio",
        "",
        "The gRPC implementation. Default: native, or grpcio if native cannot be loaded.",
    ),
    Setting(
        "relays",
        "int",
        "0",
        "Number of relay processes that handle client sockets and TLS. Each needs a free core.",
    ),
    Setting("heartbeat-interval", "int", "100", "Interval between the leader's heartbeats, in milliseconds."),
    Setting(
        "election-timeout",
        "int",
        "1000",
        "Milliseconds without a heartbeat after which a member starts an election. Each member waits a random time "
        "between this and twice as long.",
    ),
    Setting(
        "initial-election-tick-advance",
        "bool",
        "true",
        "On startup, wait one heartbeat interval instead of a full election timeout before campaigning.",
    ),
    Setting("pre-vote", "bool", "true", "Use Raft's pre-vote phase to avoid disruptive elections."),
    Setting("snapshot-count", "int", "10000", "Maximum log entries between flushes of the state to disk."),
    Setting("snapshot-catchup-entries", "int", "5000", "Maximum log entries to retain for lagging members."),
    Setting("snapshot-catchup-bytes", "int", str(64 << 20), "Maximum bytes of log to retain for lagging members."),
    Setting(
        "snapshot-bytes-per-second",
        "int",
        "0",
        "Rate limit for sending or receiving a snapshot; 0 means no limit.",
    ),
    Setting(
        "log-segment-bytes",
        "int",
        str(8 << 20),
        "Size of one Raft log segment. Old entries are removed one segment at a time.",
    ),
    Setting(
        "sync",
        "choice:inline|thread",
        "inline",
        "With inline, the event loop waits up to 200 ms for the log's fsyncs while they are fast; with thread, never.",
    ),
]

_CLUSTERING: Final = [
    Setting("advertise-client-urls", "urls", LOCAL_CLIENT, "This member's client URLs, as advertised to clients."),
    Setting(
        "initial-advertise-peer-urls",
        "urls",
        LOCAL_PEER,
        "This member's peer URLs, as advertised to the other members. With --join or --discovery-srv, the member "
        "finds its own address by default.",
    ),
    Setting(
        "initial-cluster",
        "cluster",
        "",
        "All members of the new cluster: name=url,name=url. Default: this member alone.",
    ),
    Setting(
        "initial-cluster-state",
        "choice:new|existing",
        "new",
        "Whether to start a new cluster or to join an existing one.",
    ),
    Setting(
        "join",
        "text",
        "",
        "Join a running cluster through the peer addresses (HOST:PORT, comma-separated) of any of its members. A "
        "member that already has data restarts from that data. Without --bootstrap-expect, it never bootstraps a new "
        "cluster.",
    ),
    Setting(
        "join-token",
        "text",
        "",
        "A token from `kvctl member invite`. --join requires it if clients must authenticate with a password or "
        "certificate, unless this member presents a peer certificate. Other users of the machine can read flags, so "
        "prefer KVSTORE_JOIN_TOKEN.",
    ),
    Setting(
        "zone",
        "text",
        "",
        "This member's failure domain, such as a rack or data centre. The autopilot spreads voters across zones.",
    ),
    Setting(
        "bootstrap-expect",
        "int",
        "0",
        "Bootstrap a new cluster with this many members. Give each the same --join, listing the peer addresses of "
        "all of them. If they already form a cluster, the member joins it. With 0, it only joins.",
    ),
    Setting(
        "discovery-srv",
        "text",
        "",
        "Discover the members from this domain's SRV records (_etcd-server-ssl._tcp or _etcd-server._tcp), then "
        "bootstrap a cluster or join the existing one. Requires the dnspython package.",
    ),
    Setting(
        "discovery-srv-name",
        "text",
        "",
        "Suffix that selects one of several clusters in the domain: _etcd-server-NAME._tcp.",
    ),
    Setting(
        "discovery-dns",
        "text",
        "",
        "DNS server to query for SRV records, such as 127.0.0.1:8600. Default: the system's resolvers.",
    ),
    Setting(
        "initial-cluster-token",
        "text",
        "etcd-cluster",
        "A token that distinguishes this cluster from others with the same URLs.",
    ),
    Setting("strict-reconfig-check", "bool", "true", "Reject membership changes that would lose the quorum."),
    Setting(
        "experimental-max-learners",
        "int",
        "1",
        "A learner cannot be added manually if the cluster already has this many learners of any kind.",
    ),
    Setting(
        "vote-after",
        "duration",
        "10s",
        "How long this member must keep up as a learner before it is promoted to voter; 0 means never. Without "
        "--join or --discovery-srv, the member requests promotion only if this flag is set, or if it has lost its "
        "vote to a clean stop.",
    ),
    Setting(
        "learner-forwards",
        "bool",
        "true",
        "While this member is a learner, forward writes and other requests that it cannot serve to the leader. "
        "A learner that was started without --join or --discovery-srv and has never been a voter does so only if "
        "the flag is set; otherwise it rejects them, as in etcd.",
    ),
    Setting(
        "autopilot",
        "bool",
        "true",
        "While this member is the leader, promote learners that request it, replace unreachable voters, demote "
        "surplus ones and honour --leader-priority. If false, `kvctl peers` only shows what the autopilot would do.",
    ),
    Setting(
        "replace-after",
        "duration",
        "5m",
        "How long a voter must be unreachable before this member's autopilot replaces it with a standby learner; 0 "
        "means never. The replaced voter becomes a learner. A clean stop that would lose the quorum ends the wait.",
    ),
    Setting(
        "remove-after",
        "duration",
        "0",
        "How long a voter or learner must be unreachable before this member's autopilot removes it from the cluster; 0 "
        "means never. A removed member can return only as a new one, with an empty data directory.",
    ),
    Setting(
        "voters-max",
        "int",
        "7",
        "Maximum number of voters; this member's autopilot keeps additional members as standby learners. `kvctl "
        "member voters` sets the number for the whole cluster.",
    ),
    Setting(
        "leader-priority",
        "int",
        "0",
        "This member's priority as the leader, from 0 to 1000. The leader hands over to a voter with a higher "
        "priority once that voter has been healthy and caught up for 10 seconds, or longer after a recent handover.",
    ),
    Setting(
        "hold-feature-level",
        "bool",
        "false",
        "Keep an upgraded or restored cluster at its feature level, so that all members can be rolled back. While any "
        "member has this setting, `kvctl feature-level --raise` is refused. A new cluster still starts at the "
        "newest level, and a cluster below level 11 still rises to that.",
    ),
    Setting(
        "single-clock",
        "bool",
        "false",
        "All members run on this machine, so the cluster time jumps forward with its clock, as after a laptop has "
        "slept. `kvstore local` sets this. On several machines, one "
        "wrong clock would expire keys.",
    ),
]

_SECURITY: Final = [
    Setting(
        "cluster-key",
        "path",
        "",
        "File from `kvstore key create`. Turns on TLS for both ports, and authentication. By default, the member then "
        "listens on https://0.0.0.0:2379 and :2380, and serves no metrics on the client port. Without --join, it "
        "advertises its client URL's host to its peers.",
    ),
    Setting(
        "insecure",
        "bool",
        "false",
        "Allow traffic with other machines without TLS, peers without a certificate, and clients without a "
        "certificate or a login. Whoever reaches a port can then read and change everything. On by default in "
        "`kvstore-etcd`.",
    ),
    Setting(
        "moving-to-cluster-key",
        "bool",
        "false",
        "With --cluster-key, allow http:// URLs and do not require authentication, while a running cluster moves.",
    ),
    Setting("tls-san", "text", "", "With --cluster-key, more hosts that clients use for this member, comma-separated."),
    Setting("cert-file", "path", "", "Certificate of this member for https:// client URLs (PEM)."),
    Setting("key-file", "path", "", "Private key of --cert-file (PEM)."),
    Setting("client-cert-auth", "bool", "false", "Require a client certificate (mTLS)."),
    Setting(
        "trusted-ca-file",
        "path",
        "",
        "CA certificates for verifying clients (PEM). As in etcd, setting this requires client certificates.",
    ),
    Setting(
        "peer-cert-file",
        "path",
        "",
        "Certificate of this member for https:// peer URLs, also presented when it dials a peer (PEM).",
    ),
    Setting("peer-key-file", "path", "", "Private key of --peer-cert-file (PEM)."),
    Setting("peer-client-cert-auth", "bool", "false", "Require a certificate from peers (mTLS)."),
    Setting(
        "peer-trusted-ca-file",
        "path",
        "",
        "CA certificates for verifying peers (PEM). Default: the system's CAs.",
    ),
    Setting("client-crl-file", "path", "", "Revocation list (CRL) for client certificates."),
    Setting(
        "client-cert-allowed-cn",
        "text",
        "",
        "Common names that a client's certificate may have, comma-separated.",
    ),
    Setting(
        "client-cert-allowed-hostname",
        "text",
        "",
        "Host names that a client's certificate may have, comma-separated.",
    ),
    Setting("auto-tls", "bool", "false", "Generate a self-signed certificate for https:// client URLs."),
    Setting(
        "peer-client-cert-file",
        "path",
        "",
        "Certificate to present when dialing a peer, instead of --peer-cert-file (PEM).",
    ),
    Setting("peer-client-key-file", "path", "", "Private key of --peer-client-cert-file (PEM)."),
    Setting("peer-crl-file", "path", "", "Revocation list (CRL) for peer certificates."),
    Setting("peer-cert-allowed-cn", "text", "", "Common names that a peer's certificate may have, comma-separated."),
    Setting(
        "peer-cert-allowed-hostname",
        "text",
        "",
        "Host names that a peer's certificate may have, comma-separated.",
    ),
    Setting(
        "peer-skip-client-san-verification",
        "bool",
        "false",
        "Do not check that a peer's certificate names the address the peer connects from.",
    ),
    Setting(
        "peer-auto-tls",
        "bool",
        "false",
        "Generate a self-signed peer certificate, and trust any certificate that a peer presents.",
    ),
    Setting(
        "self-signed-cert-validity",
        "int",
        "1",
        "Validity in years of the certificates from --auto-tls and --peer-auto-tls.",
    ),
    Setting("tls-min-version", "text", "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3."),
    Setting("tls-max-version", "text", "", "Maximum TLS version. Default: the latest available."),
    Setting("cipher-suites", "text", "", "Allowed TLS 1.2 cipher suites, by their Go names, comma-separated."),
    Setting("cors", "text", "", "Origins whose web pages may use the HTTP API, comma-separated; * allows all."),
    Setting(
        "host-whitelist",
        "text",
        "",
        "More host names for the web UI and /metrics without TLS, comma-separated. IP addresses, names without a dot "
        "and advertised hosts always work. * accepts all, and is the default of `kvstore-etcd`.",
    ),
    Setting(
        "auth-token",
        "text",
        "simple",
        "Type of auth token: simple, or jwt,pub-key=F,priv-key=F,sign-method=M,ttl=5m.",
    ),
    Setting("auth-token-ttl", "int", "300", "Seconds after which an unused simple token expires."),
    Setting("bcrypt-cost", "int", "10", "Cost of hashing a password, 4 to 31. Each step doubles the time."),
]

_SIGN_ON: Final = [
    Setting(
        "oidc-issuer-url", "text", "", "Accept the tokens of this OpenID Connect issuer (https://). Default: none."
    ),
    Setting("oidc-audience", "text", "", "Audiences, comma-separated, of which a token must name one. Required."),
    Setting("oidc-username-claim", "text", "sub", "The claim that names the user."),
    Setting("oidc-username-prefix", "text", "oidc:", "Precedes the claim in the user's name. It cannot be empty."),
    Setting(
        "oidc-require-email-verified",
        "bool",
        "true",
        "If the claim email names the user, refuse a token that lacks email_verified.",
    ),
    Setting("oidc-clock-skew", "duration", "30s", "How long a token is accepted before and after its validity."),
    Setting("oidc-jwks-url", "text", "", "URL of the issuer's keys. Default: that of its discovery document."),
    Setting("oidc-ca-file", "path", "", "CA certificates that verify the issuer (PEM). Default: the system's."),
    Setting("oidc-discovery-token-file", "path", "", "File with a bearer token for the requests to the issuer."),
    Setting("oidc-header", "text", "", "HTTP header in which a proxy passes the token, if it is not Authorization."),
    Setting("oidc-second-issuer-url", "text", "", "Also accept the tokens of this issuer. Default: none."),
    Setting("oidc-second-audience", "text", "", "The second issuer's --oidc-audience."),
    Setting("oidc-second-username-claim", "text", "sub", "The second issuer's --oidc-username-claim."),
    Setting("oidc-second-username-prefix", "text", "oidc2:", "The second issuer's --oidc-username-prefix."),
    Setting("oidc-second-require-email-verified", "bool", "true", "The second issuer's --oidc-require-email-verified."),
    Setting("oidc-second-jwks-url", "text", "", "The second issuer's --oidc-jwks-url."),
    Setting("oidc-second-ca-file", "path", "", "The second issuer's --oidc-ca-file."),
    Setting("oidc-second-discovery-token-file", "path", "", "The second issuer's --oidc-discovery-token-file."),
]

_LIMITS: Final = [
    Setting("max-concurrent-streams", "int", str(2**32 - 1), "Maximum concurrent streams per client connection."),
    Setting("max-txn-ops", "int", "128", "Maximum number of operations in a transaction."),
    Setting(
        "max-response-memory-bytes",
        "int",
        "0",
        "Memory budget for responses that are being built or not yet read; at least 16 MiB. 0 means a quarter of the "
        "memory available to the process.",
    ),
    Setting(
        "store-cache-bytes",
        "int",
        "0",
        "Size of the store's block cache; at least 1 MiB. 0 means 1/256 of the quota, from 32 MiB up to 1 GiB or a "
        "sixteenth of the memory available to the process.",
    ),
    Setting(
        "store-open-files",
        "int",
        "0",
        "Number of files that the store keeps open; at least 20. 0 means a sixteenth of the file descriptor limit, "
        "from 512 to 8192. The store never takes so many that clients are left with less than half of the limit.",
    ),
    Setting(
        "max-delete-keys",
        "int",
        "0",
        "Reject a delete of more than this many keys, which would stall other writes. At most 100000; 0 means no "
        "limit.",
    ),
    Setting(
        "quota-backend-bytes",
        "int",
        "0",
        "Size of all keys, uncompacted revisions and tasks above which writes that need space are rejected. 0 means "
        "2 GiB; negative means no limit. A lower value deletes data only after `kvctl quota cluster --lower`.",
    ),
    Setting("max-request-bytes", "int", str(REQUEST_BYTES_MAX), "Largest request to accept, in bytes."),
    Setting(
        "experimental-enable-lease-checkpoint",
        "bool",
        "false",
        "Checkpoint the remaining TTL of long leases every five minutes, so that a new leader does not reset them to "
        "their full TTL. Otherwise a lease is checkpointed only after half its TTL without a renewal.",
    ),
    Setting(
        "auto-compaction-mode",
        "choice:periodic|revision",
        "periodic",
        "Whether --auto-compaction-retention is a time or a number of revisions.",
    ),
    Setting(
        "auto-compaction-retention",
        "text",
        "0",
        "How much to keep uncompacted: hours, a duration such as 30m, or a count in revision mode. 0 disables "
        "this, but not --auto-compaction-at-quota.",
    ),
    Setting(
        "auto-compaction-at-quota",
        "bool",
        "true",
        "When the store reaches 80 % of its quota, compact it, and if necessary delete successful tasks early "
        "and the topic keys with the oldest messages. Disarm NOSPACE when there is room again. "
        "Off by default in `kvstore-etcd`.",
    ),
    Setting(
        "watch-progress-notify-interval",
        "duration",
        "10m",
        "Interval between progress notifications to an idle watch.",
    ),
]

_CHECKS: Final = [
    Setting(
        "repair-from-peers",
        "bool",
        "false",
        "If a corruption check finds a corrupt member, repair it automatically from a healthy one. Otherwise it "
        "refuses clients until `kvctl check --repair`, or at startup it exits.",
    ),
    Setting(
        "experimental-initial-corrupt-check",
        "bool",
        "false",
        "Compare this member's data with its peers' before serving clients.",
    ),
    Setting(
        "experimental-corrupt-check-time",
        "duration",
        "24h",
        "How often the leader compares the data of all members, besides after each start; 0 means never. "
        "0 by default in `kvstore-etcd`.",
    ),
    Setting(
        "experimental-compact-hash-check-enabled",
        "bool",
        "false",
        "Let the leader compare the data of all members after each compaction.",
    ),
    Setting(
        "experimental-compact-hash-check-time",
        "duration",
        "1m",
        "How often the leader checks for a new compaction to compare.",
    ),
]

_LOGGING: Final = [
    Setting(
        "metrics",
        "choice:basic|extensive",
        "basic",
        "Level of detail in /metrics; extensive adds RPC latency histograms.",
    ),
    Setting(
        "enable-distributed-tracing",
        "bool",
        "false",
        "Send request traces to an OpenTelemetry collector. Requires kvstore-raft[tracing].",
    ),
    Setting("distributed-tracing-address", "text", "localhost:4317", "HOST:PORT of the OTLP/gRPC collector."),
    Setting(
        "distributed-tracing-sampling-rate",
        "int",
        "0",
        "Number of requests to trace per million. For callers that send a traceparent, their sampling decision "
        "applies.",
    ),
    Setting("distributed-tracing-service-name", "text", "etcd", "Name of the service in traces."),
    Setting(
        "distributed-tracing-instance-id",
        "text",
        "",
        "Name of this member in traces. Default: the value of --name.",
    ),
    Setting("log-level", "choice:debug|info|warn|error|panic|fatal", "info", "Minimum level to log."),
    Setting(
        "log-format",
        "choice:auto|json|console",
        "auto",
        "Format of the log; auto is console on a terminal and json elsewhere.",
    ),
    Setting("warning-unary-request-duration", "duration", "300ms", "Log a request that takes longer than this."),
    Setting("warning-apply-duration", "duration", "100ms", "Log if applying log entries takes longer than this."),
    Setting(
        "audit-log",
        "path",
        "",
        "File or named pipe for the audit stream, as JSON lines; - means standard output. Administrative changes are "
        "in the member's log even without it.",
    ),
    Setting(
        "audit-policy-file",
        "path",
        "",
        "YAML file with the rules that select the requests for --audit-log. Default: logins, denials and writes.",
    ),
    Setting(
        "audit-log-on-failure",
        "choice:drop|refuse",
        "drop",
        "While --audit-log cannot be written: drop events and count them, or refuse the requests that it would record.",
    ),
]

_DEBUGGING: Final = [
    Setting(
        "admin-socket",
        "path",
        "",
        "Unix socket for setting failpoints and inspecting the process. Default: none.",
    ),
    Setting(
        "failpoints",
        "text",
        "",
        "Inject failures at named points: name=action;... (see tests/README.md#failpoints).",
    ),
    Setting("raft-trace", "path", "", "Write every change of the Raft state to this file, as JSON lines."),
]

# The sections of the help text, by title.
_SECTIONS: Final = {
    "Member": _MEMBER,
    "Clustering": _CLUSTERING,
    "Security": _SECURITY,
    "Single sign-on": _SIGN_ON,
    "Limits": _LIMITS,
    "Checks": _CHECKS,
    "Logging": _LOGGING,
    "Debugging": _DEBUGGING,
}
_SERVED: Final = [replace(setting, panel=title) for title, section in _SECTIONS.items() for setting in section]
SETTINGS: Final[dict[str, Setting]] = {setting.flag: setting for setting in [*_SERVED, *COMPATIBLE]}
