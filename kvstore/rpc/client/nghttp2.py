"""The client side of HTTP/2: libnghttp2, through the binding ngh2. No other module imports ngh2.

A `Connection` does no I/O: it turns bytes into events and calls into bytes. By the time an event is handled, its stream
may be reset and the connection closing, so any send may come too late. That is not an error: the functions here return
False, and the owner of the stream is notified by an event.
"""

from typing import Any, Final

from ngh2 import (
    Configuration,
    Connection,
    ConnectionClosed,
    ConnectionClosingError,
    ConnectionStateError,
    DataReceived,
    ErrorCode,
    Event,
    GoAwayReceived,
    NeverIndexedHeader,
    NGH2Error,
    NoAvailableStreamIDError,
    PingAcknowledged,
    ResponseReceived,
    Role,
    Setting,
    SettingsReceived,
    StreamClosed,
    StreamProtocolError,
    TrailersReceived,
)

from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.rpc.wire.metadata import Headers

__all__ = [
    "Connection",
    "ConnectionClosed",
    "DataReceived",
    "ErrorCode",
    "Event",
    "GoAwayReceived",
    "ConnectionClosingError",
    "Headers",
    "NGH2Error",
    "PingAcknowledged",
    "ResponseReceived",
    "SettingsReceived",
    "StreamClosed",
    "TrailersReceived",
    "acknowledge",
    "client_connection",
    "send_data",
    "half_close",
    "send_last_data",
    "open_stream",
    "reset",
]

NO_STREAM: Final = 0  # no stream has this ID

# The errors that mean that the stream or the connection is closed or closing.
_GONE: Final = (StreamProtocolError, ConnectionStateError, ConnectionClosingError, ValueError)

# The idempotency key differs in every call, so its header is kept out of HPACK's dynamic table, where it would evict
# the headers that do repeat.
_UNIQUE_HEADER: Final = IDEMPOTENCY_KEY.encode()

# libnghttp2 silently closes the whole connection if headers exceed this size. It is therefore far above our own header
# limit, which fails only the offending call.
_HEADER_BYTES_FATAL: Final = 1024 * 1024


def client_connection(*, header_bytes_max: int, stream_window: int, connection_window: int) -> Connection:
    """Create a client connection. Every received byte must be acknowledged with `acknowledge`."""
    connection = Connection(
        Role.CLIENT,
        Configuration(
            auto_window_update=False,
            max_continuations=64,
            max_inbound_header_list_size=_HEADER_BYTES_FATAL,
            max_send_header_block_length=_HEADER_BYTES_FATAL,
        ),
    )
    connection.initiate_connection(
        {
            Setting.ENABLE_PUSH: 0,
            Setting.INITIAL_WINDOW_SIZE: stream_window,
            Setting.MAX_HEADER_LIST_SIZE: header_bytes_max,
        }
    )
    connection.set_local_window_size(connection_window)
    return connection


def open_stream(connection: Connection, head: Headers) -> int:
    """Open a stream and return its ID, or NO_STREAM if the connection accepts no more streams."""
    # The type is Any, because compiled code would otherwise turn a NeverIndexedHeader into a plain tuple.
    fields: Any = head
    last_name = fields[-1][0]
    if last_name == _UNIQUE_HEADER:  # the client sends the key as its last header
        fields = list(fields)
        fields[-1] = NeverIndexedHeader(*fields[-1])
    try:
        return connection.send_request(fields)
    except (*_GONE, NoAvailableStreamIDError):
        return NO_STREAM


def half_close(connection: Connection, stream_id: int) -> bool:
    """Half-close a stream after its queued data."""
    try:
        connection.end_stream(stream_id)
    except _GONE:
        return False
    return True


def acknowledge(connection: Connection, stream_id: int, size: int) -> bool:
    """Give flow-control credit back for received bytes, even if the stream is already closed."""
    try:
        connection.acknowledge_received_data(size, stream_id)
    except _GONE:
        return False
    return True


def send_data(connection: Connection, stream_id: int, body: bytes) -> bool:
    """Queue data on a stream, and leave the stream open."""
    try:
        connection.send_data(stream_id, body)
    except _GONE:
        return False
    return True


def send_last_data(connection: Connection, stream_id: int, body: bytes) -> bool:
    """Send the last data of a stream."""
    try:
        connection.send_data(stream_id, body, end_stream=True)
    except _GONE:
        return False
    return True


def reset(connection: Connection, stream_id: int, code: int) -> bool:
    """Reset a stream. The reset is sent ahead of any data that is queued on the stream."""
    try:
        connection.reset_stream(stream_id, code)
    except _GONE:
        return False
    return True
