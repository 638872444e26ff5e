"""The gRPC connection of the load generator, which takes less CPU time than a general client. nghttp2 does HTTP/2."""

import asyncio
import ssl
from collections.abc import Callable
from typing import Final, cast

from kvstore.rpc.client import nghttp2

WINDOW_BYTES: Final = 4 << 20  # how much the peer may send ahead, on a stream and on the connection
CANCEL: Final = 8  # HTTP/2's error code
HEADER_BYTES_MAX: Final = 1 << 16
MESSAGE_HEADER: Final = 5  # bytes in front of each message: a flag and the length
STATUS_UNKNOWN, STATUS_UNAVAILABLE = 2, 14  # gRPC's codes

Done = Callable[[int, bytes], None]  # status, response
Received = Callable[[bytes], None]
Ended = Callable[[int], None]


class CallFailedError(Exception):
    """A call whose status is not OK."""

    def __init__(self, path: str, status: int) -> None:
        super().__init__(f"{path}: gRPC status {status}")
        self.status = status


def framed(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


class Messages:
    """Splits the bytes of a stream into messages."""

    __slots__ = ("_buffer",)

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[bytes]:
        if not self._buffer and int.from_bytes(data[1:MESSAGE_HEADER], "big") == len(data) - MESSAGE_HEADER:
            return [data[MESSAGE_HEADER:]]  # nearly always the data are one whole message
        self._buffer += data
        found = []
        place = 0
        buffer = self._buffer
        while len(buffer) - place >= MESSAGE_HEADER:
            start = place + MESSAGE_HEADER
            end = start + int.from_bytes(buffer[place + 1 : start], "big")
            if end > len(buffer):
                break
            found.append(bytes(buffer[start:end]))
            place = end
        del buffer[:place]
        return found


class Stream:
    """An open call. It calls `received(message)` for each message, and `ended(status)` at the end unless cancelled."""

    __slots__ = ("_channel", "_id", "_messages", "ended", "received", "status")

    def __init__(self, channel: Channel, number: int, received: Received, ended: Ended) -> None:
        self._channel = channel
        self._id = number
        self.received = received
        self._messages = Messages()
        self.ended = ended
        self.status: int | None = None

    def send(self, message: bytes, *, last: bool = False) -> None:
        self._channel.send(self._id, framed(message), last)

    def cancel(self) -> None:
        self._channel.cancel(self._id)

    def data(self, data: bytes) -> None:
        for message in self._messages.feed(data):
            self.received(message)


class Channel(asyncio.Protocol):
    """A connection on which `call` and `ask` make unary calls, and `stream` opens streaming calls.

    Each turn of the event loop sends its data in one write. If the connection is lost, all open calls fail with
    UNAVAILABLE.
    """

    def __init__(self, scheme: str, authority: str) -> None:
        self._scheme = scheme.encode()
        self._authority = authority.encode()
        self._headers: dict[str, list[tuple[bytes, bytes]]] = {}
        self._streams: dict[int, Stream] = {}
        self._h2 = nghttp2.client_connection(
            header_bytes_max=HEADER_BYTES_MAX, stream_window=WINDOW_BYTES, connection_window=WINDOW_BYTES
        )
        self._loop = asyncio.get_running_loop()
        self._lost = self._loop.create_future()
        self._flush_due = False
        self._paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass of this type
        self._flush()

    def connection_lost(self, error: Exception | None) -> None:
        if not self._lost.done():
            self._lost.set_result(None)
        streams = self._streams
        self._streams = {}
        for stream in streams.values():
            stream.ended(STATUS_UNAVAILABLE)

    def call(self, path: str, message: bytes, done: Done) -> None:
        """Make a unary call, and pass its result to `done(status, response)`."""
        found: list[bytes] = []
        try:
            stream = self.stream(path, found.append, lambda status: done(status, found[0] if found else b""))
        except CallFailedError as error:
            self._loop.call_soon(done, error.status, b"")
            return
        stream.send(message, last=True)

    async def ask(self, path: str, message: bytes = b"", seconds: float = 30.0) -> bytes:
        """Make a unary call and return its response. Raises CallFailedError or TimeoutError."""
        answer: asyncio.Future[tuple[int, bytes]] = self._loop.create_future()

        def done(status: int, response: bytes) -> None:
            if not answer.done():  # a timeout cancels the future
                answer.set_result((status, response))

        self.call(path, message, done)
        status, response = await asyncio.wait_for(answer, seconds)
        if status:
            raise CallFailedError(path, status)
        return response

    def stream(self, path: str, received: Received, ended: Ended) -> Stream:
        if self._lost.done():
            raise CallFailedError(path, STATUS_UNAVAILABLE)
        headers = self._headers.get(path)
        if headers is None:
            headers = self._headers[path] = [
                (b":method", b"POST"),
                (b":scheme", self._scheme),
                (b":path", path.encode()),
                (b":authority", self._authority),
                (b"te", b"trailers"),
                (b"content-type", b"application/grpc"),
            ]
        number = nghttp2.open_stream(self._h2, headers)
        if not number:
            raise CallFailedError(path, STATUS_UNAVAILABLE)
        stream = self._streams[number] = Stream(self, number, received, ended)
        self._changed()
        return stream

    def send(self, number: int, data: bytes, last: bool) -> None:
        """Send bytes on a stream, unless the stream has already closed."""
        if number in self._streams:
            (nghttp2.send_last_data if last else nghttp2.send_data)(self._h2, number, data)
            self._changed()

    def cancel(self, number: int) -> None:
        if self._streams.pop(number, None) is not None:
            nghttp2.reset(self._h2, number, CANCEL)
            self._changed()

    @property
    def lost(self) -> bool:
        return self._lost.done()

    async def close(self) -> None:
        self._transport.abort()  # close() would wait for the peer's TLS shutdown
        await self._lost

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self._flush()

    def _changed(self) -> None:
        if not self._flush_due:
            self._flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        while True:
            for event in self._h2.events():
                self._event(event)
            # Sending causes events too: nghttp2 closes a stream that it refuses when it sends the reset.
            if self._paused or not (data := self._h2.data_to_send()):
                return
            self._transport.write(data)

    def data_received(self, data: bytes) -> None:
        try:
            self._h2.receive_data(data)
        except nghttp2.NGH2Error:
            self._transport.abort()
            return
        self._flush()

    def _event(self, event: nghttp2.Event) -> None:
        if isinstance(event, nghttp2.DataReceived):
            nghttp2.acknowledge(self._h2, event.stream_id, len(event.data))
            if (stream := self._streams.get(event.stream_id)) is not None and event.data:
                stream.data(event.data)
        elif isinstance(event, nghttp2.ResponseReceived | nghttp2.TrailersReceived):
            if (stream := self._streams.get(event.stream_id)) is not None:
                statuses = (int(value) for name, value in event.headers if name == b"grpc-status")
                stream.status = next(statuses, stream.status)
        elif isinstance(event, nghttp2.StreamClosed):
            if (stream := self._streams.pop(event.stream_id, None)) is not None:
                stream.ended(STATUS_UNKNOWN if stream.status is None else stream.status)
        elif isinstance(event, nghttp2.GoAwayReceived | nghttp2.ConnectionClosed):
            self._transport.close()


async def dial(url: str, context: ssl.SSLContext | None = None) -> Channel:
    """Connects to http://host:port, or to https://host:port with this context."""
    scheme, _, authority = url.partition("://")
    host, _, port = authority.rpartition(":")
    _, channel = await asyncio.get_running_loop().create_connection(
        lambda: Channel(scheme, authority), host, int(port), ssl=context if scheme == "https" else None
    )
    return channel
