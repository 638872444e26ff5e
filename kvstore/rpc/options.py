"""Limits and timeouts of servers and channels. The defaults are etcd's wherever etcd has one.

The peer transport works with any gRPC implementation, so it uses gRPC's argument names; `of_grpc` converts them.
"""

from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, Final

from kvstore.rpc.tls import ChannelTls, ServerTls

if TYPE_CHECKING:
    from kvstore.common.memory_budget import ResponseBudget

MESSAGE_BYTES_MAX: Final = 2**31 - 1  # the largest length that gRPC can encode; also etcd's send limit
REQUEST_OVERHEAD_BYTES: Final = 512 * 1024  # etcd's grpcOverheadBytes

# Map the option fields below to gRPC's argument names, and list gRPC's defaults where they differ from ours.
_GRPC_NAMES: Final = {
    "receive_bytes_max": "grpc.max_receive_message_length",
    "max_concurrent_streams": "grpc.max_concurrent_streams",
    "ping_interval_min_ms": "grpc.http2.min_ping_interval_without_data_ms",
    "keepalive_time_ms": "grpc.keepalive_time_ms",
    "keepalive_timeout_ms": "grpc.keepalive_timeout_ms",
    "keepalive_without_calls": "grpc.keepalive_permit_without_calls",
    "handshake_timeout_ms": "grpc.server_handshake_timeout_ms",
    "pending_calls_max": "grpc.server.max_pending_requests",
    "connect_timeout_ms": "grpc.min_reconnect_backoff_ms",
    "reconnect_backoff_ms_min": "grpc.initial_reconnect_backoff_ms",
    "reconnect_backoff_ms_max": "grpc.max_reconnect_backoff_ms",
}
_GRPC_RECEIVE_BYTES_MAX: Final = 4 * 1024 * 1024
_GRPC_PING_INTERVAL_MS: Final = 300_000


def _unlimited_budget() -> ResponseBudget:
    from kvstore.common.memory_budget import ResponseBudget  # imported late, because the client wheel lacks it

    return ResponseBudget.unlimited()


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    # The size limit of a request in the Raft log. The gRPC message may be REQUEST_OVERHEAD_BYTES larger.
    max_request_bytes: int = 1536 * 1024
    max_concurrent_streams: int = 2**31 - 1  # concurrent calls per connection; etcd's default is unlimited
    # A call with more metadata fails with RESOURCE_EXHAUSTED. The limit is high, because tokens can be long.
    metadata_bytes_max: int = 64 * 1024
    # Minimum allowed interval between a client's pings, as in etcd. An idle aetcd client pings every 6 s.
    ping_interval_min_ms: int = 5_000
    keepalive_time_ms: int = 2 * 3600 * 1000  # a client that has been idle this long is pinged
    keepalive_timeout_ms: int = 20_000  # a client that does not respond to that ping in this time is disconnected
    handshake_timeout_ms: int = 10_000  # maximum time from accept to the HTTP/2 preface
    pending_calls_max: int = 20_000  # maximum calls in progress per server; more fail with UNAVAILABLE
    connections_max: int = 20_000  # maximum per server; further connections are closed immediately
    reading_turn_weight: int = 128 * 1024  # about 100 small calls; see server/connection/reading.py
    addresses: int = 1  # number of listen addresses; needed because grpcio limits connections per address
    stream_window_bytes: int = 1024 * 1024  # the flow-control window of one stream
    connection_window_bytes: int = 16 * 1024 * 1024  # the flow-control window of one connection
    stream_unread_bytes_max: int = 64 * 1024 * 1024  # a call fails if its handler leaves more than this unread
    # Limits on data that a service has sent but the client has not read. A stream that exceeds its limit is reset. A
    # connection that exceeds its limit refuses new calls, and is closed at twice the limit.
    stream_queue_bytes_max: int = 256 * 1024 * 1024
    connection_queue_bytes_max: int = 512 * 1024 * 1024
    tls: ServerTls | None = None  # for https:// addresses
    relays: int = 0  # the number of processes that own the sockets and terminate TLS
    measure_calls: bool = False  # measure the duration of unary calls for /metrics
    # The memory budget for unread responses. It is unlimited on the peer port, since Raft bounds its own messages.
    responses: ResponseBudget = field(default_factory=_unlimited_budget, compare=False)
    # The memory budget for partly received requests. It is unlimited on the peer port.
    uploads: ResponseBudget = field(default_factory=_unlimited_budget, compare=False)

    @property
    def receive_bytes_max(self) -> int:
        """The maximum size of a message. Larger ones are refused with RESOURCE_EXHAUSTED before they are read."""
        return self.max_request_bytes + REQUEST_OVERHEAD_BYTES

    @classmethod
    def of_grpc(cls, arguments: list[tuple[str, Any]], tls: ServerTls | None = None) -> ServerOptions:
        """Create options from gRPC channel arguments. Unknown arguments are ignored."""
        message_bytes = dict(arguments).get(_GRPC_NAMES["receive_bytes_max"], _GRPC_RECEIVE_BYTES_MAX)
        defaults = {
            "max_request_bytes": message_bytes - REQUEST_OVERHEAD_BYTES,
            # One stream carries all Raft entries, so a smaller window would limit throughput when latency is high.
            "stream_window_bytes": cls().connection_window_bytes,
            "stream_unread_bytes_max": max(cls().stream_unread_bytes_max, 2 * message_bytes),
            "reading_turn_weight": MESSAGE_BYTES_MAX,  # Raft never waits for a turn
            "ping_interval_min_ms": _GRPC_PING_INTERVAL_MS,
        }
        return cls(**defaults | _fields(cls, arguments), tls=tls)


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelOptions:
    receive_bytes_max: int = MESSAGE_BYTES_MAX
    metadata_bytes_max: int = 64 * 1024
    keepalive_time_ms: int = 10_000  # an unreachable member is detected after this time plus the timeout
    keepalive_timeout_ms: int = 5_000
    keepalive_without_calls: bool = False  # also ping while no call is in progress
    # If nothing arrives for this long after a call has begun, the server is pinged. If the ping gets no response
    # either, but the server responds on a new connection, the new connection replaces the old one. The value 0 turns
    # this off. Only the native implementation supports it.
    probe_ms: int = 0
    # While all connections are at the server's limit of concurrent streams, more are opened, up to this number. Beyond
    # that, calls queue. Only the native implementation does this.
    connections_max: int = 1
    connect_timeout_ms: int = 1_000  # for the first attempt, including the TLS handshake
    reconnect_backoff_ms_min: int = 100
    reconnect_backoff_ms_max: int = 1_000  # a restarted member is found within a second
    stream_window_bytes: int = 1024 * 1024  # the flow-control window of one stream
    connection_window_bytes: int = 16 * 1024 * 1024  # the flow-control window of one connection
    tls: ChannelTls | None = None  # for https:// targets

    @classmethod
    def of_grpc(cls, arguments: list[tuple[str, Any]], tls: ChannelTls | None = None) -> ChannelOptions:
        """Create options from gRPC channel arguments. Unknown arguments are ignored."""
        defaults: dict[str, Any] = {"receive_bytes_max": _GRPC_RECEIVE_BYTES_MAX}
        return cls(**defaults | _fields(cls, arguments), tls=tls)


def _fields(options: type[ServerOptions | ChannelOptions], arguments: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return the option fields that the gRPC arguments set."""
    fields_by_argument = {_GRPC_NAMES[option.name]: option for option in fields(options) if option.name in _GRPC_NAMES}
    values = {}
    for name, value in arguments:
        if option := fields_by_argument.get(name):
            values[option.name] = bool(value) if option.type is bool else value
    return values


def grpc_arguments(options: ServerOptions | ChannelOptions) -> list[tuple[str, int]]:
    """Return the options that gRPC supports as gRPC channel arguments."""
    return [(name, int(getattr(options, field))) for field, name in _GRPC_NAMES.items() if hasattr(options, field)]
