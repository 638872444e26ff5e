"""Admit a new connection, and detect from its first bytes whether it speaks HTTP/2 or HTTP/1.1."""

import asyncio
from typing import Final, final

from kvstore.rpc.certificate_policy import Admission
from kvstore.rpc.http2.frames import PREFACE
from kvstore.rpc.server.session import ServerSession, Shared

_NO_HTTP1: Final = b"HTTP/1.1 505 HTTP Version Not Supported\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"


@final
class Acceptor(asyncio.Protocol):
    def __init__(self, shared: Shared, admission: Admission | None = None) -> None:
        self._shared = shared
        self._admission = admission
        self._received = b""
        self._transport: asyncio.Transport
        self._timer: asyncio.TimerHandle | None = None
        self._checking: asyncio.Task[None] | None = None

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

        self._timer = shared.loop.call_later(shared.options.handshake_timeout_ms / 1000, self._transport.abort)
        if admission is not None and admission.of_its_address:
            self._transport.pause_reading()
            self._checking = shared.loop.create_task(self._check_address(admission))

    async def _check_address(self, admission: Admission) -> None:
        if await admission.admits_address(self._transport):
            self._transport.resume_reading()
        else:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._received += data
        received = self._received
        if not PREFACE.startswith(received[: len(PREFACE)]):
            self._http1(received)
        elif len(received) >= len(PREFACE):
            self._http2(received)

    def _http2(self, received: bytes) -> None:
        transport = self._transport
        tls = transport.get_extra_info("ssl_object")
        if tls is not None and tls.selected_alpn_protocol() != "h2":
            transport.abort()  # over TLS, HTTP/2 must be negotiated with ALPN (RFC 9113 section 3.2)
            return

        self._leave()
        session = ServerSession(self._shared)
        self._shared.sessions[session] = None
        transport.set_protocol(session)
        session.connection_made(transport)
        session.data_received(received[len(PREFACE) :])

    def _http1(self, received: bytes) -> None:
        line, newline, _ = received.partition(b"\n")
        has_request_line = bool(newline and line.strip())
        if has_request_line and b" HTTP/" not in line:
            self._transport.close()  # the request is not HTTP, so the client could not read a response
            return

        self._leave()
        if self._shared.http1 is not None:
            self._shared.http1.take(self._transport, received)
            return
        self._transport.write(_NO_HTTP1)
        self._transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._leave()

    def _leave(self) -> None:
        """Clean up after the connection has closed or has been passed to another protocol."""
        self._shared.accepted.discard(self._transport)
        if self._timer is not None:
            self._timer.cancel()
        if self._checking is not None:
            self._checking.cancel()
