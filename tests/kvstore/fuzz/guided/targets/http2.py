"""Fuzzes the gRPC server, from HTTP/2 frames to handlers.

Each piece of an input is a frame: one byte each for type, flags and stream, and then the payload. The connection must
report the same events however the bytes are split into reads. The server must write valid frames, and release all
resources after the client disconnects.
"""

import gzip
from functools import partial
from typing import Any

import hpack

from kvstore.common.memory_budget import ResponseBudget
from kvstore.rpc.http2 import frames
from kvstore.rpc.http2.connection import BANDWIDTH_PING, Connection
from kvstore.rpc.http2.frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_PREFIX,
    FRAME_PREFIX_BYTES,
    HEADERS,
    RST_STREAM,
)
from kvstore.rpc.http2.headers import CallHeaders
from kvstore.rpc.http2.hpack import encode
from kvstore.rpc.options import ServerOptions
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.native import NativeServer
from kvstore.rpc.server.session import ServerSession
from kvstore.rpc.wire import framing
from tests.kvstore.fuzz.guided.support import CUT, Responder, Wire, chunks, run

MODULES = (
    *(
        f"kvstore.rpc.http2.{name}"
        for name in ("connection", "fields", "frames", "headers", "key_header", "outbox", "payloads", "streams")
    ),
    *(
        f"kvstore.rpc.server.{name}"
        for name in (
            "connection.request_parsing",
            "session",
            "fast_path.caller",
            "fast_path.unary_calls",
            "fast_path.bidi_streams",
        )
    ),
    "kvstore.rpc.wire.framing",
)
WORDS = (BANDWIDTH_PING, b"\x7f\xff\xff\xff", encode([(b"grpc-timeout", b"1n")]), encode([(b"content-length", b"7")]))

RAW = 0xFF  # a pseudo frame type: the rest of the piece is sent without a frame header
NEXT_READ = 0xFE  # a pseudo frame type: starts a new read, so the server responds first


def seeds() -> list[bytes]:
    def request(path: bytes, *more: tuple[bytes, bytes]) -> bytes:
        start = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", path)]
        return encode([*start, (b"content-type", b"application/grpc"), *more])

    call = request(b"/s/Call", (b"grpc-timeout", b"9S"), (b"a-bin", b"YQ"), (b"client-api-version", b"3.7"))
    chat = request(b"/s/Chat", (b"grpc-encoding", b"gzip"))
    hello = framing.frame(b"hello")
    zipped = b"\1" + framing.frame(gzip.compress(bytes(40_000), mtime=0))[1:]  # the first byte flags compression
    sessions = [
        [(HEADERS, END_HEADERS, 1, call), (DATA, END_STREAM, 1, hello), (frames.PING, 0, 0, BANDWIDTH_PING)],
        [
            (HEADERS, frames.PADDED | frames.HAS_PRIORITY, 1, b"\1\0\0\0\0\7" + chat[:9] + b"\0"),
            (CONTINUATION, END_HEADERS, 1, chat[9:]),
            (DATA, 0, 1, zipped * 2 + hello[:7]),
            (NEXT_READ, 0, 0, b""),
            (DATA, frames.PADDED, 1, b"\1" + hello[7:] + b"\0"),
            (frames.WINDOW_UPDATE, 0, 0, frames.uint32(70_000)),
            (frames.WINDOW_UPDATE, 0, 1, frames.uint32(70_000)),
            (HEADERS, END_HEADERS | END_STREAM, 1, b""),
        ],
        [
            (frames.SETTINGS, 0, 0, b"\0\4\0\0\0\3\0\1\0\0\0\0"),
            (HEADERS, END_HEADERS, 1, request(b"/s/Call", (b"content-length", b"10"))),
            (DATA, 0, 1, hello[:3]),
            (DATA, END_STREAM, 1, hello[3:]),
            (NEXT_READ, 0, 0, b""),
            (HEADERS, END_HEADERS, 3, chat),
            (RST_STREAM, 0, 3, frames.uint32(8)),
            (frames.GOAWAY, 0, 0, bytes(8)),
        ],
    ]
    return [CUT.join(bytes(head) + payload for *head, payload in session) for session in sessions]


def check(data: bytes) -> bool:
    reads = [frames.frame(frames.SETTINGS, 0, 0, b"")]
    for piece in data.split(CUT):
        kind, flags, stream_id = piece[:3].ljust(3, b"\0")
        if kind == NEXT_READ:
            reads.append(b"")
        else:
            reads[-1] += piece[1:] if kind == RAW else frames.frame(kind, flags, stream_id, piece[3:])
    assert _Events(reads).events == _Events(chunks(b"".join(reads), 5 + len(data) % 50)).events
    return DATA in _check_output(run(_serve(reads)))


def _options(**more: Any) -> ServerOptions:
    """Return server options whose limits are low enough for a short input to reach them."""
    return ServerOptions(
        max_concurrent_streams=4, metadata_bytes_max=1000, stream_window_bytes=1000, pending_calls_max=3, **more
    )


class _Events:
    """Records the events that a connection reports and the bytes that it sends for the given reads."""

    def __init__(self, reads: list[bytes]) -> None:
        self.events: list[object] = []
        connection = Connection(_options(), lambda: 0.0)
        try:
            for data in filter(None, reads):
                connection.receive(data, self)
        except frames.Violation as violation:
            self.events.append(str(violation))
        self.events.append(connection.take_output())

    def on_request(self, stream_id: int, head: CallHeaders) -> None:
        self.events.append((stream_id, head.fields.headers, head.timeout, head.key))

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        self.events.append((stream_id, data, is_last))

    def on_ping(self) -> None:
        self.events.append("ping")

    def on_pong(self, opaque: bytes) -> None:
        self.events.append(opaque)


def _echo(calls: list[Call]) -> None:
    for call in calls:
        assert all(isinstance(name, str) for name in call.metadata)
        call.reply(call.request)


async def _serve(reads: list[bytes]) -> bytes:
    responses = ResponseBudget(100_000)
    uploads = ResponseBudget(2000)
    server = NativeServer(_options(responses=responses, uploads=uploads))
    server.add_calls("/s/Call", _echo)
    server.add_stream("/s/Chat", partial(Responder, bytes))
    server._server.add_generic_rpc_handlers((server._fallback,))
    written = await Wire(ServerSession(server._shared)).exchange(reads)
    assert (server._shared.calls_open, responses.used, uploads.used) == (0, 0, 0)
    return written


def _check_output(written: bytes) -> set[int]:
    """Assert that the server wrote a valid sequence of frames, and return their types."""
    kinds = set()
    begun = set()
    ended = set()
    at = 0
    while at < len(written):
        first, flags, stream_id = FRAME_PREFIX.unpack_from(written, at)
        size, kind = divmod(first, 256)
        at += FRAME_PREFIX_BYTES + size
        assert size <= frames.PAYLOAD_BYTES_MAX
        kinds.add(kind)
        if kind == HEADERS:
            headers = hpack.Decoder().decode(written[at - size : at])
            assert (headers[0][0] == ":status") == (stream_id not in begun)
            begun.add(stream_id)
        if kind in (HEADERS, DATA):
            assert stream_id in begun - ended
        if kind == RST_STREAM or (kind in (HEADERS, DATA) and flags & END_STREAM):
            ended.add(stream_id)
    assert at == len(written)
    return kinds
