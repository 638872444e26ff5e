"""Maintain one connection to one server: connect on demand and reconnect with backoff, as gRPC channels do.

    IDLE ----call----> CONNECTING --settings have come--> READY --lost, GOAWAY, drained--> IDLE
                           |                                ^
                        failure                             | success
                           v                                |
                   TRANSIENT_FAILURE  -- attempts go on, with back-off

Calls wait for the first attempt. In TRANSIENT_FAILURE they fail immediately with the error of the last attempt, unless
they were made with `wait_for_ready`. A draining connection stays open until its last call finishes.

The state describes only the main connection. Three tasks open connections, each for its own reason:

    _connect_main      There is no main connection. Only a failure of this task fails calls and causes a backoff.
    _replace_main      The main connection does not respond. It is replaced only if a new one does, so a server that is
                       merely busy loses no calls.
    _connect_extra     All connections have reached the server's limit of streams, so calls overflow to a further one.
"""

import asyncio
import os
import random
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, cast, final

from kvstore.errors import Code
from kvstore.rpc.address import connect, host_of, host_port, is_unix
from kvstore.rpc.client.direct import DirectConnection
from kvstore.rpc.client.nghttp2 import Headers
from kvstore.rpc.client.session import ClientSession
from kvstore.rpc.client.stream import Method, Stream
from kvstore.rpc.options import ChannelOptions
from kvstore.rpc.tls import RELOAD_SECONDS, ChannelTls, LiveTls, tls_for
from kvstore.rpc.wire.deadlines import Deadlines
from kvstore.rpc.wire.framing import ACCEPTED
from kvstore.rpc.wire.metadata import CONTENT_TYPE, size_of
from kvstore.rpc.wire.session import Flusher

if TYPE_CHECKING:
    import grpc

BACKOFF_FACTOR: Final = 1.6  # gRPC's connection back-off
BACKOFF_JITTER: Final = 0.2
# The connect timeout doubles after each failed attempt, up to this factor, so that a slow link or a busy host can still
# connect. A larger factor would delay the recovery from a partition, because within one attempt TCP repeats its SYN
# less and less often.
TIMEOUT_FACTOR_MAX: Final = 4
# How long to wait for the server's TLS close_notify when closing. A short wait is enough: our GOAWAY has already been
# sent, and gRPC servers never send close_notify.
TLS_END_SECONDS: Final = 1.0
# How long an unresponsive connection may still respond after its replacement is ready. A server that was only paused
# responds on both connections at about the same time, and the old connection is then kept.
GRACE_SECONDS: Final = 0.1
EXTRA_RETRY_SECONDS: Final = 1.0  # the pause after an extra connection has failed
_FAILURES_MAX: Final = 100  # the count stops here, so that the exponential backoff cannot overflow
USER_AGENT: Final = b"grpc-python-kvstore/1"
_USE_TLS_HINT: Final = "; if the port serves TLS, use https:// or kvstores://"
_USE_PLAIN_HINT: Final = "; if the port serves no TLS, use http:// or kvstore://"


class State(Enum):
    """A copy of `grpc.ChannelConnectivity`, so that connecting does not import grpc."""

    IDLE = auto()
    CONNECTING = auto()
    READY = auto()
    TRANSIENT_FAILURE = auto()
    SHUTDOWN = auto()

    @cached_property
    def as_grpc(self) -> "grpc.ChannelConnectivity":
        import grpc

        return grpc.ChannelConnectivity[self.name]


@final
class Connector:
    def __init__(self, target: str, options: ChannelOptions) -> None:
        self.state = State.IDLE
        self._options = options
        self._loop = asyncio.get_running_loop()
        self._flusher = Flusher(self._loop)
        self._deadlines = Deadlines(self._loop)
        self._keepalive_seconds = options.keepalive_time_ms / 1000
        self._waiting_calls: dict[Stream, None] = {}  # calls without a connection, in the order of their arrival
        self._address = host_port(target)
        self._authority = "localhost" if is_unix(self._address) else self._address  # as gRPC's clients do
        self._tls = tls_for(target, options.tls)
        self._live_tls: LiveTls | None = None  # loaded at the first connection attempt
        self._reload_timer: asyncio.TimerHandle | None = None
        self._session: ClientSession | None = None  # the main connection
        self._sessions: set[ClientSession] = set()  # all sessions, including extra and draining ones
        self._watchers: list[asyncio.Future[None]] = []  # futures that wait for a change of state

        self._connect_task: asyncio.Task[None] | None = None  # runs `_connect_main`
        self._replace_task: asyncio.Task[None] | None = None  # runs `_replace_main`
        self._extra_task: asyncio.Task[None] | None = None  # runs `_connect_extra`
        self._no_extra_before = 0.0  # the loop time before which no extra connection is attempted

        self._retry_timer: asyncio.TimerHandle | None = None  # starts the next attempt after the backoff
        self._failures = 0  # consecutive failed attempts
        self._failure_reason = ""  # why the last attempt failed
        self._skipped_addresses = 0  # how many of the host's addresses to try last, since they may not respond

    # For calls

    def method(
        self, path: str, serialize: Callable[[Any], bytes] | None, deserialize: Callable[[bytes], Any] | None
    ) -> Method:
        head = self._request_head(path)
        return Method(
            path=path,
            fixed_headers=head,
            fixed_header_bytes=size_of(head),
            serialize=serialize,
            deserialize=deserialize,
            receive_bytes_max=self._options.receive_bytes_max,
            loop=self._loop,
            deadlines=self._deadlines,
            start_call=self._start_call,
            waiting=self._waiting_calls,
        )

    def _request_head(self, path: str) -> Headers:
        tls = self._tls
        authority = self._authority
        if tls is not None and tls.server_name is not None:
            authority = tls.server_name
        return [
            (b":method", b"POST"),
            (b":scheme", b"http" if tls is None else b"https"),
            (b":path", path.encode()),
            (b":authority", authority.encode()),
            (b"te", b"trailers"),
            (b"content-type", CONTENT_TYPE),
            (b"user-agent", USER_AGENT),
            (b"grpc-accept-encoding", ACCEPTED),
        ]

    def _start_call(self, stream: Stream) -> None:
        """Start a call on a connection. Without one, queue the call and connect, or fail it if it may not wait."""
        session = self._session
        if session is not None:
            if len(session.streams) >= session.streams_max and self._try_overflow(stream):
                return
            if session.open(stream):
                return
            session.drain()  # the session is closing, or has run out of stream IDs

        if self.state is State.TRANSIENT_FAILURE and stream.fails_fast:
            stream.end(Code.UNAVAILABLE, self._failure_reason)
            return
        if self.state is State.SHUTDOWN:
            stream.end(Code.CANCELLED, "Channel closed!")
            return
        stream.has_waited = True
        self._waiting_calls[stream] = None
        self.connect()

    def _try_overflow(self, stream: Stream) -> bool:
        """Start the call on an extra connection, or let it wait for one. Return False if neither is possible."""
        for session in self._sessions:
            has_room = not session.is_draining and len(session.streams) < session.streams_max
            if has_room and session.open(stream):
                return True

        may_add_connection = (
            len(self._sessions) < self._options.connections_max and self._loop.time() >= self._no_extra_before
        )
        if not may_add_connection or self.state is State.SHUTDOWN:
            return False
        stream.has_waited = True
        self._waiting_calls[stream] = None
        if self._extra_task is None:
            self._extra_task = self._loop.create_task(self._connect_extra())
        return True

    async def _connect_extra(self) -> None:
        """Open an extra connection for the calls that have overflowed."""
        session: ClientSession | None = None
        try:
            with suppress(OSError, ValueError):
                async with asyncio.timeout(TIMEOUT_FACTOR_MAX * self._options.connect_timeout_ms / 1000):
                    session = await self._open_session()
                    await session.ready
                if not session.is_draining:
                    self._sessions.add(session)
        finally:
            self._extra_task = None
            if session is not None and session not in self._sessions:
                session.abort("the connection is not needed")

        if session not in self._sessions:
            self._no_extra_before = self._loop.time() + EXTRA_RETRY_SECONDS
        self._start_waiting_calls()

    def _unfinished_streams(self) -> list[Stream]:
        streams = list(self._waiting_calls)
        for session in self._sessions:
            streams.extend(session.streams.values())
        return streams

    # For the channel

    def connect(self) -> None:
        """Start connecting, unless a connection or an attempt already exists."""
        if self.state is State.IDLE:
            self._set_state(State.CONNECTING)
            self._start_attempt()

    def open_direct(self, path: str) -> DirectConnection | None:
        session = self._session
        if session is None or session.transport is None or session.transport.is_closing():
            return None
        return DirectConnection(session, self.method(path, serialize=None, deserialize=None), self._options)

    async def changed(self) -> None:
        """Wait for the next change of state."""
        watcher = self._loop.create_future()
        self._watchers.append(watcher)
        await watcher

    async def close(self, grace: float | None) -> None:
        self._set_state(State.SHUTDOWN)
        if grace:
            with suppress(TimeoutError):
                async with asyncio.timeout(grace):
                    for stream in self._unfinished_streams():
                        while stream.code is None:
                            await stream.waiter()

        for stream in self._unfinished_streams():
            stream.cancel()

        self._session = None
        for timer in (self._retry_timer, self._reload_timer):
            if timer is not None:
                timer.cancel()
        for task in (self._connect_task, self._replace_task, self._extra_task):
            if task is not None:
                task.cancel()
        for session in list(self._sessions):
            session.flush()  # sends the resets of the cancelled calls
            session.close("Channel closed!")
        self._deadlines.close()

    # Internals

    def _on_retired(self, session: ClientSession) -> None:
        """Called when a session starts draining or is closed."""
        # The server may have demanded fewer pings.
        self._keepalive_seconds = max(self._keepalive_seconds, session.next_keepalive_seconds)
        if session.is_closed:
            self._sessions.discard(session)
        if session is self._session:
            self._session = None
            self._set_state(State.IDLE)
            # Reconnect at once if calls are waiting. Do the same if the session was given up only because it had lost
            # part of its flow-control window, so that the next call need not wait.
            if self._waiting_calls or session.has_leaked_window:
                self.connect()

    def _set_state(self, state: State) -> None:
        if state is self.state or self.state is State.SHUTDOWN:
            return
        self.state = state
        watchers = self._watchers
        self._watchers = []
        for watcher in watchers:
            if not watcher.done():
                watcher.set_result(None)

    def _start_attempt(self) -> None:
        self._retry_timer = None
        self._connect_task = self._loop.create_task(self._connect_main())

    async def _connect_main(self) -> None:
        began = self._loop.time()
        session: ClientSession | None = None
        factor = min(2**self._failures, TIMEOUT_FACTOR_MAX)
        try:
            async with asyncio.timeout(factor * self._options.connect_timeout_ms / 1000):
                session = await self._open_session()
                await session.ready
        except Exception as error:  # any error must be reported to the waiting calls
            self._on_attempt_failed(began, error, session)
            return
        except asyncio.CancelledError:
            if session is not None:
                session.abort("Channel closed!")
            raise
        finally:
            self._connect_task = None
        self._make_main(session)

    def _on_unresponsive(self, old: ClientSession) -> None:
        if old is not self._session:
            old.drain()  # an extra connection is not replaced, and only stops taking calls
        elif self._replace_task is None:
            self._replace_task = self._loop.create_task(self._replace_main(old))

    async def _replace_main(self, old: ClientSession) -> None:
        """Open a second connection, and switch to it if it responds while `old` still does not."""
        new: ClientSession | None = None
        self._skipped_addresses += 1
        try:
            with suppress(OSError, ValueError):
                async with asyncio.timeout(self._options.connect_timeout_ms / 1000):
                    new = await self._open_session()
                    await new.ready
                await asyncio.sleep(GRACE_SECONDS)
                if old is self._session and old.is_unresponsive and not new.is_draining:
                    self._make_main(new)
                    old.abort("the connection does not respond, and a new one works")
        finally:
            self._replace_task = None
            if new is not None and new not in self._sessions:
                new.abort("the connection is not needed")

    async def _open_session(self) -> ClientSession:
        """Open a connection, and return its session without waiting for the server's settings."""
        live_tls = None
        tls_options: dict[str, Any] = {}
        if self._tls is not None:
            live_tls = self._load_tls(self._tls)
            tls_options = {
                "ssl": live_tls.context.current,
                "server_hostname": self._tls.server_name or host_of(self._address),
                "ssl_shutdown_timeout": TLS_END_SECONDS,
            }

        sessions: list[ClientSession] = []  # receives the session that the event loop creates

        def make_session() -> ClientSession:
            session = ClientSession(
                self._flusher, self._options, self._keepalive_seconds, self._on_retired, self._on_unresponsive
            )
            sessions.append(session)
            return session

        try:
            await connect(self._address, make_session, skipped=self._skipped_addresses, **tls_options)
        except BaseException:
            # uvloop closes the transport of a cancelled attempt without notifying the protocol.
            for session in sessions:
                session.abort("the connection attempt was abandoned")
            raise

        session = sessions[-1]
        if live_tls is not None:
            self._admit_server(session, live_tls)
        return session

    def _admit_server(self, session: ClientSession, live_tls: LiveTls) -> None:
        """Check the result of the TLS handshake, and watch the server's certificate. Raises ConnectionError."""
        assert session.transport is not None
        ssl_object = cast(ssl.SSLObject, session.transport.get_extra_info("ssl_object"))
        if ssl_object.selected_alpn_protocol() != "h2":
            session.abort("no HTTP/2")
            raise ConnectionError("the server did not negotiate HTTP/2 (ALPN h2)")

        refusal = live_tls.admission.refusal(session.transport)
        if refusal:
            session.abort(refusal)
            raise ConnectionError(f"refused the server: {refusal}")

        live_tls.admission.watch(session.transport)
        if self._reload_timer is None:
            self._reload_timer = self._loop.call_later(RELOAD_SECONDS, self._reload_tls, live_tls)

    def _load_tls(self, tls: ChannelTls) -> LiveTls:
        """Read the TLS files for a connection attempt. If they have become unusable, keep the last good ones."""
        if self._live_tls is None:
            try:
                self._live_tls = LiveTls(tls)
            except (OSError, ValueError) as error:
                paths = (tls.ca_file, tls.cert_file, tls.key_file, tls.crl_file)
                files = ", ".join(str(path) for path in paths if path)
                raise ConnectionError(f"cannot load the TLS files {files}: {error}") from None
        else:
            with suppress(OSError, ValueError):
                self._live_tls.load()  # reload even if no file has changed, since the system's CAs may have changed
        return self._live_tls

    def _reload_tls(self, live_tls: LiveTls) -> None:
        """Periodically reload changed TLS files, and close the connections if the server is no longer trusted."""
        self._reload_timer = None
        if self._sessions or self._connect_task is not None:
            self._reload_timer = self._loop.call_later(RELOAD_SECONDS, self._reload_tls, live_tls)
        with suppress(OSError, ValueError):
            live_tls.load_if_changed()

    def _make_main(self, session: ClientSession) -> None:
        """Make a new session the main one and start the waiting calls, unless the server has already closed it."""
        if session.is_closed or session.is_draining:
            self._on_attempt_failed(
                self._loop.time(), ConnectionError("the server closed the connection immediately"), session
            )
            return
        self._failures = 0
        self._sessions.add(session)
        self._session = session
        self._set_state(State.READY)
        self._start_waiting_calls()

    def _start_waiting_calls(self) -> None:
        waiting = list(self._waiting_calls)
        self._waiting_calls.clear()
        for stream in waiting:
            self._start_call(stream)
            stream.wake()  # wakes the tasks that are waiting to write to the stream

    def _on_attempt_failed(self, began: float, error: Exception, session: ClientSession | None) -> None:
        """Record the reason, schedule the next attempt, and fail the calls that may not wait for it."""
        if session is not None:
            session.abort(str(error))
        self._failure_reason = self._explain_failure(error, was_connected=session is not None)
        self._skipped_addresses += 1
        self._retry_timer = self._loop.call_at(began + self._backoff_seconds(), self._start_attempt)
        self._failures = min(self._failures + 1, _FAILURES_MAX)

        self._set_state(State.TRANSIENT_FAILURE)
        refused = [stream for stream in self._waiting_calls if stream.fails_fast]
        for stream in refused:
            self._waiting_calls.pop(stream, None)
            stream.end(Code.UNAVAILABLE, self._failure_reason)

    def _backoff_seconds(self) -> float:
        shortest = self._options.reconnect_backoff_ms_min / 1000
        longest = self._options.reconnect_backoff_ms_max / 1000
        backoff = min(shortest * BACKOFF_FACTOR**self._failures, longest)
        return backoff * random.uniform(1 - BACKOFF_JITTER, 1 + BACKOFF_JITTER)

    def _explain_failure(self, error: Exception, *, was_connected: bool) -> str:
        """Return gRPC's text for a failed attempt, with a hint if client and server may disagree about TLS."""
        text = f"failed to connect to all addresses; last error: UNKNOWN: {self._address}: {_describe_failure(error)}"
        was_disconnected = was_connected and not isinstance(error, TimeoutError)
        if self._tls is None and was_disconnected:
            return text + _USE_TLS_HINT
        if self._tls is not None and isinstance(error, ConnectionResetError):
            return text + _USE_PLAIN_HINT
        return text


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
