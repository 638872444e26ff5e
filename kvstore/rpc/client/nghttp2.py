"""A client's end of HTTP/2: libnghttp2, through its binding ngh2. No other module imports that.

A `Connection` does no IO: bytes in, events out; calls in, bytes out. When an event is handled, its stream may already
be reset and the connection closing, so any send may come too late. That is no error: the functions here then return
False, and whoever owns the stream learns of its end by an event.
"""

from typing import Final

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

from kvstore.rpc.wire.headers import Headers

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
    "data",
    "end",
    "message",
    "open_stream",
    "reset",
]

# The stream or the connection is gone, or closing.
_GONE: Final = (StreamProtocolError, ConnectionStateError, ConnectionClosingError, ValueError)

# Larger headers end the whole connection without a word, so this is far above the limit that refuses a single call.
_HEADER_BYTES_FATAL: Final = 1024 * 1024


def client_connection(*, header_bytes_max: int, stream_window: int, connection_window: int) -> Connection:
    """A client's end. Every byte received must be given back with `acknowledge_received_data`."""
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
    """The new stream's id; 0 when this connection takes no more calls."""
    try:
        return connection.send_request(head)
    except (*_GONE, NoAvailableStreamIDError):
        return 0


def end(connection: Connection, stream_id: int) -> bool:
    """No more data; what is queued is sent before."""
    try:
        connection.end_stream(stream_id)
    except _GONE:
        return False
    return True


def acknowledge(connection: Connection, stream_id: int, size: int) -> bool:
    """Give received bytes back to the peer's windows, even if their stream is closed by now."""
    try:
        connection.acknowledge_received_data(size, stream_id)
    except _GONE:
        return False
    return True


def data(connection: Connection, stream_id: int, body: bytes) -> bool:
    try:
        connection.send_data(stream_id, body)
    except _GONE:
        return False
    return True


def message(connection: Connection, stream_id: int, body: bytes) -> bool:
    """The last data of a stream."""
    try:
        connection.send_data(stream_id, body, end_stream=True)
    except _GONE:
        return False
    return True


def reset(connection: Connection, stream_id: int, code: int) -> bool:
    """Overtakes what is queued on the stream."""
    try:
        connection.reset_stream(stream_id, code)
    except _GONE:
        return False
    return True
