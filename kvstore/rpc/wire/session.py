"""The part of an asyncio HTTP/2 connection that clients and servers share: batched writes and keepalive.

    socket --data_received--> Connection --events--> subclass's handlers ---sends--> Connection
                                                                                         |
    socket <----one write---- flush  <---- once per iteration  <----- schedule_flush ----+

Sending only queues data and schedules a flush. All sessions of a server or channel share a flusher, which writes each
scheduled session once at the end of the event loop iteration, so a thousand responses can be one system call.

While the socket is not writable, data stays in the Connection, where it is counted per stream. Reading goes on
meanwhile, because window updates must still arrive.
"""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from kvstore.rpc.lazy_log import LazyLogger

log = LazyLogger(__name__)

WRITE_BUFFER_BYTES: Final = 256 * 1024  # maximum size of the transport's buffer; further data stays unframed
KEEPALIVE: Final = b"kvstore\0"  # the payload of our keepalive pings
TIMER_SLACK_SECONDS: Final = 0.002  # timers may fire this much early


class Flusher:
    """Writes the output of all sessions that have scheduled a flush, at the end of an event loop iteration."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._before_flush: list[Callable[[], None]] = []
        self._pending_sessions: list[Http2Session] = []
        self._is_scheduled = False
        self.received_bytes = 0  # the total of all sessions
        self.sent_bytes = 0

    def schedule_flush(self, session: Http2Session) -> None:
        if not session.is_flush_scheduled:
            session.is_flush_scheduled = True
            self._pending_sessions.append(session)
            if not self._is_scheduled:
                self._schedule()

    def call_before_flush(self, function: Callable[[], None]) -> None:
        """Call `function` just before this iteration's flush, so that the flush includes its output."""
        self._before_flush.append(function)
        if not self._is_scheduled:
            self._schedule()

    def _schedule(self) -> None:
        self._is_scheduled = True
        self._loop.call_soon(self.flush)

    def flush(self) -> None:
        self._is_scheduled = False
        if self._before_flush:
            functions = self._before_flush
            self._before_flush = []
            for function in functions:
                function()
        self.write()

    def write(self) -> None:
        """Write the queued data of all sessions that have called `schedule_flush`."""
        sessions = self._pending_sessions
        self._pending_sessions = []
        for session in sessions:
            if not session.is_flush_scheduled:
                continue  # the session has already been flushed since its `schedule_flush`
            try:
                session.flush()
            except Exception:  # a bug on one connection must not block the others
                log.exception("closing a connection after an internal error")
                session.abort("internal error")


class Http2Session(asyncio.Protocol):
    """One connection. The client and server subclasses implement HTTP/2 on it."""

    def __init__(self, flusher: Flusher, keepalive_seconds: float, timeout_seconds: float):
        """The peer is pinged after `keepalive_seconds` of inactivity and must respond within `timeout_seconds`."""
        self.flusher = flusher
        self.is_flush_scheduled = False
        self.is_closed = False  # nothing is sent or received any more
        self.sent_bytes = 0
        self._keepalive_seconds = keepalive_seconds
        self._timeout_seconds = timeout_seconds
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self.peer = "unknown"  # the address in gRPC's notation, such as "ipv4:127.0.0.1:5000"
        self.is_socket_full = False  # the transport's write buffer is full
        self.idle_since = 0.0  # the loop time at which data last arrived or a keepalive ping was sent
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._waits_for_pong = False

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        self.peer = _peer_of(transport.get_extra_info("peername"))
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self.idle_since = self._loop.time()
        self._keepalive_timer = self._loop.call_later(self._keepalive_seconds, self._on_keepalive_timer)
        self.schedule_flush()

    def data_received(self, data: bytes) -> None:
        self.idle_since = self._loop.time()
        self.flusher.received_bytes += len(data)
        self.receive(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._mark_closed(str(error) if error else "connection closed by the peer")

    def pause_writing(self) -> None:
        self.is_socket_full = True

    def resume_writing(self) -> None:
        self.is_socket_full = False
        self.schedule_flush()

    # For subclasses

    def schedule_flush(self) -> None:
        if not self.is_flush_scheduled:
            self.flusher.schedule_flush(self)

    def flush(self) -> None:
        """Write as much as flow control and the socket allow."""
        self.is_flush_scheduled = False
        if not self.is_closed and self._transport is not None:
            self.send_all()

    def write(self, data: bytes) -> bool:
        """Write `data` and return whether the socket accepts more."""
        transport = self._transport
        # When a write fails, uvloop closes the transport at once and calls connection_lost later.
        if transport is None or transport.is_closing():
            return False
        transport.write(data)
        self.sent_bytes += len(data)
        self.flusher.sent_bytes += len(data)
        return not self.is_socket_full

    def receive(self, data: bytes) -> None:
        raise NotImplementedError

    def send_all(self) -> None:
        raise NotImplementedError

    def ping(self, opaque: bytes) -> None:
        raise NotImplementedError

    def is_in_use(self) -> bool:
        """Return whether the connection needs keepalive pings."""
        return True

    def lost(self, reason: str) -> None:
        """Called once, when the connection is closed."""
        raise NotImplementedError

    def close(self, reason: str) -> None:
        """Close the socket after it has written its buffer."""
        if self._transport is not None:
            self._transport.close()
        self._mark_closed(reason)

    def abort(self, reason: str) -> None:
        """Close the socket immediately."""
        if self._transport is not None:
            self._transport.abort()
        self._mark_closed(reason)

    def pong(self, opaque_data: bytes) -> None:
        if opaque_data == KEEPALIVE:
            self._waits_for_pong = False

    @property
    def transport(self) -> asyncio.Transport | None:
        return self._transport

    # Internals

    def _mark_closed(self, reason: str) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()
        self.lost(reason)

    def _on_keepalive_timer(self) -> None:
        """Ping an idle peer, or close the connection if a ping timed out. Otherwise only restart the timer."""
        idle_seconds = self._loop.time() - self.idle_since
        if self._waits_for_pong and idle_seconds >= self._timeout_seconds - TIMER_SLACK_SECONDS:
            self.abort("keepalive ping failed to receive an answer in time")
            return

        if idle_seconds < self._keepalive_seconds - TIMER_SLACK_SECONDS:
            self._waits_for_pong = False
            delay = self._keepalive_seconds - idle_seconds
        elif not self.is_in_use():
            self._waits_for_pong = False
            delay = self._keepalive_seconds
        else:
            self._waits_for_pong = True
            delay = self._timeout_seconds
            self.ping(KEEPALIVE)
            self.idle_since = self._loop.time()  # the timeout counts from the ping
            self.schedule_flush()
        self._keepalive_timer = self._loop.call_later(delay, self._on_keepalive_timer)


def _peer_of(name: object) -> str:
    if not isinstance(name, tuple):
        return "unknown" if name is None else "unix:"
    host = name[0]
    port = name[1]
    # gRPC percent-encodes the brackets around an IPv6 address.
    return f"ipv6:%5B{host}%5D:{port}" if ":" in host else f"ipv4:{host}:{port}"
