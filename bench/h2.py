"""A gRPC connection of the load generator for small unary calls, with as little CPU as Python allows.

A general client needs more CPU per call than the servers do, so on a small machine the benchmark would measure the
client. This connection encodes the headers of a method once, and reads only the frame headers and the status of a
response. It tells the peer to use no header table, so equal trailers are equal bytes and are decoded only once. A call
costs about half as much as with `bench.channel`.

There is no flow control: the requests in flight must fit into HTTP/2's initial window of 64 KiB, which is asserted. Use
`bench.channel` for larger requests.
"""

import asyncio
import functools
import ssl
import struct
from collections.abc import Callable
from typing import Final, cast

from kvstore.rpc.client import nghttp2

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA = 0
HEADERS = 1
RST_STREAM = 3
SETTINGS = 4
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
END_STREAM = 1
END_HEADERS = 4
ACK = 1
WINDOW_START = 65535  # of the connection; settings cannot change it (RFC 9113 section 6.9.2)
WINDOW_BIG = 2**30
FRAME_MAX = 16_384  # bytes, which every peer accepts
FRAME = struct.Struct(">HBBBI")
DATA_HEAD = struct.Struct(">HBBBIBI")  # a frame's and a message's header
MESSAGE_HEADER: Final = 5  # bytes in front of each message: a flag and the length
STATUS_OK, STATUS_UNKNOWN, STATUS_UNAVAILABLE = 0, 2, 14  # gRPC's codes

Done = Callable[[int, bytes], None]  # status, response


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return FRAME.pack(len(payload) >> 8, len(payload) & 0xFF, kind, flags, stream) + payload


def text(value: str) -> bytes:
    """A string in HPACK without Huffman coding; shorter than 127 bytes."""
    assert len(value) < 127
    return bytes([len(value)]) + value.encode()


def header_block(scheme: str, authority: str, path: str) -> bytes:
    """The headers of a gRPC call in HPACK (RFC 7541), without entries in the peer's table."""
    return b"".join(
        [
            b"\x83",  # :method POST
            b"\x87" if scheme == "https" else b"\x86",  # :scheme
            b"\x04" + text(path),
            b"\x01" + text(authority),
            b"\x0f\x10" + text("application/grpc"),  # content-type is name 31: 15 + 16
            b"\x00" + text("te") + text("trailers"),
        ]
    )


@functools.lru_cache(maxsize=1024)
def status_in(block: bytes) -> int:
    """Return the grpc-status in a response's last header block. A response without a message has only that block."""
    headers = frame(HEADERS, END_HEADERS, 1, b"\x88")  # :status 200
    last = frame(HEADERS, END_HEADERS | END_STREAM, 1, block)
    for answer in (headers + last, last):
        status = _decoded(answer)
        if status is not None:
            return status
    return STATUS_UNKNOWN


def _decoded(answer: bytes) -> int | None:
    decoder = nghttp2.client_connection(
        header_bytes_max=1 << 16, stream_window=WINDOW_START, connection_window=WINDOW_START
    )
    request = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]
    nghttp2.open_stream(decoder, request)
    decoder.data_to_send()
    decoder.receive_data(frame(SETTINGS, 0, 0) + answer)
    found = None
    for event in decoder.events():
        if isinstance(event, nghttp2.ResponseReceived | nghttp2.TrailersReceived):
            found = status_of(event.headers, found)
    return found


def status_of(headers: nghttp2.Headers, default: int | None = None) -> int | None:
    """Return the grpc-status in these headers or trailers, or `default`."""
    return next((int(value) for name, value in headers if name == b"grpc-status"), default)


class Connection(asyncio.Protocol):
    """A connection whose `call(path, message, done)` passes its result to `done(status, response)`.

    Each turn of the event loop sends its data in one write. If the connection is lost, all open calls fail with
    UNAVAILABLE.
    """

    def __init__(self, scheme: str, authority: str) -> None:
        self._scheme = scheme
        self._authority = authority
        self._blocks: dict[str, bytes] = {}
        self._stream = 1
        self._calls: dict[int, Done] = {}
        self._answers: dict[int, bytes | bytearray] = {}  # by stream: the data so far, with the message header
        self._out: list[bytes] = []
        self._buffer = b""
        self._send_window = WINDOW_START
        self._received = 0  # bytes of DATA since the last window update
        self._loop = asyncio.get_running_loop()
        self._lost = self._loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass of this type
        # No header table, so that equal headers are equal bytes. No server push. Windows too large to block the server.
        settings = struct.pack(">HIHIHI", 1, 0, 2, 0, 4, WINDOW_BIG)
        update = frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_BIG))
        self._transport.write(PREFACE + frame(SETTINGS, 0, 0, settings) + update)

    def connection_lost(self, error: Exception | None) -> None:
        self._answers.clear()
        for stream in list(self._calls):
            self._finish(stream, STATUS_UNAVAILABLE)
        if not self._lost.done():
            self._lost.set_result(None)

    def call(self, path: str, message: bytes, done: Done) -> None:
        """Start a unary call."""
        if self._lost.done():
            self._loop.call_soon(done, STATUS_UNAVAILABLE, b"")
            return
        block = self._blocks.get(path)
        if block is None:
            block = self._blocks[path] = header_block(self._scheme, self._authority, path)
        stream = self._stream
        self._stream += 2
        size = len(message) + MESSAGE_HEADER
        assert size <= FRAME_MAX, "a request is one frame here: bench.channel takes larger ones"
        self._send_window -= size
        assert self._send_window >= 0, "more in flight on one connection than its window: use more connections"
        if not self._out:
            self._loop.call_soon(self._flush)
        self._out += [
            FRAME.pack(len(block) >> 8, len(block) & 0xFF, HEADERS, END_HEADERS, stream),
            block,
            DATA_HEAD.pack(size >> 8, size & 0xFF, DATA, END_STREAM, stream, 0, size - MESSAGE_HEADER),
            message,
        ]
        self._calls[stream] = done

    async def close(self) -> None:
        self._transport.abort()  # close() would wait for the peer's TLS shutdown
        await self._lost

    def _flush(self) -> None:
        if not self._transport.is_closing():  # uvloop raises on a write to a closing transport
            self._transport.write(b"".join(self._out))
        self._out.clear()

    def data_received(self, data: bytes) -> None:
        data = self._buffer + data if self._buffer else data
        place = 0
        end = len(data)
        while end - place >= 9:
            high, low, kind, flags, stream = FRAME.unpack_from(data, place)
            start = place + 9
            stop = start + (high << 8 | low)
            if stop > end:
                break
            place = stop
            if kind == HEADERS:
                if flags & END_STREAM:
                    self._finish(stream, status_in(data[start:stop]))
            elif kind == DATA:
                self._data(stream, flags, data[start:stop])
            else:
                self._control(kind, flags, stream, data[start:stop])
        self._buffer = data[place:]

    def _data(self, stream: int, flags: int, payload: bytes) -> None:
        before = self._answers.get(stream)
        if before is None:
            self._answers[stream] = payload
        elif isinstance(before, bytearray):
            before += payload
        else:
            self._answers[stream] = bytearray(before + payload)  # a large response: the rest is appended in place
        self._received += len(payload)
        if self._received > WINDOW_BIG // 2:
            self._transport.write(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", self._received)))
            self._received = 0
        if flags & END_STREAM:
            self._finish(stream, STATUS_UNKNOWN)  # no trailers

    def _control(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == WINDOW_UPDATE and stream == 0:
            self._send_window += int.from_bytes(payload, "big")
        elif kind in {SETTINGS, PING} and not flags & ACK:
            self._transport.write(frame(kind, ACK, 0, payload if kind == PING else b""))
        elif kind == RST_STREAM:
            self._finish(stream, STATUS_UNAVAILABLE)
        elif kind == GOAWAY:
            self._transport.close()

    def _finish(self, stream: int, status: int) -> None:
        done = self._calls.pop(stream, None)
        if done is not None:
            answer = self._answers.pop(stream, b"")[MESSAGE_HEADER:]
            done(status, answer if isinstance(answer, bytes) else bytes(answer))


async def dial(url: str, context: ssl.SSLContext | None = None) -> Connection:
    """A connection to http://host:port, or to https:// with a context."""
    scheme, _, authority = url.partition("://")
    host, _, port = authority.rpartition(":")
    _, connection = await asyncio.get_running_loop().create_connection(
        lambda: Connection(scheme, authority), host, int(port), ssl=context if scheme == "https" else None
    )
    return connection
