"""A blocking connection, on which a thread makes unary calls without the event loop.

It is tied to one HTTP/2 session of the channel: it uses the same address, accepts only the same certificate, and is
shut down when that session stops taking calls. So name resolution, revocation and shutdown need no code here. Any
result other than a plain success raises OSError, and the caller then repeats its call on the channel.
"""

import socket
import ssl
import time
import weakref
from contextlib import suppress
from typing import Final, NamedTuple, final

from kvstore.rpc.client import nghttp2
from kvstore.rpc.client.nghttp2 import DataReceived, Headers, StreamClosed, TrailersReceived
from kvstore.rpc.client.session import ClientSession
from kvstore.rpc.client.stream import Method, cached_encode_timeout
from kvstore.rpc.options import ChannelOptions
from kvstore.rpc.wire import metadata
from kvstore.rpc.wire.framing import PREFIX_BYTES, frame, prefix_of

READ_BYTES: Final = 64 * 1024
_OK: Final = (b"grpc-status", b"0")


class _Handshake(NamedTuple):
    """The TLS handshake of the channel's session, which the direct connection must repeat."""

    context: ssl.SSLContext
    server_name: str | None
    certificate: bytes | None


@final
class DirectConnection:
    """A blocking connection. Create it on the event loop; afterwards any thread may use it, but only one at a time."""

    def __init__(self, session: ClientSession, method: Method, options: ChannelOptions) -> None:
        assert session.transport is not None
        info = session.transport.get_extra_info
        self._family = info("socket").family
        self._address = info("peername")
        self._tls: _Handshake | None = None
        ssl_object: ssl.SSLObject | None = info("ssl_object")
        if ssl_object is not None:
            certificate = ssl_object.getpeercert(binary_form=True)
            self._tls = _Handshake(ssl_object.context, ssl_object.server_hostname, certificate)

        self._method = method
        self._connection = nghttp2.client_connection(
            header_bytes_max=options.metadata_bytes_max,
            stream_window=options.stream_window_bytes,
            connection_window=options.connection_window_bytes,
        )
        self._socket: socket.socket | None = None  # the first call connects
        self._is_shut_down = False
        session.shut_down_direct_connection = self.shut_down

    def shut_down(self) -> None:
        """Shut the connection down from any thread. Its descriptor stays open, since a call may be using it."""
        self._is_shut_down = True
        if self._socket is not None:
            with suppress(OSError):
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # SSLSocket.shutdown would drop the TLS layer

    def call(self, request: bytes, extra: list[tuple[str, str]] | None, timeout: float, wait_seconds: float) -> bytes:
        """Return the response if it comes within `wait_seconds`. After any exception, the connection is unusable.

        `extra` is the call's metadata. `timeout` is only sent to the server, as the call's deadline.
        """
        deadline = time.monotonic() + wait_seconds
        sock = self._socket or self._connect(wait_seconds)
        if sock.gettimeout() != wait_seconds:
            sock.settimeout(wait_seconds)

        head: Headers = [
            *self._method.fixed_headers,
            (b"grpc-timeout", cached_encode_timeout(timeout)),
            *metadata.encode(extra),
        ]
        stream_id = nghttp2.NO_STREAM if self._is_shut_down else nghttp2.open_stream(self._connection, head)
        if stream_id == nghttp2.NO_STREAM or not nghttp2.send_last_data(self._connection, stream_id, frame(request)):
            raise ConnectionError("the connection takes no more calls")

        try:
            body = self._exchange(sock, stream_id, deadline)
        except nghttp2.NGH2Error as error:
            raise ConnectionError(str(error)) from error

        # The body must be the gRPC prefix of one uncompressed message, followed by that message.
        response = body[PREFIX_BYTES:]
        if body[:PREFIX_BYTES] != prefix_of(response) or len(response) > self._method.receive_bytes_max:
            raise ConnectionError("the response is not one plain message")
        return response

    def _exchange(self, sock: socket.socket, stream_id: int, deadline: float) -> bytes:
        """Send and receive until the stream's trailers arrive, and return the body of the response."""
        connection = self._connection
        parts = []
        while True:
            if data := connection.data_to_send():
                sock.sendall(data)
            data = sock.recv(READ_BYTES)
            if not data:
                raise ConnectionError("the server closed the connection")

            connection.receive_data(data)
            for event in connection.events():
                if isinstance(event, DataReceived):
                    parts.append(event.data)
                    nghttp2.acknowledge(connection, stream_id, len(event.data))
                elif isinstance(event, TrailersReceived) and _OK in event.headers:
                    return b"".join(parts)
                elif isinstance(event, StreamClosed) and event.stream_id == stream_id:
                    raise ConnectionError("the call failed")
            if time.monotonic() > deadline:
                raise TimeoutError

    def _connect(self, seconds: float) -> socket.socket:
        sock = self._socket = socket.socket(self._family)
        # Close the socket only when this object is garbage collected, since no thread can be using it then.
        weakref.finalize(self, sock.close)
        sock.settimeout(seconds)
        sock.connect(self._address)
        if self._family in (socket.AF_INET, socket.AF_INET6):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        if self._tls is None:
            return sock
        secure = self._socket = self._tls.context.wrap_socket(sock, server_hostname=self._tls.server_name)
        weakref.finalize(self, secure.close)
        if secure.getpeercert(binary_form=True) != self._tls.certificate:
            raise ConnectionError("the server has another certificate than the one that the channel has checked")
        return secure
