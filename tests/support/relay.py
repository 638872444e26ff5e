"""An HTTP/2 relay that ends or stalls connections on demand, in each way in which a proxy or a NAT can.

It runs on the event loop that starts it. It decodes and encodes the server's headers anew, so that it can drop them.
"""

import asyncio
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import hpack

DATA = 0
HEADERS = 1
RST_STREAM = 3
GOAWAY = 7
WINDOW_UPDATE = 8
END_STREAM = 0x1
END_HEADERS = 0x4
PRIORITY = 0x20
CANCEL = 8
PREFACE_BYTES = 24
STALL_SECONDS = 2.5  # longer than a client waits before it tries another connection

WAYS = (
    *(f"reset-{code}" for code in (*range(14), 255)),
    *(f"http-{status}" for status in (404, 500, 502, 503, 504)),
    "no-trailers",
    "cut-message",
    "goaway",
    "goaway-error",
    "close",
    "tcp-reset",
    "silence",
    "stall",
)
# The frame of a call in whose place the relay strikes: the first request, the first response, or the frame after that.
MOMENTS = ("request", "response", "later")


def frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload


@dataclass
class Call:
    path: str
    headers: list | None = None  # the response's headers, which are held back until its first message
    has_begun: bool = False  # whether the client has received the headers
    responses: int = 0


class Relay:
    """Use it with `async with`. `at` is its address. If `listener` is given, the relay accepts on that socket."""

    def __init__(self, target, listener=None):
        host, port = target.rsplit(":", 1)
        self.target = (host, int(port))
        self.strikes = 0
        self.links = set()
        self._listener = listener or socket.create_server(("127.0.0.1", 0))
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 * 1024)
        self.at = "{}:{}".format(*self._listener.getsockname())
        self._armed = None
        self._tasks = set()

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._serve, sock=self._listener)
        return self

    async def __aexit__(self, *_):
        self._server.close()
        for link in list(self.links):
            link.close()
        # A connection with unsent data stays open until its peer reads, which a failed test's client never does.
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks)

    def arm(self, way, moment, methods):
        """Strike once, at that moment of the next call whose path ends with one of `methods`."""
        self._armed = (way, moment, methods)

    def strike(self, link, way):
        self.strikes += 1
        link.strike(way)

    def strikes_now(self, link, call, moment):
        if self._armed is None or self._armed[1] != moment or not call.path.endswith(self._armed[2]):
            return False
        way = self._armed[0]
        self._armed = None
        self.strike(link, way)
        return way != "stall"  # a stalled frame is delivered late

    async def _serve(self, reader, writer):
        self._tasks.add(asyncio.current_task())
        try:
            with suppress(OSError, TimeoutError, asyncio.CancelledError):
                async with asyncio.timeout(5):
                    server = await asyncio.open_connection(*self.target)
                link = Link(self, (reader, writer), server)
                self.links.add(link)
                if not self._server.is_serving():
                    link.close()
                await asyncio.gather(link.forward(is_request=True), link.forward(is_request=False))
                self.links.discard(link)
        finally:
            writer.close()
            self._tasks.discard(asyncio.current_task())


class Link:
    """A client's connection, and the relay's connection to the server on its behalf."""

    def __init__(self, relay, client, server):
        self.calls = {}  # the open ones, by stream
        self.is_silent = False
        self._relay = relay
        (self._from_client, self._client), (self._from_server, self._server) = client, server
        self._requests = hpack.Decoder()
        self._responses = hpack.Decoder()
        self._encoder = hpack.Encoder()
        self._stalled_until = 0.0

    def close(self):
        self._client.close()
        self._server.close()

    async def forward(self, *, is_request):
        reader, writer = (self._from_client, self._server) if is_request else (self._from_server, self._client)
        with suppress(OSError, asyncio.IncompleteReadError):
            if is_request:
                writer.write(await reader.readexactly(PREFACE_BYTES))
            while True:
                head = await reader.readexactly(9)
                parts = (*struct.unpack(">BBI", head[3:]), await reader.readexactly(int.from_bytes(head[:3], "big")))
                frames = b"".join(self._request(*parts) if is_request else self._response(*parts))
                if (stall := self._stalled_until - asyncio.get_running_loop().time()) > 0:
                    await asyncio.sleep(stall)
                if not (self.is_silent or writer.is_closing()):
                    writer.write(frames)
        if is_request or not self.is_silent:
            self.close()

    def _request(self, kind, flags, stream, payload) -> Iterator[bytes]:
        if kind == HEADERS:
            self.calls[stream] = Call(dict(self._requests.decode(payload[5 * bool(flags & PRIORITY) :]))[":path"])
        elif kind == RST_STREAM:
            self.calls.pop(stream, None)
        elif kind == DATA and (stream not in self.calls or self._strikes(stream, "request")):
            self._discard(payload, self._client)
            return
        yield frame(kind, flags, stream, payload)

    def _response(self, kind, flags, stream, payload) -> Iterator[bytes]:
        headers = self._responses.decode(payload, raw=True) if kind == HEADERS else None
        call = self.calls.get(stream)
        if kind not in (DATA, HEADERS):
            if kind == RST_STREAM:
                self.calls.pop(stream, None)
            yield frame(kind, flags, stream, payload)
        elif call is not None and kind == HEADERS and not flags & END_STREAM:
            call.headers = headers
        elif call is None or self._strikes(stream, "later" if call.responses else "response"):
            self._discard(payload * (kind == DATA), self._server)
        else:
            call.responses += 1
            yield self._begin(stream, call)
            yield frame(kind, flags, stream, payload if headers is None else self._encoder.encode(headers))
            if flags & END_STREAM:
                del self.calls[stream]

    def _strikes(self, stream, moment):
        return self._relay.strikes_now(self, self.calls[stream], moment)

    def _discard(self, data, sender):
        """Give the sender back the flow-control window of data that is not forwarded."""
        if data and not (self.is_silent or sender.is_closing()):
            sender.write(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", len(data))))

    def _begin(self, stream, call, headers=((":status", "200"), ("content-type", "application/grpc"))):
        if call.has_begun or (call.headers is None and stream in self.calls):
            return b""
        call.has_begun = True
        return frame(HEADERS, END_HEADERS, stream, self._encoder.encode(call.headers or headers))

    def strike(self, way):
        if self.is_silent or self._client.is_closing():
            return
        if way == "stall":
            self._stalled_until = asyncio.get_running_loop().time() + STALL_SECONDS
        elif way == "silence":
            self.is_silent = True
            self._client.transport.pause_reading()  # once the buffers are full, nothing is acknowledged, as after a NAT
        elif way in ("goaway", "goaway-error", "close", "tcp-reset"):
            if way == "tcp-reset":
                linger = struct.pack("ii", 1, 0)
                self._client.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            elif way != "close":
                self._client.write(frame(GOAWAY, 0, 0, struct.pack(">II", 2**31 - 1, 2 * (way != "goaway"))))
            self.close()
        else:
            calls = self.calls
            self.calls = {}
            for stream, call in calls.items():
                self._server.write(frame(RST_STREAM, 0, stream, struct.pack(">I", CANCEL)))
                self._client.write(self._ending(way, stream, call))

    def _ending(self, way, stream, call):
        kind, _, number = way.partition("-")
        if kind == "http" and not call.has_begun:
            call.headers = [(":status", number), ("content-type", "text/html")]
            return self._begin(stream, call) + frame(DATA, END_STREAM, stream, b"<h1>The upstream server failed</h1>")
        if kind in ("http", "reset"):  # it is too late for a status once the response has begun
            return frame(RST_STREAM, 0, stream, struct.pack(">I", int(number) if kind == "reset" else 2))
        return self._begin(stream, call) + frame(DATA, END_STREAM, stream, b"\0\0\0\0\x09cut" * (kind == "cut"))
