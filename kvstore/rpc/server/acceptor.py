"""Admit a new connection, and detect from its first bytes whether it speaks HTTP/2 or HTTP/1.1."""

import asyncio
from typing import Final, final

from kvstore.rpc.certificate_policy import Admission
from kvstore.rpc.http2.frames import PREFACE
from kvstore.rpc.server.connection.server_state import ServerState
from kvstore.rpc.server.session import ServerSession

_NO_HTTP1: Final = b"HTTP/1.1 505 HTTP Version Not Supported\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"


@final
class Acceptor(asyncio.Protocol):
    """The first protocol of a connection. `admission` checks client certificates, and is None without TLS."""

    def __init__(self, shared: ServerState, admission: Admission | None = None) -> None:
        self._shared = shared
        self._admission = admission
        self._received = b""
        self._transport: asyncio.Transport
        self._handshake_timer: asyncio.TimerHandle | None = None
        self._address_check: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]  # uvloop's transport is not a subclass
        shared = self._shared
        admission = self._admission
        connections = len(shared.sessions) + len(shared.accepted)
        if shared.is_stopping or connections >= shared.options.connections_max:
            self._transport.abort()
            return

        shared.accepted.add(self._transport)
        if admission is not None and not admission.admits(transport):
            self._transport.abort()
            return

        self._handshake_timer = shared.loop.call_later(
            shared.options.handshake_timeout_ms / 1000, self._transport.abort
        )
        if admission is not None and admission.checks_address:
            self._transport.pause_reading()
            self._address_check = shared.loop.create_task(self._check_address(admission))

    async def _check_address(self, admission: Admission) -> None:
        """Resume reading if the certificate names the address that the client connects from, or else disconnect."""
        if await admission.admits_address(self._transport):
            self._transport.resume_reading()
        else:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._received += data
        received = self._received
        may_be_http2 = PREFACE.startswith(received[: len(PREFACE)])
        if not may_be_http2:
            self._hand_to_http1(received)
        elif len(received) >= len(PREFACE):
            self._hand_to_http2(received)

    def _hand_to_http2(self, received: bytes) -> None:
        transport = self._transport
        tls = transport.get_extra_info("ssl_object")
        if tls is not None and tls.selected_alpn_protocol() != "h2":
            transport.abort()  # over TLS, HTTP/2 must be negotiated with ALPN (RFC 9113 section 3.2)
            return

        self._clean_up()
        session = ServerSession(self._shared)
        self._shared.sessions[session] = None
        transport.set_protocol(session)
        session.connection_made(transport)
        session.data_received(received[len(PREFACE) :])

    def _hand_to_http1(self, received: bytes) -> None:
        line, newline, _ = received.partition(b"\n")
        has_request_line = bool(newline and line.strip())
        if has_request_line and b" HTTP/" not in line:
            self._transport.close()  # the request is not HTTP, so the client could not read a response
            return

        self._clean_up()
        if self._shared.http1 is not None:
            self._shared.http1.take(self._transport, received)
            return
        self._transport.write(_NO_HTTP1)
        self._transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._clean_up()

    def _clean_up(self) -> None:
        """Clean up after the connection has closed or has been passed to another protocol."""
        self._shared.accepted.discard(self._transport)
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        if self._address_check is not None:
            self._address_check.cancel()
