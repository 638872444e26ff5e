"""Limits the number of HTTP/1.1 connections, and decides which of them makes room for a new one.

Each connection within the limit holds a slot. Every second, the connections are checked for stalls. A connection is
stalled if its client does not complete a request, read a response, or acknowledge a close. As in etcd, a stall is not
an error, since the client may be piping its output to a pager such as `less`. A stalled connection is closed only when
a new connection needs its slot.

A connection that gets no slot is called an overflow connection. It serves a single GET, so that health checks and
metrics still work while watches hold all slots. Any other request on it gets a 503.
"""

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, Protocol, final

from kvstore.common.descriptors import Callers, ceiling, http1_ceiling
from kvstore.errors import Code
from kvstore.rpc.server.accepting import Refusals
from kvstore.rpc.server.connection.tcp_liveness import TcpLiveness

POLL_SECONDS: Final = 1.0
UNAVAILABLE: Final = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
TOO_MANY: Final = "kvstore: this member has too many HTTP connections"
_BUSY_BODY: Final = json.dumps({"error": TOO_MANY, "code": int(Code.UNAVAILABLE), "message": TOO_MANY, "details": []})
BUSY: Final = (
    "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nconnection: close\r\n"
    f"content-length: {len(_BUSY_BODY)}\r\n\r\n{_BUSY_BODY}"
).encode()


@dataclass(frozen=True, slots=True, kw_only=True)
class Http1Limits:
    # The number of slots. When the slots or the file descriptors for HTTP/1.1 run out, a new connection evicts a
    # stalled connection, or else becomes an overflow connection.
    connections_max: int = 20_000
    overflow_max: int = 1_000  # overflow connections beyond `connections_max`; further ones get a 503 at once
    overflow_seconds: float = 10.0  # the lifetime of an overflow connection; a health check times out after 7 s
    head_bytes_max: int = 64 * 1024  # for the request line and headers; the same limit as for gRPC's metadata
    still_seconds: float = 10.0  # a connection counts as stalled after this long without progress
    handshake_seconds: float = 10.0  # the timeout of the TLS handshake
    idle_seconds: int = 75  # keep-alive timeout between requests; longer than Prometheus's scrape interval
    websocket_bytes_max: int = 4 * 1024 * 1024  # the size limit of one WebSocket message


class ClientWait(NamedTuple):
    """What the server is waiting for a client to do. Any change between two polls is progress."""

    client_must: Literal["read", "send"]
    byte_count: int  # the bytes that it has yet to read, or that it has sent


@final
class Stall:
    """Measures how long a connection has been waiting for the client without progress."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._progress: ClientWait | None = None
        self._since = 0.0

    def poll(self, progress: ClientWait | None, now: float) -> None:
        """`progress` is the result of the connection's `waits_for`."""
        if progress != self._progress:
            self._progress = progress
            self._since = now
        self.seconds = 0.0 if progress is None else now - self._since


class Occupant(Protocol):
    """An HTTP connection or a WebSocket."""

    transport: asyncio.Transport
    stall: Stall
    liveness: TcpLiveness

    @property
    def is_serving_get(self) -> bool: ...

    def waits_for(self) -> ClientWait | None:
        """Return what the server is waiting for the client to do, or None if it is not waiting for the client."""

    def shutdown(self) -> None:
        """Close the connection when its current response is complete."""


@final
class Slots:
    """The open connections of one HTTP application."""

    def __init__(self, limits: Http1Limits, on_poll: Callable[[], None]) -> None:
        """`on_poll` is called for the first connection, and then every second while any is open."""
        self.open: set[Occupant] = set()  # including the overflow connections
        self.is_stopping = False
        self.limits = limits
        self._on_poll = on_poll
        self._loop = asyncio.get_running_loop()
        self._overflow: dict[Occupant, asyncio.TimerHandle] = {}  # each with the timer that will close it
        self._stalled: list[Occupant] = []  # as of the last poll; the longest stall is last
        self._refusals = Refusals("http/1.1")
        self._poll_timer: asyncio.TimerHandle | None = None
        self._empty = asyncio.Event()

    def admit(self, connection: Occupant, *, may_overflow: bool) -> bool:
        """Register a new connection, or refuse and close it. Return whether it is admitted."""
        transport = connection.transport
        if self.is_stopping:
            transport.write(UNAVAILABLE)
            transport.close()
            return False

        if not self._has_slot(transport):
            self._evict_stalled()
        # Check again. There may have been nothing to evict, or the new connection's file descriptor may be too high,
        # which an eviction does not change.
        if not self._has_slot(transport):
            if not may_overflow or len(self._overflow) >= self.limits.overflow_max:
                self.refuse(transport)
                transport.close()
                return False
            self._add_overflow(connection)

        self.open.add(connection)
        if self._poll_timer is None:
            self._poll()
        return True

    def release(self, connection: Occupant) -> None:
        self.open.discard(connection)
        if connection in self._overflow:
            self._overflow.pop(connection).cancel()
        if not self.open:
            self._empty.set()

    def is_overflow(self, connection: Occupant) -> bool:
        return connection in self._overflow

    def refuse(self, transport: asyncio.Transport) -> None:
        """Respond with 503, and log that. The caller closes the connection."""
        self._refusals.add(f"{self._slots_in_use} HTTP/1.1 connections are open")
        transport.write(BUSY)

    async def close_all(self, grace: float) -> None:
        """Give the connections `grace` seconds to finish their responses, and then abort them."""
        for connection in list(self.open):
            connection.shutdown()
        try:
            async with asyncio.timeout(grace):
                while self.open:
                    self._empty.clear()
                    await self._empty.wait()
        except TimeoutError:
            for connection in list(self.open):
                connection.transport.abort()

        if self._poll_timer is not None:
            self._poll_timer.cancel()

    @property
    def _slots_in_use(self) -> int:
        return len(self.open) - len(self._overflow)

    def _has_slot(self, transport: asyncio.Transport) -> bool:
        """Whether both the number of connections and this connection's file descriptor are below their limits.

        The kernel assigns the lowest free descriptor, so a high number means that the process is running out of them.
        """
        return self._slots_in_use < self.limits.connections_max and _descriptor(transport) < http1_ceiling()

    def _add_overflow(self, connection: Occupant) -> None:
        """Admit an overflow connection for a limited time.

        Overflow connections use the file descriptors between the ceiling for HTTP/1.1 and the ceiling for all clients.
        Once half of those are in use, each new overflow connection evicts an older one.
        """
        overflow_ceiling = (http1_ceiling() + ceiling(Callers.CLIENTS)) // 2
        if _descriptor(connection.transport) >= overflow_ceiling:
            self._evict_overflow()  # the last descriptors must stay free
        self._overflow[connection] = self._loop.call_later(self.limits.overflow_seconds, connection.transport.abort)

    def _evict_stalled(self) -> None:
        """Abort the connection that has been stalled for longest, if there is one."""
        while self._stalled:
            connection = self._stalled.pop()
            if connection in self.open and connection not in self._overflow:
                connection.transport.abort()
                self.open.discard(connection)
                return

    def _evict_overflow(self) -> None:
        """Abort the oldest overflow connection that is not serving a GET, such as a health check."""
        for connection in self._overflow:
            if not connection.is_serving_get and not connection.transport.is_closing():
                connection.transport.abort()
                return

    def _poll(self) -> None:
        """Find the stalled connections, and abort those whose client's machine is unreachable."""
        now = self._loop.time()
        self._on_poll()
        self._stalled = []
        for connection in list(self.open):
            progress = connection.waits_for()
            connection.stall.poll(progress, now)
            if connection.stall.seconds >= self.limits.still_seconds:
                self._stalled.append(connection)

            # Idle connections are not polled, because TCP keepalive detects their unreachable clients. This saves a
            # system call for each of possibly thousands of watches.
            is_idle = progress is None and not connection.liveness.awaits_ack
            if not is_idle and connection.liveness.poll_unreachable(connection.transport, now):
                connection.transport.abort()

        self._stalled.sort(key=lambda connection: connection.stall.seconds)
        self._poll_timer = self._loop.call_later(POLL_SECONDS, self._poll) if self.open else None


def _descriptor(transport: asyncio.Transport) -> int:
    sock = transport.get_extra_info("socket")
    if sock is not None:
        return int(sock.fileno())
    # The socket belongs to a relay, a child process that handles client sockets for the member. The relay reports its
    # own descriptor number, and has the same limit on descriptors as the member.
    return int(transport.get_extra_info("descriptor") or 0)
