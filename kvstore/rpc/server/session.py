"""The server's side of a connection: who calls, which method it is, and the streams under way.

on_request -> Shared.method(path) -> method.open(...) -> a ServerStream in `streams`
on_data    -> stream.data(...)
at its end -> stream.closed()       once for every stream, whatever ended it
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
from kvstore.rpc.http2.frames import Reason, Violation
from kvstore.rpc.http2.headers import Head
from kvstore.rpc.options import ServerOptions
from kvstore.rpc.server.certificates import auth_context
from kvstore.rpc.server.generated import common_name
from kvstore.rpc.server.interface import Http1
from kvstore.rpc.server.request_parsing import API_VERSION, Request, failure, is_grpc, refusal
from kvstore.rpc.server.tcp_liveness import LOOK_SECONDS, Presence
from kvstore.rpc.wire.deadlines import Deadlines
from kvstore.rpc.wire.headers import Headers
from kvstore.rpc.wire.session import KEEPALIVE, Flusher, Session

UNKNOWN: Final = "unknown"
VERSIONS_MAX: Final = 100  # remembered of clients that have gone, since clients may send any version they like
PING_STRIKES_MAX: Final = 2  # as gRPC's servers
PONG_BYTES: Final = 17  # the answer to a ping
STREAM_BYTES: Final = 4096  # roughly what an open stream costs, or one whose end the client has not read
QUEUE_CHECK_CALLS: Final = 64  # a connection's queue is checked after so many calls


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
        """The server ends it. What it holds of an incomplete request must be freed at once."""

    def drained(self) -> None:  # noqa: B027  # most need not know
        """The connection has taken all that was queued. Called once after each `Session.watch_queue`."""

    def expire(self) -> None:  # noqa: B027  # some have no deadline
        """The client's deadline has passed."""


class Method(ABC):
    """What serves a path."""

    @abstractmethod
    def open(self, session: "ServerSession", stream_id: int, request: Request) -> ServerStream: ...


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
        self.calls_max = options.pending_calls_max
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
        super().__init__(shared.flusher, options.keepalive_time_ms / 1000, options.keepalive_timeout_ms / 1000)
        self.connection = Connection(options, shared.loop.time, self.touch)
        self.outbox = self.connection.outbox
        self.shared = shared
        self.streams: dict[int, ServerStream] = {}
        self.uploads: dict[int, Backlog] = {}  # of the streams that hold a part of a request
        self.unanswered = 0  # hot unary calls
        self.streams_begun = 0  # how many of the calls were streams
        self._waiting: dict[int, ServerStream] = {}  # until what they have queued is taken
        # The head of the last call, and what follows from it.
        self._last: Head | None = None
        self._method: Method
        self._head: Request
        self._common_name: str | None = None
        self._calls = 0
        self._strikes = 0
        self._pinged = 0.0
        self._pings = 0
        self._said_bytes = 0  # what we had sent at the last ping, without answers to pings
        self._presence = Presence()
        self._settled_bytes = -1  # `sent_bytes` when the client had last acknowledged everything
        self._is_draining = False

    # For Session

    def receive(self, data: bytes) -> None:
        if self.is_closed:
            return
        try:
            self.connection.receive(data, self)
        except Violation as violation:
            self.connection.go_away(violation.reason, str(violation))
            self.flush()
            (self.abort if self.is_paused else self.close)(str(violation))
            return
        if self.connection.closed:
            self._close_streams()
        if self.outbox.has_more or self.connection.is_over:
            self.touch()

    def send_all(self) -> None:
        connection, outbox = self.connection, self.outbox
        has_room = not self.is_paused
        while has_room and outbox.has_more:
            has_room = self.write(connection.take())
        if connection.closed:
            self._close_streams()
        if outbox.queued_bytes:
            # Calls that came while nothing was queued may have been answered since.
            self._is_unread(self.shared.options.connection_queue_bytes_max)
        if self._waiting:
            waiting, self._waiting = self._waiting, {}
            for stream_id, stream in waiting.items():
                if outbox.queued(stream_id):
                    self._waiting[stream_id] = stream
                elif stream_id in self.streams:
                    stream.drained()
        if connection.is_over:
            self.close("no stream is left")

    def ping(self, opaque: bytes) -> None:
        self.connection.ping(opaque)

    def _close_streams(self) -> None:
        closed, self.connection.closed = self.connection.closed, []
        if self.uploads:
            for stream_id in closed:
                self.hold(stream_id, 0)
        for stream_id in closed:
            if self._waiting:
                self._waiting.pop(stream_id, None)
            stream = self.streams.get(stream_id)
            if stream is not None:
                del self.streams[stream_id]
                stream.closed()
        if self._is_draining and not self.streams:
            self.shared.check_idle()

    # Receiver

    def on_request(self, stream_id: int, head: Head) -> None:
        refused = (None if head is self._last else self._read_head(head)) or self._overload()
        if refused is None:
            self.streams[stream_id] = self._method.open(self, stream_id, self._head)
        else:
            self.outbox.end(stream_id, refused)

    def _read_head(self, head: Head) -> Headers | None:
        """Sets `_method` and `_head`, or returns the whole answer."""
        fields, pages = head.fields, self.shared.pages
        last, self._last = self._last, None
        if last is None or last.fields is not fields:
            if pages is not None and not is_grpc(fields) and self.is_tls:
                self._method, self._head = pages, Request(fields, None)
                return ((b":status", b"431"),) if fields.size > self.shared.options.metadata_bytes_max else None
            refused = refusal(fields, self.shared.options.metadata_bytes_max)
            if refused is not None:
                return refused
            self._method = self.shared.method(fields.found[b":path"])
        try:
            self._head = Request(fields, head.timeout)
        except KvError as error:
            return failure(error)
        self._last = head
        return None

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        stream = self.streams.get(stream_id)
        if stream is not None:
            stream.data(data, is_last)

    def on_ping(self) -> None:
        """Its answer is queued. A client that pings for no reason is told to go away (gRFC A8).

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
            raise Violation("too_many_pings", Reason.ENHANCE_YOUR_CALM)

    def on_pong(self, opaque: bytes) -> None:
        self.pong(opaque)
        if self._is_draining and opaque != KEEPALIVE:
            self.connection.go_away()  # all that the client sent before it heard our notice has arrived

    # Refusals

    def _overload(self) -> Headers | None:
        shared = self.shared
        if shared.calls_open >= shared.calls_max:
            return failure(_TOO_MANY)
        self._calls += 1
        is_due = self._calls % QUEUE_CHECK_CALLS == 0 or self.is_paused
        return failure(_UNREAD) if is_due and self._is_unread(shared.options.connection_queue_bytes_max) else None

    def _is_unread(self, bytes_max: int) -> bool:
        """Whether more than this waits for the client to read it. At twice as much the connection is ended.

        There is no time limit here: as at etcd, a client may stop reading until the member needs the memory.
        """
        queued = self.outbox.queued_bytes + STREAM_BYTES * len(self.streams)
        if queued > 2 * bytes_max:
            self._loop.call_soon(self.abort, "the client does not read what it is sent")
        return queued > bytes_max

    @property
    def is_tls(self) -> bool:
        return self._transport is not None and self._transport.get_extra_info("ssl_object") is not None

    # For streams

    @property
    def common_name(self) -> str:
        if self._common_name is None:
            self._common_name = common_name(auth_context(self._transport))
        return self._common_name

    def answered(self, stream_id: int) -> None:
        """A hot unary call has its answer in the outbox."""
        if not self.unanswered:
            self.hurry()
            closed = self.connection.closed
            is_all = len(closed) == 1 and closed[0] == stream_id and not self.outbox.has_more
            if is_all and not (self._waiting or self.connection.is_over):
                self._close_streams()  # which is all that a flush would do
                return
        self.touch()

    def hurry(self) -> None:
        """The client has all that it waits for: it can read that while we answer the others.

        Unlike a flush this calls nobody back, so the session must be touched as well.
        """
        if not self.is_paused and self.outbox.framed_bytes:
            try:
                self.write(self.connection.take())
            except (OSError, RuntimeError) as error:  # our caller may be applying an entry, which must not fail
                self._loop.call_soon(self.abort, str(error))

    def hold(self, stream_id: int, size: int) -> None:
        """The stream now holds so many bytes of an incomplete request. This may stop other streams, never this one."""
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
        self._waiting[stream_id] = stream

    # The end

    def drain(self) -> None:
        """Take no new calls: a notice now, and GOAWAY when the client has heard it (RFC 9113 section 6.8)."""
        if self._is_draining or self.is_closed:
            return
        self._is_draining = True
        self.connection.give_notice()
        self.ping(b"drained\0")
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
        for stream_id in list(self.uploads):
            self.hold(stream_id, 0)
        self.connection.discard()
        for stream in streams.values():
            stream.closed()
