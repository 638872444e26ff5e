"""Limits of both ends of a connection, each with its unit and reason. Defaults are etcd's where etcd has one.

The transport of peers works with any gRPC, so it names its limits as gRPC does; `of_grpc` takes them from there.
"""

from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, Final

from kvstore.rpc.tls import ChannelTls, ServerTls

if TYPE_CHECKING:
    from kvstore.common.memory_budget import ResponseBudget

MESSAGE_BYTES_MAX: Final = 2**31 - 1  # what a gRPC length can say; etcd's send limit
REQUEST_OVERHEAD_BYTES: Final = 512 * 1024  # etcd's grpcOverheadBytes

# gRPC's names of fields below, and the defaults of gRPC that are not ours.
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


def _unlimited_budget() -> "ResponseBudget":
    from kvstore.common.memory_budget import ResponseBudget  # not part of the client wheel

    return ResponseBudget.unlimited()


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    max_request_bytes: int = 1536 * 1024  # of one request in the log; a message may have REQUEST_OVERHEAD_BYTES more
    max_concurrent_streams: int = 2**31 - 1  # calls at once on one connection; etcd's default is "no limit"
    metadata_bytes_max: int = 64 * 1024  # a token may be long; a call with more ends as RESOURCE_EXHAUSTED
    ping_interval_min_ms: int = 5_000  # etcd's; clients such as aetcd ping every 6 s without calls
    keepalive_time_ms: int = 2 * 3600 * 1000  # a client that has been silent for so long is pinged ...
    keepalive_timeout_ms: int = 20_000  # ... and dropped if it does not answer
    handshake_timeout_ms: int = 10_000  # from accept to the HTTP/2 preface; bounds idle half-open sockets
    pending_calls_max: int = 20_000  # begun and not answered, on the whole server; more are UNAVAILABLE
    connections_max: int = 20_000  # of the whole server; more are closed at once
    stream_window_bytes: int = 1024 * 1024  # how far ahead of us a client may send on one stream ...
    connection_window_bytes: int = 16 * 1024 * 1024  # ... and on all streams of its connection
    stream_unread_bytes_max: int = 64 * 1024 * 1024  # received and not taken by a handler; more ends the call
    # Sent by a service and not read by the client: more on one stream ends it. More on all streams of a connection
    # refuses new calls, and twice as much ends the connection.
    stream_queue_bytes_max: int = 256 * 1024 * 1024
    connection_queue_bytes_max: int = 512 * 1024 * 1024
    tls: ServerTls | None = None  # for https:// addresses
    relays: int = 0  # processes that have the sockets and do TLS
    measure_calls: bool = False  # how long unary calls take, for /metrics
    # Counts what clients have not read. The peers' port has no limit, since Raft bounds its own messages.
    responses: "ResponseBudget" = field(default_factory=_unlimited_budget, compare=False)
    # Counts requests that have arrived only in part. The peers' port has no limit here either.
    uploads: "ResponseBudget" = field(default_factory=_unlimited_budget, compare=False)

    @property
    def receive_bytes_max(self) -> int:
        """Of one message. Larger ones are answered RESOURCE_EXHAUSTED before they are read."""
        return self.max_request_bytes + REQUEST_OVERHEAD_BYTES

    @classmethod
    def of_grpc(cls, arguments: list[tuple[str, Any]], tls: ServerTls | None = None) -> "ServerOptions":
        """From gRPC's own names. Those that mean nothing here are left out."""
        message = dict(arguments).get(_GRPC_NAMES["receive_bytes_max"], _GRPC_RECEIVE_BYTES_MAX)
        found = {
            "max_request_bytes": message - REQUEST_OVERHEAD_BYTES,
            "stream_unread_bytes_max": max(cls().stream_unread_bytes_max, 2 * message),
            "ping_interval_min_ms": _GRPC_PING_INTERVAL_MS,
        }
        return cls(**found | _fields(cls, arguments), tls=tls)


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelOptions:
    receive_bytes_max: int = MESSAGE_BYTES_MAX
    metadata_bytes_max: int = 64 * 1024
    keepalive_time_ms: int = 10_000  # a member that vanished without a word is noticed after this and the timeout
    keepalive_timeout_ms: int = 5_000
    keepalive_without_calls: bool = False  # ping also while no call is under way
    connect_timeout_ms: int = 1_000  # of one attempt, TLS included
    reconnect_backoff_ms_min: int = 100
    reconnect_backoff_ms_max: int = 1_000  # a restarted member is found within a second
    stream_window_bytes: int = 1024 * 1024  # how far ahead of its reader a server may send on one stream ...
    connection_window_bytes: int = 16 * 1024 * 1024  # ... and on all streams of a connection
    tls: ChannelTls | None = None  # for https:// targets

    @classmethod
    def of_grpc(cls, arguments: list[tuple[str, Any]], tls: ChannelTls | None = None) -> "ChannelOptions":
        """From gRPC's own names. Those that mean nothing here are left out."""
        found = {"receive_bytes_max": _GRPC_RECEIVE_BYTES_MAX}
        return cls(**found | _fields(cls, arguments), tls=tls)


def _fields(options: type[ServerOptions | ChannelOptions], arguments: list[tuple[str, Any]]) -> dict[str, Any]:
    """What gRPC's arguments say about fields of the options."""
    known = {_GRPC_NAMES[one.name]: one for one in fields(options) if one.name in _GRPC_NAMES}
    given = [(known[name], value) for name, value in arguments if name in known]
    return {one.name: bool(value) if one.type is bool else value for one, value in given}


def grpc_arguments(options: ServerOptions | ChannelOptions) -> list[tuple[str, int]]:
    """The options that gRPC knows, by its names."""
    return [(name, int(getattr(options, field))) for field, name in _GRPC_NAMES.items() if hasattr(options, field)]
