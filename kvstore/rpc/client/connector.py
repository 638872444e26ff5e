"""Maintain one connection to one server: connect on demand and reconnect with backoff, as gRPC channels do.

The state (connectivity.py) describes only the main connection. Three tasks open connections, each for its own reason:

    _connect_main      There is no main connection. Only a failure of this task fails calls and causes a backoff.
    _replace_main      The main connection does not respond. It is replaced only if a new one does, so a server that is
                       merely busy loses no calls.
    _connect_extra     All connections have reached the server's limit of streams, so calls overflow to a further one.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, final

from kvstore.errors import Code
from kvstore.rpc.client.connectivity import TIMEOUT_FACTOR_MAX, Backoff, State
from kvstore.rpc.client.dialer import Dialer, Disconnected
from kvstore.rpc.client.direct import DirectConnection
from kvstore.rpc.client.session import ClientSession
from kvstore.rpc.client.stream import Method, Stream
from kvstore.rpc.options import ChannelOptions
from kvstore.rpc.wire.deadlines import Deadlines
from kvstore.rpc.wire.metadata import size_of
from kvstore.rpc.wire.session import Flusher

# How long an unresponsive connection may still respond after its replacement is ready. A server that was only paused
# responds on both connections at about the same time, and the old connection is then kept.
GRACE_SECONDS: Final = 0.1
EXTRA_RETRY_SECONDS: Final = 1.0  # the pause after an extra connection has failed


@final
class Connector:
    def __init__(self, target: str, options: ChannelOptions) -> None:
        self.state = State.IDLE
        self._options = options
        self._loop = asyncio.get_running_loop()
        self._flusher = Flusher(self._loop)
        self._deadlines = Deadlines(self._loop)
        self._keepalive_seconds = options.keepalive_time_ms / 1000
        self._dialer = Dialer(target, options, self._make_session, self._is_in_use)

        self._waiting_calls: dict[Stream, None] = {}  # calls without a connection, in the order of their arrival
        self._session: ClientSession | None = None  # the main connection
        self._sessions: dict[ClientSession, None] = {}  # also the extra and draining ones, in a repeatable order
        self._watchers: list[asyncio.Future[None]] = []  # futures that wait for a change of state

        self._connect_task: asyncio.Task[None] | None = None  # runs `_connect_main`
        self._replace_task: asyncio.Task[None] | None = None  # runs `_replace_main`
        self._extra_task: asyncio.Task[None] | None = None  # runs `_connect_extra`
        self._no_extra_before = 0.0  # the loop time before which no extra connection is attempted

        self._retry_timer: asyncio.TimerHandle | None = None  # starts the next attempt after the backoff
        self._backoff = Backoff(options)

    # For calls

    def make_method(
        self, path: str, serialize: Callable[[Any], bytes] | None, deserialize: Callable[[bytes], Any] | None
    ) -> Method:
        """Bind an RPC method, such as /etcdserverpb.KV/Put, to this connector, which will start its calls."""
        head = self._dialer.fixed_headers(path)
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

    def _start_call(self, stream: Stream) -> None:
        """Start a call on a connection. Without one, queue the call and connect, or fail it if it may not wait."""
        session = self._session
        if session is not None:
            is_full = len(session.streams) >= session.streams_max
            if is_full and self._try_overflow(stream):
                return
            if session.take_call(stream):
                return
            session.drain()  # the session is closing, or has run out of stream IDs

        if self.state is State.TRANSIENT_FAILURE and stream.fails_fast:
            stream.end(Code.UNAVAILABLE, self._backoff.last_error)
            return
        if self.state is State.SHUTDOWN:
            stream.end(Code.CANCELLED, "Channel closed!")
            return
        self._queue_call(stream)
        self.connect()

    def _try_overflow(self, stream: Stream) -> bool:
        """Start the call on an extra connection, or let it wait for one. Return False if neither is possible."""
        for session in self._sessions:
            has_room = not session.is_draining and len(session.streams) < session.streams_max
            if has_room and session.take_call(stream):
                return True

        if self.state is State.SHUTDOWN or len(self._sessions) >= self._options.connections_max:
            return False
        if self._loop.time() < self._no_extra_before:
            return False
        self._queue_call(stream)
        if self._extra_task is None:
            self._extra_task = self._loop.create_task(self._connect_extra())
        return True

    def _queue_call(self, stream: Stream) -> None:
        stream.has_waited = True
        self._waiting_calls[stream] = None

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
        return DirectConnection(session, self.make_method(path, serialize=None, deserialize=None), self._options)

    async def changed(self) -> None:
        """Wait for the next change of state."""
        watcher = self._loop.create_future()
        self._watchers.append(watcher)
        await watcher

    async def close(self, grace: float | None) -> None:
        self._set_state(State.SHUTDOWN)
        if grace:
            await self._wait_for_calls(grace)
        for stream in self._unfinished_streams():
            stream.cancel()

        self._session = None
        self._stop_connecting()
        for session in list(self._sessions):
            session.flush()  # sends the resets of the cancelled calls
            session.close("Channel closed!")
        self._deadlines.close()

    async def _wait_for_calls(self, grace: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(grace):
                for stream in self._unfinished_streams():
                    while stream.code is None:
                        await stream.waiter()

    def _stop_connecting(self) -> None:
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        self._dialer.close()
        for task in (self._connect_task, self._replace_task, self._extra_task):
            if task is not None:
                task.cancel()

    def _set_state(self, state: State) -> None:
        if state is self.state or self.state is State.SHUTDOWN:
            return
        self.state = state
        watchers = self._watchers
        self._watchers = []
        for watcher in watchers:
            if not watcher.done():
                watcher.set_result(None)

    # Callbacks of the dialer and the sessions

    def _make_session(self) -> ClientSession:
        return ClientSession(
            self._flusher, self._options, self._keepalive_seconds, self._on_retired, self._on_unresponsive
        )

    def _is_in_use(self) -> bool:
        return bool(self._sessions) or self._connect_task is not None

    def _on_unresponsive(self, old: ClientSession) -> None:
        if old is not self._session:
            old.drain()  # an extra connection is not replaced, and only stops taking calls
        elif self._replace_task is None:
            self._replace_task = self._loop.create_task(self._replace_main(old))

    def _on_retired(self, session: ClientSession) -> None:
        """Called when a session starts draining or is closed."""
        # The server may have demanded fewer pings.
        self._keepalive_seconds = max(self._keepalive_seconds, session.next_keepalive_seconds)
        if session.is_closed:
            self._sessions.pop(session, None)
        if session is self._session:
            self._session = None
            self._set_state(State.IDLE)
            # Reconnect at once if calls are waiting. Do the same if the session was given up only because it had lost
            # part of its flow-control window, so that the next call need not wait.
            if self._waiting_calls or session.has_leaked_window:
                self.connect()

    # Opening connections

    def _start_attempt(self) -> None:
        self._retry_timer = None
        self._connect_task = self._loop.create_task(self._connect_main())

    async def _connect_main(self) -> None:
        began = self._loop.time()
        try:
            session = await self._dialer.dial(self._backoff.timeout_seconds())
        except Exception as error:  # any error must be reported to the waiting calls
            self._on_attempt_failed(began, error)
            return
        finally:
            self._connect_task = None
        self._make_main(session)

    async def _replace_main(self, old: ClientSession) -> None:
        self._dialer.rotate_addresses()
        try:
            with suppress(OSError, ValueError):  # the old connection stays
                new = await self._dialer.dial(self._options.connect_timeout_ms / 1000)
                await self._switch_if_still_unresponsive(old, new)
        finally:
            self._replace_task = None

    async def _switch_if_still_unresponsive(self, old: ClientSession, new: ClientSession) -> None:
        try:
            await asyncio.sleep(GRACE_SECONDS)
            if old is self._session and old.is_unresponsive and not new.is_draining:
                self._make_main(new)
                old.abort("the connection does not respond, and a new one works")
        finally:
            is_adopted = new in self._sessions
            if not is_adopted:
                new.abort("the connection is not needed")

    async def _connect_extra(self) -> None:
        try:
            session = await self._dialer.dial(TIMEOUT_FACTOR_MAX * self._options.connect_timeout_ms / 1000)
            _check_accepts_calls(session)
            self._sessions[session] = None
        except OSError, ValueError:
            self._no_extra_before = self._loop.time() + EXTRA_RETRY_SECONDS
        finally:
            self._extra_task = None
        self._start_waiting_calls()

    def _make_main(self, session: ClientSession) -> None:
        """Make a new session the main one and start the waiting calls, unless the server has already closed it."""
        try:
            _check_accepts_calls(session)
        except Disconnected as error:
            self._on_attempt_failed(self._loop.time(), error)
            return
        self._backoff.reset()
        self._sessions[session] = None
        self._session = session
        self._set_state(State.READY)
        self._start_waiting_calls()

    def _start_waiting_calls(self) -> None:
        waiting = list(self._waiting_calls)
        self._waiting_calls.clear()
        for stream in waiting:
            self._start_call(stream)
            stream.wake()  # wakes the tasks that are waiting to write to the stream

    def _on_attempt_failed(self, began: float, error: Exception) -> None:
        """Record the reason, schedule the next attempt, and fail the calls that may not wait for it."""
        self._dialer.rotate_addresses()
        self._retry_timer = self._loop.call_at(began + self._backoff.delay_seconds(), self._start_attempt)
        self._backoff.record_failure(self._dialer.explain_failure(error))

        self._set_state(State.TRANSIENT_FAILURE)
        refused = [stream for stream in self._waiting_calls if stream.fails_fast]
        for stream in refused:
            self._waiting_calls.pop(stream, None)
            stream.end(Code.UNAVAILABLE, self._backoff.last_error)


def _check_accepts_calls(session: ClientSession) -> None:
    """Abort a new session and raise Disconnected, if the server is already closing it."""
    if session.is_closed or session.is_draining:
        reason = "the server closed the connection immediately"
        session.abort(reason)
        raise Disconnected(reason)
