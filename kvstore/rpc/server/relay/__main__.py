"""A relay: a child process of a member that owns client sockets and handles their TLS.

It exchanges notes with its member over a socket, the link. A note is (kind, connection ID, value).

The relay exits when its member closes the link or dies. It ignores SIGHUP, SIGINT and SIGTERM, because the member may
get the same signal and still have responses to send.
"""

import asyncio
import itertools
import pickle
import signal
import socket
import sys
from functools import partial
from typing import Any, Final, cast, final

from kvstore.common.event_loop import allow_open_connections, loop_factory
from kvstore.rpc.certificate_policy import Admission
from kvstore.rpc.live_tls import LiveTls
from kvstore.rpc.server.accepting import Listener
from kvstore.rpc.server.connection.tcp_liveness import POLL_SECONDS, TcpLiveness
from kvstore.rpc.server.relay import link
from kvstore.rpc.server.relay.link import DATA, Link, Note, RelayConfig
from kvstore.rpc.tls import reload_all

REPORT_BYTES: Final = link.UNWRITTEN_BYTES_MAX // 8  # written bytes are reported to the member in steps of this size


@final
class Client(asyncio.Protocol):
    """A client's connection, whose bytes are forwarded to the member and back."""

    def __init__(self, member: MemberLink, port_index: int, admission: Admission | None) -> None:
        self.transport: asyncio.Transport
        self.is_reading = True  # the member has not paused reading
        self.liveness = TcpLiveness()
        self._member = member
        self._port_index = port_index
        self._admission = admission  # checks the client's certificate; None if there is nothing to check
        self._connection_id = next(member.connection_ids)
        self._unreported_bytes = 0  # written to the client, but not yet reported to the member
        self._is_socket_full = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        extra_info = {name: transport.get_extra_info(name) for name in ("peername", "sockname", "peercert")}
        extra_info["descriptor"] = transport.get_extra_info("socket").fileno()
        tls = transport.get_extra_info("ssl_object")
        if tls is not None:
            extra_info["alpn"] = tls.selected_alpn_protocol()
        self._member.clients[self._connection_id] = self
        self._member.send(link.OPENED, self._connection_id, (self._port_index, extra_info))
        # The member checks the certificate and logs any refusal, but only the relay knows which CAs the handshake used.
        # So check it here as well.
        if self._admission is not None and not self._admission.admits(transport):
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        self._member.send(DATA, self._connection_id, data)
        if self._member.is_link_full:
            self.pause_or_resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self._member.clients.pop(self._connection_id, None)
        self._member.send(link.LOST, self._connection_id)

    def handle_control_note(self, kind: int, value: Any) -> None:
        if kind == link.READING:
            self.is_reading = value
            self.pause_or_resume_reading()
        elif kind == link.CLOSE:
            self.transport.close()
        else:  # link.ABORT
            self.transport.abort()

    def pause_or_resume_reading(self) -> None:
        """Read from the client only while the member wants its data and keeps up with the link."""
        if self.transport.is_closing():
            return
        if self.is_reading and not self._member.is_link_full:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)
            self.liveness.awaits_ack = True
            self._unreported_bytes += len(data)
            if self._unreported_bytes >= REPORT_BYTES and not self._is_socket_full:
                self._report_written()

    def pause_writing(self) -> None:
        self._is_socket_full = True

    def resume_writing(self) -> None:
        self._is_socket_full = False
        self._report_written()

    def _report_written(self) -> None:
        """Report progress to the member, which stops sending while too many bytes are unreported."""
        self._member.send(link.WRITTEN, self._connection_id, self._unreported_bytes)
        self._unreported_bytes = 0


@final
class MemberLink(Link):
    """The relay's end of the link to its member."""

    def __init__(self) -> None:
        super().__init__()
        self.connection_ids = itertools.count()
        self.clients: dict[int, Client] = {}
        self.listeners: list[Listener] = []
        self.is_link_full = False
        self.closed: asyncio.Future[None] = self.loop.create_future()

    def handle(self, notes: list[Note]) -> None:
        for kind, connection_id, value in notes:
            if kind == link.STOP_LISTENING:
                self._stop_listening()
            elif kind == link.RELOAD:
                reload_all()  # errors are ignored: the member reloads the same files and logs them
            elif client := self.clients.get(connection_id):  # it may have disconnected since the note was sent
                if kind == DATA:
                    client.write(value)
                else:
                    client.handle_control_note(kind, value)

    def pause_writing(self) -> None:
        self.is_link_full = True

    def resume_writing(self) -> None:
        self.is_link_full = False
        for client in list(self.clients.values()):
            client.pause_or_resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self._stop_listening()
        self.closed.set_result(None)

    def warn(self, event: str, **fields: object) -> None:
        """Let the member log a warning."""
        self.send(link.WARNING, link.NO_CONNECTION, {"event": event, **fields})

    def poll(self) -> None:
        """Disconnect clients whose machines are unreachable."""
        self.loop.call_later(POLL_SECONDS, self.poll)
        for client in list(self.clients.values()):
            liveness = client.liveness
            transport = client.transport
            if not liveness.awaits_ack or transport.is_closing():
                continue
            if liveness.poll_unreachable(transport, self.loop.time()):
                transport.abort()

    def _stop_listening(self) -> None:
        for listener in self.listeners:
            listener.close()


def _listen(member: MemberLink, config: RelayConfig, port_index: int, live_tls: LiveTls | None) -> Listener:
    """Accept clients on one of the sockets inherited from the member. `live_tls` is None for a plaintext port."""
    descriptor, _ = config.ports[port_index]
    admission = None if live_tls is None else live_tls.admission
    client_factory = partial(Client, member, port_index, admission)
    return Listener(
        socket.socket(fileno=descriptor),
        client_factory,
        backlog=config.backlog,
        tls=live_tls,
        handshake_seconds=config.handshake_seconds,
        warn=member.warn,
        on_tls_refusal=lambda *refusal: member.send(link.REFUSED, link.NO_CONNECTION, refusal),
    )


async def relay(config: RelayConfig) -> None:
    loop = asyncio.get_running_loop()
    _, member = await loop.create_unix_connection(MemberLink, sock=socket.socket(fileno=config.link))

    # A LiveTls holds the loaded TLS files. Ports with the same settings share one.
    live_tls_by_settings = {settings: LiveTls(settings) for _, settings in config.ports if settings is not None}
    for port_index, (_, tls_settings) in enumerate(config.ports):
        live_tls = None if tls_settings is None else live_tls_by_settings[tls_settings]
        listener = _listen(member, config, port_index, live_tls)
        member.listeners.append(listener)

    member.poll()
    reloading = [loop.create_task(live_tls.keep_fresh()) for live_tls in live_tls_by_settings.values()]
    await member.closed
    for task in reloading:
        task.cancel()


if __name__ == "__main__":
    for ignored in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(ignored, signal.SIG_IGN)
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(relay(pickle.load(sys.stdin.buffer)))
        allow_open_connections()
