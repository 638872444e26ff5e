"""Opens connections to one server, and explains failed attempts in gRPC's words."""

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final, final

from kvstore.rpc.address import connect, host_port, is_unix
from kvstore.rpc.client.dialer_tls import DialerTls
from kvstore.rpc.client.nghttp2 import Headers
from kvstore.rpc.client.session import ClientSession
from kvstore.rpc.options import ChannelOptions
from kvstore.rpc.tls import tls_for
from kvstore.rpc.wire.framing import ACCEPTED
from kvstore.rpc.wire.metadata import CONTENT_TYPE

USER_AGENT: Final = b"grpc-python-kvstore/1"
_ABANDONED: Final = "the connection attempt was abandoned"
_USE_TLS_HINT: Final = "; if the port serves TLS, use https:// or kvstores://"
_USE_PLAIN_HINT: Final = "; if the port serves no TLS, use http:// or kvstore://"


class Disconnected(ConnectionError):
    """The server accepted the connection, but it was closed before it could carry a call."""


@final
class Dialer:
    def __init__(
        self,
        target: str,
        options: ChannelOptions,
        make_session: Callable[[], ClientSession],
        is_in_use: Callable[[], bool],
    ) -> None:
        """`is_in_use` returns whether the channel has a connection or is connecting."""
        self._address = host_port(target)
        self._authority = "localhost" if is_unix(self._address) else self._address  # as gRPC's clients do
        self._make_session = make_session
        self._first_ip_index = 0  # which of the host's IP addresses is tried first

        self._tls: DialerTls | None = None
        tls_settings = tls_for(target, options.tls)
        if tls_settings is not None:
            self._tls = DialerTls(tls_settings, is_in_use)
            if tls_settings.server_name is not None:
                self._authority = tls_settings.server_name

    def fixed_headers(self, path: str) -> Headers:
        """Return the request headers that all calls of a method on this server share."""
        return [
            (b":method", b"POST"),
            (b":scheme", b"http" if self._tls is None else b"https"),
            (b":path", path.encode()),
            (b":authority", self._authority.encode()),
            (b"te", b"trailers"),
            (b"content-type", CONTENT_TYPE),
            (b"user-agent", USER_AGENT),
            (b"grpc-accept-encoding", ACCEPTED),
        ]

    async def dial(self, timeout: float) -> ClientSession:
        """Return a new session that has received the server's settings. A failed attempt leaves nothing open."""
        async with asyncio.timeout(timeout):
            session = await self._connect()
            if self._tls is not None:
                self._tls.admit_server(session)
            await _wait_for_settings(session)
        return session

    async def _connect(self) -> ClientSession:
        tls_options = {} if self._tls is None else self._tls.prepare_attempt(self._address)
        session: ClientSession | None = None
        on_failure = ExitStack()

        def protocol_factory() -> ClientSession:
            nonlocal session
            session = self._make_session()
            # uvloop closes the transport of a cancelled attempt without notifying the protocol.
            on_failure.callback(session.abort, _ABANDONED)
            return session

        with on_failure:
            await connect(self._address, protocol_factory, first_index=self._first_ip_index, **tls_options)
            on_failure.pop_all()
        assert session is not None
        return session

    def rotate_addresses(self) -> None:
        """Begin later attempts with the host's next IP address, since the current one may not respond."""
        self._first_ip_index += 1

    def close(self) -> None:
        if self._tls is not None:
            self._tls.close()

    def explain_failure(self, error: Exception) -> str:
        """Return gRPC's text for a failed attempt, with a hint if client and server may disagree about TLS."""
        text = f"failed to connect to all addresses; last error: UNKNOWN: {self._address}: {_describe_failure(error)}"
        if isinstance(error, Disconnected):
            return text + (_USE_TLS_HINT if self._tls is None else self._tls.explain_refusal())
        if self._tls is not None and isinstance(error, ConnectionResetError):
            return text + self._tls.explain_refusal() + _USE_PLAIN_HINT  # TLS 1.2 refuses within the handshake
        return text


async def _wait_for_settings(session: ClientSession) -> None:
    try:
        await session.ready
    except ConnectionError as error:
        session.abort(str(error))
        raise Disconnected(str(error)) from None
    except asyncio.CancelledError:
        session.abort(_ABANDONED)
        raise


def _describe_failure(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "Failed to connect to remote host: timed out"
    if isinstance(error, socket.gaierror):
        return f"DNS resolution failed: {error.strerror}"
    if isinstance(error, ssl.SSLError):
        text = f"Ssl handshake failed: {error}"
        if "WRONG_VERSION_NUMBER" in text or "RECORD_LAYER_FAILURE" in text:
            text += _USE_PLAIN_HINT
        return text
    if isinstance(error, OSError) and error.errno:
        return f"Failed to connect to remote host: {os.strerror(error.errno)} ({error.errno})"
    return f"Failed to connect to remote host: {str(error) or 'the connection was closed'}"
