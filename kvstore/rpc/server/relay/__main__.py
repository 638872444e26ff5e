"""The relay process. It exits when its member closes the link or dies.

It ignores SIGHUP, SIGINT and SIGTERM, because the member may get the same signal and still have responses to send.

A relay owns client sockets and handles their TLS. It exchanges notes with its member over a socket, the link. A note is
(kind, connection ID, value).
"""

import asyncio
import itertools
import pickle
import signal
import socket
import sys
from functools import partial
from typing import Final, cast, final

from kvstore.common.event_loop import loop_factory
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

    def __init__(self, member: "Member", port_index: int, admission: Admission | None) -> None:
        self.transport: asyncio.Transport
        self.is_reading = True  # the member has not paused reading
        self.liveness = TcpLiveness()
        self._member = member
        self._port_index = port_index
        self._admission = admission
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
class Member(Link):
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
            client = self.clients.get(connection_id)
            if kind == link.STOP_LISTENING:
                self._stop_listening()
            elif kind == link.RELOAD:
                reload_all()  # errors are ignored: the member reloads the same files and logs them
            elif client is None:
                continue  # the client has disconnected since the member sent the note
            elif kind == DATA:
                client.write(value)
            elif kind == link.READING:
                client.is_reading = value
                client.pause_or_resume_reading()
            elif kind == link.CLOSE:
                client.transport.close()
            else:  # link.ABORT
                client.transport.abort()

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


async def relay(config: RelayConfig) -> None:
    loop = asyncio.get_running_loop()
    _, member = await loop.create_unix_connection(Member, sock=socket.socket(fileno=config.link))
    by_settings = {tls: LiveTls(tls) for _, tls in config.ports if tls is not None}
    for port_index, (descriptor, tls) in enumerate(config.ports):
        live = None if tls is None else by_settings[tls]
        listening = socket.socket(fileno=descriptor)
        client = partial(Client, member, port_index, None if live is None else live.admission)
        member.listeners.append(
            Listener(
                listening,
                client,
                backlog=config.backlog,
                tls=live,
                handshake_seconds=config.handshake_seconds,
                warn=member.warn,
            )
        )

    member.poll()
    reloading = [loop.create_task(live.keep_fresh()) for live in by_settings.values()]
    await member.closed
    for task in reloading:
        task.cancel()


if __name__ == "__main__":
    for ignored in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(ignored, signal.SIG_IGN)
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(relay(pickle.load(sys.stdin.buffer)))
