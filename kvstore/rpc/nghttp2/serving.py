"""The server's side of a connection: who calls, which method it is, and the streams under way.

    RequestReceived -> Shared.method(path) -> method.open(...) -> a ServerStream in `streams`
    DataReceived    -> stream.data(...)
    StreamClosed    -> stream.closed()       once for every stream, whatever ended it

A stream that we end before the client has ended its half stays open, since the client may go on sending. It is reset
once our last frame has left: a reset overtakes what is queued (`linger`).
"""

import asyncio
import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Final, final

from kvstore.errors import INVALID_CLIENT_API_VERSION, Code, KvError
from kvstore.rpc.generated import common_name
from kvstore.rpc.nghttp2 import engine, metadata
from kvstore.rpc.nghttp2.authority import AuthorityFilter
from kvstore.rpc.nghttp2.certificates import auth_context
from kvstore.rpc.nghttp2.deadlines import Deadlines
from kvstore.rpc.nghttp2.engine import Headers
from kvstore.rpc.nghttp2.framing import ACCEPTED, ENCODINGS, IDENTITY
from kvstore.rpc.nghttp2.session import KEEPALIVE, Flusher, Session
from kvstore.rpc.options import ServerOptions
from kvstore.rpc.presence import LOOK_SECONDS, Presence
from kvstore.rpc.server import Http1

RESPONSE: Final = ((b":status", b"200"), (b"content-type", metadata.CONTENT_TYPE))
OK: Final = ((b"grpc-status", b"0"),)
NO_MESSAGE: Final = KvError(Code.INTERNAL, "grpc: the client ended the call without a message")
CUT_MESSAGE: Final = KvError(Code.INTERNAL, "grpc: the client ended the call in the middle of a message")
SECOND_MESSAGE: Final = KvError(Code.INTERNAL, "grpc: the client sent a second message in a unary call")

API_VERSION: Final = b"client-api-version"  # Go's client sends it with each call
UNKNOWN: Final = "unknown"
VERSIONS_MAX: Final = 100  # remembered of clients that have gone, since clients may send any version they like
PING_STRIKES_MAX: Final = 2  # as gRPC's servers
PONG_BYTES: Final = 17  # the answer to a ping
STREAM_BYTES: Final = 4096  # roughly what an open stream costs, or one whose end the client has not read
QUEUE_CHECK_CALLS: Final = 64  # a connection's queue is checked after so many calls ...
QUEUE_CHECK_FLUSHES: Final = 8  # ... or flushes, each of which may carry many answers
NO_TIMEOUT: Final = -1.0

_VERSION: Final = re.compile(r"\d{1,4}(\.\d{1,4}){1,2}[-+.\w]{0,20}", re.ASCII)
_TOO_MANY: Final = KvError(Code.UNAVAILABLE, "grpc: too many calls at once on this server")
_UNREAD: Final = KvError(Code.RESOURCE_EXHAUSTED, "grpc: the client does not read what it is sent")


class ServerStream(ABC):
    """What the server does with one stream of a client."""

    __slots__ = ()

    @abstractmethod
    def data(self, data: bytes, is_last: bool) -> None: ...

    @abstractmethod
    def closed(self) -> None:
        """The stream is gone. Nothing is called after this."""

    @abstractmethod
    def stop(self, error: KvError) -> None:
        """The server ends it."""

    def drained(self) -> None:  # noqa: B027  # most need not know
        """The connection has taken all that was queued. Called once after each `Session.watch_queue`."""

    def expire(self) -> None:  # noqa: B027  # some have no deadline
        """The client's deadline has passed."""


class Method(ABC):
    """What serves a path."""

    @abstractmethod
    def open(self, session: "ServerSession", stream_id: int, request: "Request") -> ServerStream: ...


class Request:
    """The head of a call."""

    __slots__ = ("encoding", "found", "headers", "timeout")

    def __init__(self, headers: Headers, found: dict[bytes, bytes], timeout: float, encoding: str) -> None:
        self.headers = headers
        self.found = found  # by name; the last of equal names
        self.timeout = timeout  # seconds, or NO_TIMEOUT
        self.encoding = encoding

    def deadline(self, loop: asyncio.AbstractEventLoop) -> float:
        """Of a call that begins now: on the loop's clock, or NO_TIMEOUT."""
        return NO_TIMEOUT if self.timeout == NO_TIMEOUT else loop.time() + self.timeout


@final
class Shared:
    """What all connections of a server share, and which connections there are."""

    def __init__(self, options: ServerOptions, method: Callable[[bytes], Method]) -> None:
        """method: finds what serves a path."""
        self.options = options
        self.method = method
        self.loop = asyncio.get_running_loop()
        self.flusher = Flusher(self.loop)
        self.deadlines = Deadlines(self.loop)
        self.http1: Http1 | None = None
        self.pages: Method | None = None  # serves what is not gRPC, over TLS
        self.calls_open = 0  # begun and not answered
        self.sessions: dict[ServerSession, None] = {}
        self.accepted: set[asyncio.Transport] = set()  # connections that may still turn out to be HTTP/1.1
        self.is_stopping = False
        self._versions: Counter[tuple[str, str]] = Counter()  # of sessions that have ended
        self._idle: asyncio.Future[None] | None = None

    async def wait_idle(self, seconds: float) -> None:
        """Until no stream is open, or the time is over."""
        if self._is_busy():
            self._idle = self.loop.create_future()
            await asyncio.wait([self._idle], timeout=seconds)

    def check_idle(self) -> None:
        """A stream or a connection has ended."""
        if self._idle is not None and not self._idle.done() and not self._is_busy():
            self._idle.set_result(None)

    def _is_busy(self) -> bool:
        return any(session.streams for session in self.sessions)

    def forget(self, session: "ServerSession") -> None:
        if session in self.sessions:
            del self.sessions[session]
            session.add_versions(self._versions)
        self.check_idle()

    def versions(self) -> Counter[tuple[str, str]]:
        """How many calls there were, by type (unary or stream) and by the API version that the client says it has."""
        found = Counter(self._versions)
        for session in self.sessions:
            session.add_versions(found)
        return found


@final
class ServerSession(Session):
    def __init__(self, shared: Shared) -> None:
        options = shared.options
        connection = engine.server_connection(
            streams_max=options.max_concurrent_streams,
            header_bytes_max=options.metadata_bytes_max,
            stream_window=options.stream_window_bytes,
            connection_window=options.connection_window_bytes,
        )
        super().__init__(
            shared.flusher, connection, options.keepalive_time_ms / 1000, options.keepalive_timeout_ms / 1000
        )
        self.shared = shared
        self.streams: dict[int, ServerStream] = {}
        self.streams_begun = 0  # how many of the calls were streams
        self._waiting: dict[int, ServerStream] = {}  # until what they have queued is taken
        self._ended: dict[int, None] = {}  # by us, since the last flush
        self._lingering: dict[int, None] = {}  # by us, before the last flush
        self._filter: AuthorityFilter | None = AuthorityFilter()
        # The headers of the last call, and what follows from them.
        self._headers: Headers = ()
        self._method: Method
        self._head: Request
        self._common_name: str | None = None
        self._calls = 0
        self._flushes = 0
        self._strikes = 0
        self._pinged = 0.0
        self._pings = 0
        self._said_bytes = 0  # what we had sent at the last ping, without answers to pings
        self._presence = Presence()
        self._settled_bytes = -1  # `sent_bytes` when the client had last acknowledged everything
        self._is_draining = False
        self.handlers = {
            engine.RequestReceived: self._request,  # type: ignore[dict-item]
            engine.DataReceived: self._data,  # type: ignore[dict-item]
            engine.StreamClosed: self._stream_closed,  # type: ignore[dict-item]
            engine.TrailersReceived: self._trailers,  # type: ignore[dict-item]
            engine.PingReceived: self._ping,  # type: ignore[dict-item]
            engine.PingAcknowledged: self._pong,  # type: ignore[dict-item]
        }

    def data_received(self, data: bytes) -> None:
        if self._filter is not None:
            data = self._filter.feed(data)
            if not self._filter.is_needed:
                self._filter = None
        super().data_received(data)

    # Events

    def _request(self, event: engine.RequestReceived) -> None:
        headers, stream_id = event.headers, event.stream_id
        # A client sends the same headers again and again, and comparing them costs a tenth of reading them.
        if headers != self._headers and not self._read_head(headers, stream_id, event.end_stream):
            return
        error = self._overload()
        if error is not None:
            self._refuse(stream_id, (*RESPONSE, *metadata.status_headers(error)), event.end_stream)
            return
        stream = self._method.open(self, stream_id, self._head)
        self.streams[stream_id] = stream
        if event.end_stream:
            stream.data(b"", True)

    def _read_head(self, headers: Headers, stream_id: int, has_ended: bool) -> bool:
        """Sets `_method` and `_head`. False when the call has been refused."""
        found = dict(headers)
        pages = self.shared.pages
        if pages is not None and not found.get(b"content-type", b"").startswith(metadata.CONTENT_TYPE) and self.is_tls:
            if metadata.size_of(headers) > self.shared.options.metadata_bytes_max:
                self._refuse(stream_id, ((b":status", b"431"),), has_ended)
                return False
            self._method, self._headers = pages, ()
            self._head = Request(headers, found, NO_TIMEOUT, IDENTITY)
            return True
        refused = self._refusal(headers, found)
        timeout = NO_TIMEOUT
        raw = found.get(b"grpc-timeout")
        if refused is None and raw is not None:
            try:
                timeout = metadata.decode_timeout(raw)
            except KvError as error:
                refused = (*RESPONSE, *metadata.status_headers(error))
        if refused is not None:
            self._refuse(stream_id, refused, has_ended)
            return False
        self._method = self.shared.method(found[b":path"])
        self._head = Request(headers, found, timeout, ENCODINGS[found.get(b"grpc-encoding", b"identity")])
        self._headers = headers
        return True

    def _data(self, event: engine.DataReceived) -> None:
        stream = self.streams.get(event.stream_id)
        if stream is not None:
            stream.data(event.data, event.end_stream)

    def _trailers(self, event: engine.TrailersReceived) -> None:
        """gRPC's clients send none, but trailers end the client's half all the same."""
        stream = self.streams.get(event.stream_id)
        if stream is not None:
            stream.data(b"", True)

    def _stream_closed(self, event: engine.StreamClosed) -> None:
        stream = self.streams.pop(event.stream_id, None)
        if self._waiting:
            self._waiting.pop(event.stream_id, None)
        if stream is not None:
            stream.closed()
            if self._is_draining and not self.streams:
                self.shared.check_idle()

    def _ping(self, event: engine.PingReceived) -> None:
        """libnghttp2 has queued the answer. A client that pings for no reason is told to go away (gRFC A8).

        Anything that we sent it since its last ping is a reason: clients measure the bandwidth with each piece of an
        answer.
        """
        now = self._loop.time()
        # Answers to pings that have not left yet make this too small, which gives no reason either.
        said = self.sent_bytes - PONG_BYTES * self._pings
        if said > self._said_bytes or now - self._pinged >= self.shared.options.ping_interval_min_ms / 1000:
            self._strikes = 0
        else:
            self._strikes += 1
        self._said_bytes = max(said, self._said_bytes)
        self._pings += 1
        self._pinged = now
        if self._strikes > PING_STRIKES_MAX:
            self.connection.send_goaway(engine.ErrorCode.ENHANCE_YOUR_CALM, debug_data=b"too_many_pings")
            self.flush()
            self.close("too many pings")

    def _pong(self, event: engine.PingAcknowledged) -> None:
        self.pong(event.opaque_data)
        if self._is_draining and event.opaque_data != KEEPALIVE:
            # All that the client sent before it heard our notice has arrived.
            self.connection.send_goaway()
            self.touch()

    # Refusals

    def _refusal(self, headers: Headers, found: dict[bytes, bytes]) -> Headers | None:
        """The whole answer to a call that reaches no method."""
        options = self.shared.options
        if sum(map(len, found.values())) > options.metadata_bytes_max // 2:
            size = metadata.size_of(headers)
            if size > options.metadata_bytes_max:
                text = f"grpc: received metadata size exceeds hard limit ({size} vs. {options.metadata_bytes_max})"
                return (*RESPONSE, *metadata.status_headers(KvError(Code.RESOURCE_EXHAUSTED, text)))
        if found.get(b":method") != b"POST":
            return ((b":status", b"405"), (b"allow", b"POST"))
        if not found.get(b"content-type", b"").startswith(metadata.CONTENT_TYPE):
            return ((b":status", b"415"),)
        encoding = found.get(b"grpc-encoding", b"identity")
        if encoding not in ENCODINGS:
            text = f"grpc: Decompressor is not installed for grpc-encoding {encoding.decode('latin-1')!r}"
            status = metadata.status_headers(KvError(Code.UNIMPLEMENTED, text))
            return (*RESPONSE, *status, (b"grpc-accept-encoding", ACCEPTED))
        try:
            found.get(API_VERSION, b"").decode()
        except UnicodeDecodeError:  # older etcds crash on it
            return (*RESPONSE, *metadata.status_headers(INVALID_CLIENT_API_VERSION))
        return None

    def _overload(self) -> KvError | None:
        shared = self.shared
        if shared.calls_open >= shared.options.pending_calls_max:
            return _TOO_MANY
        self._calls += 1
        is_due = self._calls % QUEUE_CHECK_CALLS == 0 or self.is_paused
        return _UNREAD if is_due and self._is_unread(shared.options.connection_queue_bytes_max) else None

    def _is_unread(self, bytes_max: int) -> bool:
        """Whether more than this waits for the client to read it. At twice as much the connection is ended.

        There is no time limit: as at etcd, a client may stop reading for as long as it likes.
        """
        queued = self.connection.queued_body_size() + STREAM_BYTES * len(self.streams)
        if queued > 2 * bytes_max:
            self._loop.call_soon(self.abort, "the client does not read what it is sent")
        return queued > bytes_max

    def _refuse(self, stream_id: int, head: Headers, has_ended: bool) -> None:
        if engine.headers_only(self.connection, stream_id, head) and not has_ended:
            self.linger(stream_id)

    @property
    def is_tls(self) -> bool:
        return self._transport is not None and self._transport.get_extra_info("ssl_object") is not None

    # For streams

    @property
    def common_name(self) -> str:
        if self._common_name is None:
            self._common_name = common_name(auth_context(self._transport))
        return self._common_name

    def watch_queue(self, stream_id: int, stream: ServerStream) -> None:
        """Call `stream.drained` once nothing is queued on it."""
        self._waiting[stream_id] = stream

    def linger(self, stream_id: int) -> None:
        """We have ended the stream and the client has not: reset it when our last frame has left."""
        self._ended[stream_id] = None

    def flushed(self) -> None:
        self._flushes += 1
        if self._flushes % QUEUE_CHECK_FLUSHES == 0:
            # Calls that came while nothing was queued may have been answered since.
            self._is_unread(self.shared.options.connection_queue_bytes_max)
        connection = self.connection
        if self._waiting:
            for stream_id, stream in list(self._waiting.items()):
                if not connection.queued_body_size(stream_id):
                    self._waiting.pop(stream_id, None)
                    stream.drained()
        if (self._ended or self._lingering) and not self.is_paused:
            for stream_id in list(self._lingering):
                if not connection.queued_body_size(stream_id):
                    engine.reset(connection, stream_id, engine.ErrorCode.NO_ERROR)
                    del self._lingering[stream_id]
                    self.touch()
            if self._ended:
                self._lingering.update(self._ended)
                self._ended.clear()
                self.touch()

    # The end

    def drain(self) -> None:
        """Take no new calls: a notice now, and GOAWAY when the client has heard it (RFC 9113 section 6.8)."""
        if self._is_draining or self.is_closed:
            return
        self._is_draining = True
        try:
            self.connection.send_shutdown_notice()
            self.connection.ping(b"drained\0")
        except engine.NGH2Error:
            return
        self.touch()

    def look(self, now: float) -> None:
        """Give up a client whose machine has vanished. The kernel is asked only about a client that is silent and has
        something left to acknowledge."""
        if self._heard > now - LOOK_SECONDS:
            self._presence.heard()
        elif self.sent_bytes != self._settled_bytes and self._transport is not None:
            if self._presence.has_vanished(self._transport, now):
                self.abort("the client's machine has vanished")
            elif not self._presence.is_owed:
                self._settled_bytes = self.sent_bytes

    def add_versions(self, total: Counter[tuple[str, str]]) -> None:
        """Adds the calls so far, all under the version that came with the last one."""
        if not self._calls:
            return
        told = self._head.found.get(API_VERSION, b"").decode("latin-1")
        version = told if _VERSION.fullmatch(told) else UNKNOWN
        for kind, calls in (("unary", self._calls - self.streams_begun), ("stream", self.streams_begun)):
            is_kept = (kind, version) in total or len(total) < VERSIONS_MAX
            total[kind, version if is_kept else UNKNOWN] += calls

    def lost(self, reason: str) -> None:
        self.shared.forget(self)
        streams, self.streams = self.streams, {}
        self._waiting.clear()
        for stream in streams.values():
            stream.closed()
