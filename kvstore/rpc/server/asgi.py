"""Pass non-gRPC requests over HTTP/2 to the ASGI application that also serves HTTP/1.1. This requires TLS.

Over TLS, curl and Go clients negotiate HTTP/2, so /health and /v3/ must work there too. Without TLS, HTTP/2 always
means gRPC. etcd does the same.
"""

import asyncio
from collections import deque
from typing import Any, Final, final
from urllib.parse import unquote

import structlog

from kvstore.errors import UPLOAD_DROPPED, KvError
from kvstore.rpc.http2.frames import Reason
from kvstore.rpc.server.base import CONNECTION_CLOSE, HANG_UP
from kvstore.rpc.server.connection.request_parsing import RequestHead
from kvstore.rpc.server.connection.routing import Method, ServerStream
from kvstore.rpc.server.session import ServerSession
from kvstore.rpc.wire.deadlines import NO_BUCKET
from kvstore.rpc.wire.framing import PART_BYTES
from kvstore.rpc.wire.metadata import Headers

log = structlog.get_logger(__name__)

# Maximum number of request body bytes that may be buffered before the application reads them.
UNREAD_BYTES_MAX: Final = 8 * 1024 * 1024
WRITE_AHEAD_BYTES: Final = 64 * 1024  # the application waits while more than this is queued
REQUEST_SECONDS: Final = 10.0  # a request is cancelled if its body makes no progress for this long


@final
class AsgiMethod(Method):
    def __init__(self, app: Any) -> None:
        self.app = app

    def open(self, session: ServerSession, stream_id: int, request: RequestHead) -> ServerStream:
        return AsgiStream(self.app, session, stream_id, request)


@final
class AsgiStream(ServerStream):
    """One HTTP request and its response."""

    def __init__(self, app: Any, session: ServerSession, stream_id: int, head: RequestHead) -> None:
        self._session: ServerSession | None = session  # None once the stream is closed
        self._stream_id = stream_id
        self._is_head_method = head.by_name.get(b":method") == b"HEAD"
        self._body: deque[tuple[bytes, bool]] = deque()  # unread chunks, each with whether more will follow
        self._body_bytes = 0
        self._changed = asyncio.Event()  # set when a chunk arrives or the stream closes
        self._drained = asyncio.Event()  # set when the send queue is empty or the stream closes
        self._response_headers: Headers | None = None  # sent with the first part of the body
        self._has_response_begun = False
        self._is_ended = False  # the server has finished or reset the stream

        shared = session.shared
        shared.calls_open += 1
        self._deadlines = shared.deadlines
        self._deadline_bucket = NO_BUCKET  # the handle with which the request body's timeout is removed
        self._start_body_timeout()
        self._task = shared.loop.create_task(self._run(app, _scope(session, head)))

    # ServerStream

    def on_data(self, data: bytes, is_last: bool) -> None:
        if self._is_ended:
            return
        self._body.append((data, not is_last))
        self._body_bytes += len(data)
        if not is_last:
            self._count_upload()
        self._changed.set()

        self._deadlines.remove(self, self._deadline_bucket)
        # After the response has begun, a streaming request has no timeout.
        if not is_last and not self._has_response_begun:
            self._start_body_timeout()
        if self._body_bytes > UNREAD_BYTES_MAX:
            self._reset(Reason.ENHANCE_YOUR_CALM)

    def drained(self) -> None:
        self._drained.set()

    def closed(self) -> None:
        session = self._session
        self._session = None
        if session is None:
            return
        self._deadlines.remove(self, self._deadline_bucket)
        session.shared.calls_open -= 1
        self._changed.set()
        self._drained.set()

    def stop(self, error: KvError) -> None:
        self._task.cancel()
        self._body.clear()
        self._reset(Reason.ENHANCE_YOUR_CALM if error is UPLOAD_DROPPED else Reason.CANCEL)

    def expire(self) -> None:
        self._reset(Reason.CANCEL)

    def _count_upload(self) -> None:
        """Count the unread part of the body against the upload memory budget. The application counts the rest."""
        if self._session is not None:
            self._session.uploads.set_bytes(self._stream_id, self._body_bytes + PART_BYTES * len(self._body))

    def _start_body_timeout(self) -> None:
        if self._session is not None:
            self._deadline_bucket = self._deadlines.add(self, self._session.shared.loop.time() + REQUEST_SECONDS)

    def _reset(self, code: Reason) -> None:
        self._is_ended = True
        session = self._session
        if session is not None:
            session.connection.streams.reset(self._stream_id, code)
            session.schedule_flush()

    # The application

    async def _run(self, app: Any, scope: dict[str, Any]) -> None:
        try:
            await app(scope, self._receive, self._send)
        except Exception:
            log.exception("HTTP handler failed")
        if not self._is_ended:
            self._reset(Reason.INTERNAL_ERROR)

    async def _receive(self) -> dict[str, Any]:
        while not self._body:
            if self._session is None or self._is_ended:
                return {"type": "http.disconnect"}
            self._changed.clear()
            await self._changed.wait()

        body, more = self._body.popleft()
        self._body_bytes -= len(body)
        self._count_upload()
        return {"type": "http.request", "body": body, "more_body": more}

    async def _send(self, message: dict[str, Any]) -> None:
        session = self._session
        if session is None or self._is_ended:
            return

        if message["type"] == "http.response.start":
            from email.utils import formatdate  # cheap, since the application has already imported it

            headers = list(message["headers"])
            if CONNECTION_CLOSE in headers:  # HTTP/2 forbids this header, and has GOAWAY instead
                headers.remove(CONNECTION_CLOSE)
                session.drain()
            date = formatdate(usegmt=True).encode()
            self._response_headers = ((b":status", b"%d" % message["status"]), *headers, (b"date", date))
            return

        body = b"" if self._is_head_method else message.get("body", b"")
        self._write(session, body, is_last=not message.get("more_body"))
        session.schedule_flush()
        while self._session is not None and session.outbox.queued_bytes_of(self._stream_id) > WRITE_AHEAD_BYTES:
            self._drained.clear()
            session.watch_queue(self._stream_id, self)
            await self._drained.wait()

    def _write(self, session: ServerSession, body: bytes, *, is_last: bool) -> None:
        outbox = session.outbox
        stream_id = self._stream_id
        if not self._has_response_begun:
            assert self._response_headers is not None, "a body before its head"
            self._has_response_begun = True
            self._deadlines.remove(self, self._deadline_bucket)
            if is_last and not body:
                self._is_ended = True
                outbox.end_stream(stream_id, self._response_headers)
                return
            outbox.send_headers(stream_id, self._response_headers)

        outbox.send_data(stream_id, body)
        if is_last:
            self._is_ended = True
            outbox.end_stream(stream_id)


def _scope(session: ServerSession, head: RequestHead) -> dict[str, Any]:
    by_name = head.by_name
    raw_path, _, query = by_name.get(b":path", b"/").partition(b"?")
    peer = session.transport.get_extra_info("peername") if session.transport is not None else None
    headers = [(name, value) for name, value in head.headers if not name.startswith(b":")]
    if b"host" not in by_name:
        headers.append((b"host", by_name.get(b":authority", b"")))
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.4"},
        "http_version": "2",
        "method": by_name.get(b":method", b"GET").decode("latin-1"),
        "scheme": "https",
        "path": unquote(raw_path.decode("latin-1")),
        "raw_path": raw_path,
        "query_string": query,
        "root_path": "",
        "headers": headers,
        "client": peer[:2] if isinstance(peer, tuple) else None,  # host and port; a Unix socket has neither
        "server": None,
        "state": {HANG_UP: session.drain},
    }
