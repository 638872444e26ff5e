"""The server side of one HTTP/2 connection: it opens a stream for each request, and passes events to the streams.

    receive(bytes) -> on_request -> method.open(...), which returns the stream
                   -> on_data    -> stream.on_data(...)

Streams queue their output in `outbox` and schedule a flush, which calls `send_all` at the end of the event loop
iteration. Every stream gets exactly one call of `closed`, even if the connection is lost.

Output that waits for flow control counts as `outbox.queued_bytes`, and output that is ready for the socket as
`outbox.framed_bytes`. `outbox.has_more` says whether anything can be written now.

A bandwidth ping is one with which grpc-go decides whether to enlarge its receive window. Each acknowledgement provokes
the next ping, so it is delayed, unless queued output is waiting for that window.
"""

from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.rpc.http2.connection import Connection
from kvstore.rpc.http2.frames import Violation
from kvstore.rpc.http2.headers import CallHeaders
from kvstore.rpc.server.connection.api_versions import CallsBegun
from kvstore.rpc.server.connection.ping_ack import DelayedPingAck
from kvstore.rpc.server.connection.ping_limit import PingLimit
from kvstore.rpc.server.connection.reading import SLOW_SECONDS
from kvstore.rpc.server.connection.request_parsing import failure_response
from kvstore.rpc.server.connection.routing import RefusedError, Route, ServerStream
from kvstore.rpc.server.connection.server_state import ServerState
from kvstore.rpc.server.connection.tcp_liveness import POLL_SECONDS, TcpLiveness
from kvstore.rpc.server.connection.tls_identity import auth_context
from kvstore.rpc.server.connection.uploads import Uploads
from kvstore.rpc.server.contexts import common_name
from kvstore.rpc.wire.session import KEEPALIVE, Http2Session

FLUSH_BYTES_MAX: Final = 1 << 20  # maximum bytes per flush, so that a fast reader cannot monopolize the event loop
STREAM_BYTES: Final = 4096  # approximate memory per stream, held until it closes and its trailers are read
QUEUE_CHECK_CALLS: Final = 64  # number of calls between checks of a connection's unread responses

_SHUTDOWN_PING: Final = b"drained\0"  # the payload of the ping between the two GOAWAYs
_TOO_MANY_CALLS: Final = KvError(Code.UNAVAILABLE, "grpc: too many concurrent calls on this server")
_NOT_READING: Final = KvError(Code.RESOURCE_EXHAUSTED, "grpc: the client is not reading its responses")


@final
class ServerSession(Http2Session):
    """One client's connection. The base class owns the socket, and `connection` is the HTTP/2 state machine."""

    def __init__(self, shared: ServerState) -> None:
        options = shared.options
        super().__init__(shared.flusher, options.keepalive_time_ms / 1000, options.keepalive_timeout_ms / 1000)
        self.connection = Connection(options, shared.loop.time, self.schedule_flush)
        self.outbox = self.connection.outbox
        self.shared = shared
        self._route = Route(shared.find_method, options.metadata_bytes_max)  # the latest request's method and headers
        self.known_common_name: str | None = None  # from the client's certificate; read on first use
        self._is_shutting_down = False

        # The calls on this connection. Their HTTP/2 state is kept apart, in `connection.streams`.
        self.streams: dict[int, ServerStream] = {}
        self.uploads = Uploads(options.uploads, self.streams)  # the memory of partly received requests
        self.calls_begun = CallsBegun(self._route)
        self.unary_calls_open = 0  # maintained by the calls that use `flush_unary_response`
        self._queue_watchers: dict[int, ServerStream] = {}  # streams to notify when their queue is empty

        # Protection from clients that ping too often, flood the server or disappear.
        self._ping_limit = PingLimit(options.ping_interval_min_ms / 1000)
        self._ping_ack = DelayedPingAck(self.connection, shared.deadlines)
        self._unread = bytearray()  # data that waits for this connection's turn
        self._slow_until = -1.0  # data that arrives before this loop time is read in slow turns
        self._liveness = TcpLiveness()
        self._tcp_confirmed_bytes: int | None = None  # `sent_bytes` when TCP last had nothing unacknowledged

    # Reading from and writing to the socket

    def receive(self, data: bytes) -> None:
        """Process the connection's share of the data, and wait for turns with the rest."""
        if self._unread:  # the transport had read ahead when it was paused
            self._unread.extend(data)
            return

        is_slow = self.idle_since < self._slow_until
        rest = self._process(data, 0 if is_slow else self.shared.turns.share)
        if rest:
            self._unread.extend(rest)
            self._wait_or_read_on()

    def take_turn(self, weight_max: int) -> None:
        data = bytes(self._unread[:weight_max])  # a short turn must not copy all that waits
        rest = self._process(data, weight_max)
        del self._unread[: len(data) - len(rest)]
        self._wait_or_read_on()

    def _wait_or_read_on(self) -> None:
        transport = self._transport
        if self.is_closed or transport is None or transport.is_closing():
            return
        if not self._unread:
            transport.resume_reading()
            return
        transport.pause_reading()
        is_slow = self.idle_since < self._slow_until
        turns = self.shared.slow_turns if is_slow else self.shared.turns
        turns.join(self)

    def _process(self, data: bytes, weight_max: int) -> bytes:
        """Process frames up to this weight, and return the rest."""
        if self.is_closed:
            return b""
        try:
            rest = self.connection.receive(data, self, weight_max)
        except Violation as violation:
            self._disconnect(violation)
            return b""

        if self.connection.streams.closed:
            self._close_streams()
        if self.outbox.has_more or self.connection.is_finished:
            self.schedule_flush()
        return rest

    def _disconnect(self, violation: Violation) -> None:
        self.connection.go_away(violation.reason, str(violation))
        self.flush()
        if self.is_socket_full:  # `close` would wait for the client to read
            self.abort(str(violation))
        else:
            self.close(str(violation))

    def send_all(self) -> None:
        """Write what the socket accepts, and then notify the streams that have closed or whose queues are empty."""
        connection = self.connection
        outbox = self.outbox
        if outbox.queued_bytes:
            connection.acknowledge_bandwidth_ping()

        has_room = not self.is_socket_full
        sent_bytes_max = self.sent_bytes + FLUSH_BYTES_MAX
        while has_room and outbox.has_more:
            if self.sent_bytes >= sent_bytes_max:
                self.schedule_flush()  # the rest is written in the next event loop iteration
                break
            has_room = self.write(connection.take_output())

        if connection.streams.closed:
            self._close_streams()
        if outbox.queued_bytes:
            self._abort_if_not_reading(self._unread_bytes())
        if self._queue_watchers:
            self._notify_of_empty_queues()
        if connection.is_finished:
            self.close("no stream is left")

    def _notify_of_empty_queues(self) -> None:
        watchers = self._queue_watchers
        self._queue_watchers = {}
        for stream_id, stream in watchers.items():
            if self.outbox.queued_bytes_of(stream_id):
                self._queue_watchers[stream_id] = stream
            elif stream_id in self.streams:
                stream.drained()

    def ping(self, opaque: bytes) -> None:
        self.connection.ping(opaque)

    def _close_streams(self) -> None:
        """Release the streams that HTTP/2 has closed. The tests for empty dicts only save work in the usual case."""
        closed = self.connection.streams.closed
        self.connection.streams.closed = []
        if self.uploads.by_stream:
            for stream_id in closed:
                self.uploads.set_bytes(stream_id, size=0)  # frees the budget of a partly received request

        for stream_id in closed:
            if self._queue_watchers:
                self._queue_watchers.pop(stream_id, None)
            stream = self.streams.get(stream_id)
            if stream is not None:
                del self.streams[stream_id]
                stream.closed()
        if self._is_shutting_down and not self.streams:
            self.shared.notify_if_idle()

    # The events that `connection.receive` reports

    def on_request(self, stream_id: int, call_headers: CallHeaders) -> None:
        route = self._route
        if call_headers is not route.valid_for:  # repeated headers arrive as the same cached object
            try:
                route.update(call_headers, self._transport, self.shared.asgi)
            except RefusedError as refusal:
                self.outbox.end_stream(stream_id, refusal.response)
                return

        overload = self._admit_call()
        if overload is not None:
            self.outbox.end_stream(stream_id, failure_response(overload))
            return

        stream = route.method.open(self, stream_id, route.head)
        if stream is not None:
            self.streams[stream_id] = stream

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        stream = self.streams.get(stream_id)
        if stream is not None:
            stream.on_data(data, is_last)

    def on_ping(self) -> None:
        """Schedule the acknowledgement of a bandwidth ping. Raises Violation if the client pings too often."""
        now = self._loop.time()
        if self.outbox.queued_bytes:
            self.connection.acknowledge_bandwidth_ping()
        elif self.connection.owes_bandwidth_ack:
            self._ping_ack.schedule(self, now)
        self._ping_limit.count_ping(now, self.sent_bytes)

    def on_pong(self, opaque: bytes) -> None:
        self.pong(opaque)  # sends nothing: it tells the base class's keepalive that a pong has arrived
        is_for_shutdown_ping = opaque != KEEPALIVE  # the server sends no third kind of ping
        if self._is_shutting_down and is_for_shutdown_ping:
            # The client has acknowledged the ping that `drain` sent after the first GOAWAY. All streams that it opened
            # before that GOAWAY have therefore arrived, and the final GOAWAY can be sent.
            self.connection.go_away()

    # Overload

    def _admit_call(self) -> KvError | None:
        """Count a new call, and return the error that refuses it if the server or the connection is overloaded."""
        shared = self.shared
        if shared.calls_open >= shared.calls_max:
            return _TOO_MANY_CALLS

        self.calls_begun.total += 1
        if self.calls_begun.total % QUEUE_CHECK_CALLS == 0 or self.is_socket_full:
            unread_bytes = self._unread_bytes()
            if unread_bytes > shared.options.connection_queue_bytes_max:
                self._abort_if_not_reading(unread_bytes)
                return _NOT_READING
        return None

    def _unread_bytes(self) -> int:
        return self.outbox.queued_bytes + STREAM_BYTES * len(self.streams)

    def _abort_if_not_reading(self, unread_bytes: int) -> None:
        """Disconnect a client whose unread responses exceed twice the size at which its new calls are refused.

        There is no time limit. As in etcd, a client may pause its reads for as long as the member can spare the memory.
        """
        if unread_bytes > 2 * self.shared.options.connection_queue_bytes_max:
            self._loop.call_soon(self.abort, "the client is not reading its responses")

    # What the streams call

    @property
    def common_name(self) -> str:
        if self.known_common_name is None:
            self.known_common_name = common_name(auth_context(self._transport))
        return self.known_common_name

    def slow_down(self) -> None:
        """Read this connection slowly for a while, because its client floods the server."""
        self._slow_until = self._loop.time() + SLOW_SECONDS

    def flush_unary_response(self, stream_id: int) -> None:
        """Get the response of a fast-path unary call from the outbox to the socket.

        If the connection has no other such call, there is nothing to batch the response with, so it is written at once.
        """
        if self.unary_calls_open:
            self.schedule_flush()
            return

        self.write_now()
        closed = self.connection.streams.closed
        is_only_closed_stream = len(closed) == 1 and closed[0] == stream_id
        is_all_written = is_only_closed_stream and not self.outbox.has_more
        needs_full_flush = not is_all_written or len(self._queue_watchers) > 0 or self.connection.is_finished
        if needs_full_flush:
            self.schedule_flush()
        else:
            self._close_streams()  # a flush would only close this stream, so do that directly

    def write_now(self) -> None:
        """Write the queued responses now, so that this client can read them while other clients are served.

        Unlike a flush, this runs no callbacks, so the caller must still call `schedule_flush`.
        """
        if not self.is_socket_full and self.outbox.framed_bytes:
            try:
                self.write(self.connection.take_output())
            except (OSError, RuntimeError) as error:  # do not raise: the caller may be applying a log entry
                self._loop.call_soon(self.abort, str(error))

    def watch_queue(self, stream_id: int, stream: ServerStream) -> None:
        """Call `stream.drained` once nothing is queued on it."""
        self._queue_watchers[stream_id] = stream

    # Closing the connection

    def drain(self) -> None:
        """Stop accepting calls: send a first GOAWAY now, and the final one after a round trip (RFC 9113 6.8)."""
        if self._is_shutting_down or self.is_closed:
            return
        self._is_shutting_down = True
        self.connection.announce_shutdown()
        self.ping(_SHUTDOWN_PING)
        self.schedule_flush()

    def abort_if_unreachable(self, now: float) -> None:
        """Close the connection if the client's machine is unreachable.

        The kernel is queried only if the client is idle and may have unacknowledged data.
        """
        has_recent_data = self.idle_since > now - POLL_SECONDS
        if has_recent_data:
            self._liveness.mark_reachable()
            return
        if self._transport is None or self.sent_bytes == self._tcp_confirmed_bytes:
            return

        if self._liveness.poll_unreachable(self._transport, now):
            self.abort("the client's machine is unreachable")
        elif not self._liveness.awaits_ack:
            self._tcp_confirmed_bytes = self.sent_bytes

    def lost(self, reason: str) -> None:
        """Called once, when the socket has closed."""
        self.shared.forget(self)
        streams = list(self.streams.values())
        self.streams.clear()
        self._unread.clear()
        self._queue_watchers.clear()
        self.uploads.close()
        self.connection.discard()
        for stream in streams:
            stream.closed()
