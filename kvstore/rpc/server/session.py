"""The server side of one HTTP/2 connection: routes requests to methods and tracks the open streams.

on_request -> ServerState.find_method(path) -> method.open(...) -> a ServerStream in `streams`
on_data    -> stream.on_data(...)
on close   -> stream.closed()       exactly once for every stream

Output is queued in `outbox`. A scheduled flush writes it at the end of the event loop iteration.
"""

import asyncio
import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, final

from kvstore.common.memory_budget import Backlog
from kvstore.errors import UPLOAD_DROPPED, Code, KvError
from kvstore.rpc.http2.connection import Connection
from kvstore.rpc.http2.frames import Violation
from kvstore.rpc.http2.headers import CallHeaders
from kvstore.rpc.options import ServerOptions
from kvstore.rpc.server.generated import common_name
from kvstore.rpc.server.interface import Http1
from kvstore.rpc.server.ping_limit import PingLimit
from kvstore.rpc.server.request_parsing import API_VERSION, RequestHead, failure_response, is_grpc, refusal_response
from kvstore.rpc.server.slow_reading import SlowReader, Turns
from kvstore.rpc.server.tcp_liveness import POLL_SECONDS, TcpLiveness
from kvstore.rpc.wire.deadlines import Deadlines
from kvstore.rpc.wire.metadata import Headers
from kvstore.rpc.wire.session import KEEPALIVE, Flusher, Session

FLUSH_BYTES_MAX: Final = 1 << 20  # maximum bytes per flush, so that a fast reader cannot monopolize the event loop
UNKNOWN_VERSION: Final = "unknown"  # the metrics label for a missing or implausible API version
VERSIONS_MAX: Final = 100  # maximum number of distinct API versions counted, since clients may send anything
# How long to delay the acknowledgement of a bandwidth ping. grpc-go sends such a ping after every response unless one
# is outstanding, so prompt acknowledgements would double the system calls on both sides. The delay is harmless: these
# pings only tune the client's receive window, and are acknowledged at once if we have data queued.
PING_ACK_DELAY_SECONDS: Final = 0.2
STREAM_BYTES: Final = 4096  # approximate memory per stream, held until it closes and its trailers are read
QUEUE_CHECK_CALLS: Final = 64  # number of calls between checks of a connection's unread responses


_VERSION: Final = re.compile(r"\d{1,4}(\.\d{1,4}){1,2}[-+.\w]{0,20}", re.ASCII)  # such as 3.5 or 3.6.0-rc.1
_DRAIN_PING: Final = b"drained\0"  # the payload of the ping between the two GOAWAYs
_TOO_MANY_CALLS: Final = KvError(Code.UNAVAILABLE, "grpc: too many concurrent calls on this server")
_NOT_READING: Final = KvError(Code.RESOURCE_EXHAUSTED, "grpc: the client is not reading its responses")


class ServerStream(ABC):
    """The server's handler for one HTTP/2 stream."""

    __slots__ = ()

    @abstractmethod
    def on_data(self, data: bytes, is_last: bool) -> None: ...

    @abstractmethod
    def closed(self) -> None:
        """Called last, when the stream has closed."""

    @abstractmethod
    def stop(self, error: KvError) -> None:
        """Fail the stream. Any incomplete request that it holds must be freed immediately."""

    def drained(self) -> None:  # noqa: B027  # optional
        """Called once after each `ServerSession.watch_queue`, when the stream's queue is empty."""

    def expire(self) -> None:  # noqa: B027  # optional
        """Called when the client's deadline has passed."""


class Method(ABC):
    """The handler of a path."""

    @abstractmethod
    def open(self, session: "ServerSession", stream_id: int, request: RequestHead) -> ServerStream | None:
        """Return the handler of a new stream, or None after refusing the stream."""


@final
class ServerState:
    """The state that all connections of a server share, including the set of connections."""

    def __init__(self, options: ServerOptions, find_method: Callable[[bytes], Method]) -> None:
        """`find_method` returns the handler of a path."""
        self.options = options
        self.find_method = find_method
        self.loop = asyncio.get_running_loop()
        self.flusher = Flusher(self.loop)
        self.deadlines = Deadlines(self.loop)
        self.slow_turns = Turns(self.loop)
        self.http1: Http1 | None = None
        self.asgi: Method | None = None  # serves non-gRPC requests over TLS
        self.calls_open = 0  # calls in progress
        self.calls_max = options.pending_calls_max
        self.sessions: dict[ServerSession, None] = {}  # an ordered set
        self.accepted: set[asyncio.Transport] = set()  # connections that may still turn out to be HTTP/1.1
        self.is_stopping = False
        self._versions: Counter[tuple[str, str]] = Counter()  # the call counts of closed sessions
        self._idle: asyncio.Future[None] | None = None

    async def wait_idle(self, seconds: float) -> None:
        """Wait until no stream is open, or for at most `seconds`."""
        if self._is_busy():
            self._idle = self.loop.create_future()
            await asyncio.wait([self._idle], timeout=seconds)

    def notify_if_idle(self) -> None:
        """Wake `wait_idle` if the last stream has closed."""
        if self._idle is None or self._idle.done():
            return
        if not self._is_busy():
            self._idle.set_result(None)

    def _is_busy(self) -> bool:
        return any(session.streams for session in self.sessions)

    def forget(self, session: "ServerSession") -> None:
        if session in self.sessions:
            del self.sessions[session]
            session.add_calls_by_version(self._versions)
        self.notify_if_idle()

    def versions(self) -> Counter[tuple[str, str]]:
        """Return the number of calls by type (unary or stream) and by the API version that the client reports."""
        total = Counter(self._versions)
        for session in self.sessions:
            session.add_calls_by_version(total)
        return total


@final
class ServerSession(Session):
    def __init__(self, shared: ServerState) -> None:
        options = shared.options
        super().__init__(shared.flusher, options.keepalive_time_ms / 1000, options.keepalive_timeout_ms / 1000)
        self.connection = Connection(options, shared.loop.time, self.schedule_flush)
        self.outbox = self.connection.outbox
        self.shared = shared
        self.streams: dict[int, ServerStream] = {}
        self.uploads: dict[int, Backlog] = {}  # by stream ID, for the streams that hold an incomplete request
        self.unary_calls_open = 0  # fast-path unary calls in progress
        self.streams_begun = 0  # the number of streaming calls that have begun on this connection
        self._queue_watchers: dict[int, ServerStream] = {}  # streams to notify when their queue is empty
        # The headers of the previous call, with the method and RequestHead derived from them. They are a cache: a
        # client mostly repeats its headers, and the decoder then returns the same object.
        self._last_headers: CallHeaders | None = None
        self._method: Method
        self._request: RequestHead
        self._common_name: str | None = None
        self._calls_begun = 0
        self._ping_limit = PingLimit(options.ping_interval_min_ms / 1000)
        self._is_ping_ack_scheduled = False
        self._liveness = TcpLiveness()
        # The value of `sent_bytes` at the last check that found all sent data acknowledged by TCP.
        self._acknowledged_bytes: int | None = None
        self._is_draining = False
        self._slow: SlowReader | None = None  # created when the client first floods the server

    # For Session

    def receive(self, data: bytes) -> None:
        if self.is_closed:
            return
        if self._slow is not None and self._slow.try_defer(data):
            return

        try:
            self.connection.receive(data, self)
        except Violation as violation:
            self.connection.go_away(violation.reason, str(violation))
            self.flush()
            if self.is_socket_full:  # `close` would wait for the client to read
                self.abort(str(violation))
            else:
                self.close(str(violation))
            return

        if self.connection.streams.closed:
            self._close_streams()
        if self.outbox.has_more or self.connection.is_finished:
            self.schedule_flush()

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
            # Enforce the limit on unread responses. Checking it when a call arrives is not enough, because calls that
            # were already admitted may exceed it later.
            self._enforce_unread_limit(self.shared.options.connection_queue_bytes_max)

        if self._queue_watchers:
            waiting = self._queue_watchers
            self._queue_watchers = {}
            for stream_id, stream in waiting.items():
                if outbox.queued_bytes_of(stream_id):
                    self._queue_watchers[stream_id] = stream
                elif stream_id in self.streams:
                    stream.drained()
        if connection.is_finished:
            self.close("no stream is left")

    def ping(self, opaque: bytes) -> None:
        self.connection.ping(opaque)

    def _close_streams(self) -> None:
        closed = self.connection.streams.closed
        self.connection.streams.closed = []
        if self.uploads:
            for stream_id in closed:
                self.set_upload_bytes(stream_id, size=0)
        for stream_id in closed:
            if self._queue_watchers:
                self._queue_watchers.pop(stream_id, None)
            stream = self.streams.get(stream_id)
            if stream is not None:
                del self.streams[stream_id]
                stream.closed()
        if self._is_draining and not self.streams:
            self.shared.notify_if_idle()

    # Receiver

    def on_request(self, stream_id: int, call_headers: CallHeaders) -> None:
        refused: Headers | None = None
        if call_headers is not self._last_headers:
            refused = self._route(call_headers)
        if refused is None:
            refused = self._admit_call()
        if refused is not None:
            self.outbox.end_stream(stream_id, refused)
            return

        stream = self._method.open(self, stream_id, self._request)
        if stream is not None:
            self.streams[stream_id] = stream

    def _route(self, call_headers: CallHeaders) -> Headers | None:
        """Set `_method` and `_request` from the request headers, or return the response that refuses the request."""
        fields = call_headers.fields
        asgi = self.shared.asgi
        last_headers = self._last_headers
        self._last_headers = None  # only a valid gRPC request is cached
        # If only the timeout or the idempotency key differs, the previous validation and method still hold.
        if last_headers is None or last_headers.fields is not fields:
            if asgi is not None and not is_grpc(fields) and self.is_tls:
                self._method = asgi
                self._request = RequestHead(fields, timeout=None, key=call_headers.key)
                if fields.size > self.shared.options.metadata_bytes_max:
                    return ((b":status", b"431"),)  # Request Header Fields Too Large
                return None
            refused = refusal_response(fields, self.shared.options.metadata_bytes_max)
            if refused is not None:
                return refused
            self._method = self.shared.find_method(fields.by_name[b":path"])

        try:
            self._request = RequestHead(fields, call_headers.timeout, call_headers.key)
        except KvError as error:
            return failure_response(error)
        self._last_headers = call_headers
        return None

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        stream = self.streams.get(stream_id)
        if stream is not None:
            stream.on_data(data, is_last)

    def on_ping(self) -> None:
        """Schedule the acknowledgement of a bandwidth ping. Raises Violation if the client pings too often."""
        now = self._loop.time()
        if self.outbox.queued_bytes:
            self.connection.acknowledge_bandwidth_ping()
        elif self.connection.owes_bandwidth_ack and not self._is_ping_ack_scheduled:
            self._is_ping_ack_scheduled = True
            self.shared.deadlines.add(self, now + PING_ACK_DELAY_SECONDS)  # calls `expire`
        self._ping_limit.count_ping(now, self.sent_bytes)

    def expire(self) -> None:
        """Send the delayed acknowledgement of a bandwidth ping."""
        self._is_ping_ack_scheduled = False
        self.connection.acknowledge_bandwidth_ping()
        self.schedule_flush()

    def on_pong(self, opaque: bytes) -> None:
        self.pong(opaque)
        if self._is_draining and opaque != KEEPALIVE:
            # The client has acknowledged the ping that `drain` sent after the first GOAWAY. All streams that it opened
            # before that GOAWAY have therefore arrived, and the final GOAWAY can be sent.
            self.connection.go_away()

    # Refusals

    def _admit_call(self) -> Headers | None:
        """Count a new call, and return the response that refuses it if the server or the connection is overloaded."""
        shared = self.shared
        if shared.calls_open >= shared.calls_max:
            return failure_response(_TOO_MANY_CALLS)
        self._calls_begun += 1
        is_check_due = self._calls_begun % QUEUE_CHECK_CALLS == 0 or self.is_socket_full
        if is_check_due and self._enforce_unread_limit(shared.options.connection_queue_bytes_max):
            return failure_response(_NOT_READING)
        return None

    def _enforce_unread_limit(self, bytes_max: int) -> bool:
        """Close the connection if twice `bytes_max` is queued for the client. Return whether `bytes_max` is exceeded.

        There is no time limit. As in etcd, a client may pause its reads for as long as the member can spare the memory.
        """
        queued = self.outbox.queued_bytes + STREAM_BYTES * len(self.streams)
        if queued > 2 * bytes_max:
            self._loop.call_soon(self.abort, "the client is not reading its responses")
        return queued > bytes_max

    @property
    def is_tls(self) -> bool:
        return self._transport is not None and self._transport.get_extra_info("ssl_object") is not None

    # For streams

    @property
    def common_name(self) -> str:
        if self._common_name is None:
            self._common_name = common_name(self.auth_context())
        return self._common_name

    def auth_context(self) -> dict[str, list[bytes]]:
        """Return the properties of the verified certificate under gRPC's names. The result is empty without TLS."""
        if self._transport is None or not self.is_tls:
            return {}

        certificate = self._transport.get_extra_info("peercert") or {}
        properties: dict[str, list[bytes]] = {"transport_security_type": [b"ssl"]}
        for entry in certificate.get("subject", ()):
            for name, value in entry:
                if name == "commonName":
                    properties.setdefault("x509_common_name", []).append(value.encode())
        for _, value in certificate.get("subjectAltName", ()):
            properties.setdefault("x509_subject_alternative_name", []).append(value.encode())
        return properties

    def slow_down(self) -> None:
        """Read this connection slowly for a while, because its client floods the server."""
        if self._slow is None and self._transport is not None:
            self._slow = SlowReader(self.shared.slow_turns, self._transport, self.receive)
        if self._slow is not None:
            self._slow.slow_down()

    def flush_unary_response(self, stream_id: int) -> None:
        """Get the response of a fast-path unary call from the outbox to the socket.

        If the connection has no other such call, there is nothing to batch the response with, so it is written at once.
        """
        if not self.unary_calls_open:
            self.write_now()
            closed = self.connection.streams.closed
            is_only_closed_stream = len(closed) == 1 and closed[0] == stream_id
            if is_only_closed_stream and not self.outbox.has_more:
                needs_flush = self._queue_watchers or self.connection.is_finished
                if not needs_flush:
                    self._close_streams()  # a flush would only close this stream, so do that directly
                    return
        self.schedule_flush()

    def write_now(self) -> None:
        """Write the queued responses now, so that this client can read them while other clients are served.

        Unlike a flush, this runs no callbacks, so the caller must still call `schedule_flush`.
        """
        if not self.is_socket_full and self.outbox.framed_bytes:
            try:
                self.write(self.connection.take_output())
            except (OSError, RuntimeError) as error:  # do not raise: the caller may be applying a log entry
                self._loop.call_soon(self.abort, str(error))

    def set_upload_bytes(self, stream_id: int, size: int) -> None:
        """Set how many bytes of a stream's incomplete request count against the upload memory budget.

        A size of 0 releases them. To make room, the budget may fail other streams.
        """
        upload = self.uploads.get(stream_id)
        if size and not self.is_closed:
            if upload is None:
                upload = Backlog(self.shared.options.uploads, partial(self._drop_upload, stream_id))
                self.uploads[stream_id] = upload
            upload.hold(size)
        elif upload is not None:
            del self.uploads[stream_id]
            upload.close()

    def _drop_upload(self, stream_id: int) -> None:
        del self.uploads[stream_id]
        self.streams[stream_id].stop(UPLOAD_DROPPED)

    def watch_queue(self, stream_id: int, stream: ServerStream) -> None:
        """Call `stream.drained` once nothing is queued on it."""
        self._queue_watchers[stream_id] = stream

    # Shutdown

    def drain(self) -> None:
        """Stop accepting calls: send a first GOAWAY now, and the final one after a round trip (RFC 9113 6.8)."""
        if self._is_draining or self.is_closed:
            return
        self._is_draining = True
        self.connection.announce_shutdown()
        self.ping(_DRAIN_PING)
        self.schedule_flush()

    # For the server

    def abort_if_unreachable(self, now: float) -> None:
        """Close the connection if the client's machine is unreachable.

        The kernel is queried only if the client is idle and may have unacknowledged data.
        """
        if self.idle_since > now - POLL_SECONDS:
            self._liveness.mark_reachable()
        elif self.sent_bytes != self._acknowledged_bytes and self._transport is not None:
            if self._liveness.poll_unreachable(self._transport, now):
                self.abort("the client's machine is unreachable")
            elif not self._liveness.awaits_ack:
                self._acknowledged_bytes = self.sent_bytes

    def add_calls_by_version(self, total: Counter[tuple[str, str]]) -> None:
        """Add this connection's call counts to `total`, attributing all to the API version of its latest call."""
        if not self._calls_begun:
            return
        reported = self._request.by_name.get(API_VERSION, b"").decode("latin-1")
        version = reported if _VERSION.fullmatch(reported) else UNKNOWN_VERSION
        for kind, calls in (("unary", self._calls_begun - self.streams_begun), ("stream", self.streams_begun)):
            is_kept = (kind, version) in total or len(total) < VERSIONS_MAX
            total[kind, version if is_kept else UNKNOWN_VERSION] += calls

    def lost(self, reason: str) -> None:
        self.shared.forget(self)
        streams = self.streams
        self.streams = {}
        self._queue_watchers.clear()
        for stream_id in list(self.uploads):
            self.set_upload_bytes(stream_id, size=0)
        self.connection.discard()
        for stream in streams.values():
            stream.closed()
