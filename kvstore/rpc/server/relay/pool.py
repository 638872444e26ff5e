"""Start and supervise the relays of a server. A relay that exits loses its connections and is restarted.

A relay is a child process that owns client sockets and handles their TLS. It exchanges notes with the member over a
socket, the link. A note is (kind, connection ID, value).

A relay is replaced within a second, and its clients reconnect. The member logs a relay's refusals of connections with
`process=relay`. More than two relays help only if each saturates a core.
"""

import asyncio
import os
import pickle
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, final

import structlog

from kvstore.rpc.certificate_policy import TLS_REFUSALS
from kvstore.rpc.server.relay.link import (
    DATA,
    NO_CONNECTION,
    OPENED,
    REFUSED,
    RELOAD,
    STOP_LISTENING,
    WARNING,
    WRITTEN,
    Link,
    Note,
    RelayConfig,
)
from kvstore.rpc.server.relay.transport import RelayedTransport
from kvstore.rpc.tls import RELOADABLE, ServerTls

log = structlog.get_logger(__name__)

RESTART_SECONDS: Final = 1.0  # the minimum time between two starts of a relay
EXIT_SECONDS: Final = 2.0  # how long a relay may take to exit after its link closes, before it is killed


class Port(NamedTuple):
    listening: socket.socket
    tls: ServerTls | None
    protocol: Callable[[], asyncio.Protocol]


@final
class _Relay(Link):
    """The member's end of the link to one relay."""

    def __init__(self, ports: list[Port]) -> None:
        super().__init__()
        self.closed = asyncio.Event()
        self._ports = ports
        self._clients: dict[int, RelayedTransport] = {}

    def handle(self, notes: list[Note]) -> None:
        clients = self._clients
        for kind, connection_id, value in notes:
            try:
                if kind == DATA:
                    clients[connection_id].received(value)
                elif kind == WRITTEN:
                    clients[connection_id].written(value)
                elif kind == OPENED:
                    self._opened(connection_id, *value)
                elif kind == WARNING:
                    log.warning(**value, process="relay")
                elif kind == REFUSED:
                    TLS_REFUSALS.add(*value)
                elif connection_id in clients:  # the remaining kind is LOST
                    clients.pop(connection_id).lost()
            except Exception:  # a bug on one connection must not close the others
                log.exception("closing a connection after an internal error")
                if connection_id in clients:
                    clients[connection_id].abort()

    def _opened(self, connection_id: int, port: int, extra_info: dict[str, Any]) -> None:
        protocol = self._ports[port].protocol()
        transport = self._clients[connection_id] = RelayedTransport(self, connection_id, extra_info, protocol)
        protocol.connection_made(transport)

    def connection_lost(self, error: Exception | None) -> None:
        self.closed.set()
        while self._clients:
            _, transport = self._clients.popitem()
            transport.lost()


@final
class Relays:
    def __init__(self, count: int, ports: list[Port], backlog: int, handshake_seconds: float) -> None:
        """Start the relays. Until they are ready, the kernel queues new connections."""
        self._ports = ports
        self._backlog = backlog
        self._handshake_seconds = handshake_seconds
        self._links: set[_Relay] = set()
        self._is_stopping = False
        self._tasks = [asyncio.create_task(self._supervise()) for _ in range(count)]
        RELOADABLE.add(self)  # so that a reload of the certificates calls `load`

    def load(self) -> None:
        """Make the relays read their certificate files again."""
        for link in self._links:
            link.send(RELOAD, NO_CONNECTION)

    def stop_listening(self) -> None:
        self._is_stopping = True
        for link in self._links:
            link.send(STOP_LISTENING, NO_CONNECTION)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)

    async def _supervise(self) -> None:
        loop = asyncio.get_running_loop()
        while not self._is_stopping:
            began = loop.time()
            try:
                code = await self._run()
                log.error("a relay has exited; its clients must reconnect", exit_code=code)
            except OSError as error:
                log.error("could not start a relay; use --relays=0 to run without relays", reason=str(error))
            await asyncio.sleep(began + RESTART_SECONDS - loop.time())

    async def _run(self) -> int:
        """Run one relay until it exits, and return its exit code."""
        ours, theirs = socket.socketpair()
        with theirs:
            process = self._spawn(theirs)

        link = _Relay(self._ports)
        try:
            await link.loop.create_unix_connection(lambda: link, sock=ours)
            self._links.add(link)
            await link.closed.wait()
        finally:
            if link in self._links:
                self._links.remove(link)
                link.close()
            code = await asyncio.to_thread(_reap, process)
        return code

    def _spawn(self, link: socket.socket) -> subprocess.Popen[bytes]:
        ports = [(port.listening.fileno(), port.tls) for port in self._ports]
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "kvstore.rpc.server.relay"],
            # PYTHONPATH makes the relay import the same code as the member.
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            pass_fds=[link.fileno(), *[descriptor for descriptor, _ in ports]],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,  # the relay would only log certificate problems that the member logs too
        )
        assert process.stdin is not None
        with process.stdin:
            pickle.dump(RelayConfig(link.fileno(), ports, self._backlog, self._handshake_seconds), process.stdin)
        return process


def _reap(process: subprocess.Popen[bytes]) -> int:
    with suppress(subprocess.TimeoutExpired):
        return process.wait(EXIT_SECONDS)
    process.kill()
    return process.wait()
