"""Tests HTTP/1.1 on the gRPC port and on a separate port, on both event loops, with and without TLS."""

import asyncio
import contextlib
import json
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import uvloop

from kvstore.common.memory_budget import ResponseBudget
from kvstore.rpc.server.http1 import Http1Handover, Http1Limits, Http1Listener
from kvstore.rpc.server.http1.pieces import Pieces
from kvstore.rpc.tls import ServerTls, client_context
from tests.kvstore.fuzz.guided import support
from tests.kvstore.fuzz.guided.support import Wire, chunks
from tests.support.certificates import Certificates
from tests.support.waiting import until

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
GET = b"GET /x HTTP/1.1\r\nhost: a\r\n\r\n"
POST = b"POST /x HTTP/1.1\r\nhost: a\r\n\r\n"
WEBSOCKET = (
    b"GET /x HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n"
    b"sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
WAIT_SECONDS = 20.0  # a test that takes longer is considered hung
NARROW = Http1Limits(connections_max=1, still_seconds=0.1)
BIG = 8 * 1024 * 1024


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Awaitable[None]], None]:
    def run(test: Awaitable[None]) -> None:
        async def bounded() -> None:
            async with asyncio.timeout(WAIT_SECONDS):
                await test

        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.run(bounded())

    return run


class App:
    """An ASGI app for these tests.

    /x echoes the request body, /wait does so once `release` is set, and /big returns more than a socket can buffer.
    """

    def __init__(self) -> None:
        self.release = asyncio.Event()
        self.waiting = asyncio.Event()
        self.cancelled = False

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        body = b""
        while True:
            message = await receive()
            body += message.get("body", b"")
            if not message.get("more_body"):
                break
        if scope["path"] == "/wait":
            self.waiting.set()
            try:
                await self.release.wait()
            except asyncio.CancelledError:
                self.cancelled = True
                raise
        if scope["path"] == "/big":
            body = b"x" * BIG
        length = str(len(body)).encode()
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", length)]})
        await send({"type": "http.response.body", "body": body})


class Sniffer(asyncio.Protocol):
    """Picks the protocol from the first bytes, as an RPC server does. It responds to HTTP/2 with "h2"."""

    def __init__(self, handover: Http1Handover) -> None:
        self._handover = handover
        self._seen = b""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._seen += data
        if self._seen.startswith(PREFACE):
            self._transport.write(b"h2")
        elif not PREFACE.startswith(self._seen):
            self._handover.take(self._transport, self._seen)


class BufferedSniffer(asyncio.BufferedProtocol):
    """A variant of Sniffer for a server that reads into its own buffer."""

    def __init__(self, handover: Http1Handover) -> None:
        self._handover = handover
        self._buffer = bytearray(65536)

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        self._handover.take(self._transport, bytes(self._buffer[:count]))


class Port:
    def __init__(self, certificates: Certificates | None, limits: Http1Limits | None, sniffer: Any) -> None:
        self.app = App()
        self.handover = Http1Handover(self.app, limits)
        self._certificates = certificates
        self._sniffer = sniffer

    async def open(self) -> None:
        context = None
        if self._certificates is not None:
            pair = self._certificates.server
            context = ServerTls(cert_file=pair.cert, key_file=pair.key).context()
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: self._sniffer(self.handover), "127.0.0.1", 0, ssl=context)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        self._server.close()
        await self.handover.stop(0)

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await connect(self.port, self._certificates)


@contextlib.asynccontextmanager
async def port(
    certificates: Certificates | None = None, limits: Http1Limits | None = None, sniffer: Any = Sniffer
) -> AsyncIterator[Port]:
    opened = Port(certificates, limits, sniffer)
    await opened.open()
    try:
        yield opened
    finally:
        await opened.close()


async def connect(
    number: int, certificates: Certificates | None = None, alpn: tuple[str, ...] = ("http/1.1",)
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    context = None
    if certificates is not None:
        context = client_context(certificates.ca)
        context.set_alpn_protocols(list(alpn))
    return await asyncio.open_connection("127.0.0.1", number, ssl=context)


async def ask(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, request: bytes) -> tuple[int, bytes]:
    """Send a request, and return the status and body of the response."""
    writer.write(request)
    head = await reader.readuntil(b"\r\n\r\n")
    headers = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:-2])
    assert b"date" in headers or not head.startswith(b"HTTP/1.1 200")
    return int(head.split()[1]), await reader.readexactly(int(headers.get(b"content-length", b"0")))


async def gone(reader: asyncio.StreamReader) -> None:
    with contextlib.suppress(ConnectionError):
        await reader.read()


def test_small_response_is_sent_in_one_write(run: Callable[[Awaitable[None]], None]) -> None:
    """Some clients stop reading once they have the headers, and see only the part of the body that came with them."""
    written: list[bytes] = []

    class Transport:
        def __init__(self, transport: Any) -> None:
            self._transport = transport

        def write(self, data: bytes) -> None:
            written.append(bytes(data))
            self._transport.write(data)

        def __getattr__(self, name: str) -> Any:
            return getattr(self._transport, name)

    class Recording(Sniffer):
        def connection_made(self, transport: Any) -> None:
            super().connection_made(Transport(transport))

    async def test() -> None:
        async with port(sniffer=Recording) as opened:
            reader, writer = await opened.connect()
            assert await ask(reader, writer, b"POST /x HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\nabc") == (
                200,
                b"abc",
            )
            assert [data[-7:] for data in written] == [b"\r\n\r\nabc"]
            writer.close()

    run(test())


@pytest.mark.parametrize("sniffer", [Sniffer, BufferedSniffer])
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_connection_is_handed_over_with_the_bytes_already_read(
    run: Callable[[Awaitable[None]], None], certificates: Certificates, tls: bool, sniffer: Any
) -> None:
    async def test() -> None:
        async with port(certificates if tls else None, sniffer=sniffer) as opened:
            reader, writer = await opened.connect()
            body = b"b" * 300_000
            post = b"POST /x HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n" % len(body) + body
            for request, expected in ((GET, b""), (post, body), (GET, b"")):  # all on the same connection
                assert await ask(reader, writer, request) == (200, expected)
            assert len(opened.handover.slots.open) == 1
            writer.close()

    run(test())


def test_protocol_is_detected_when_the_first_bytes_arrive_one_by_one(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with port() as opened:
            reader, writer = await opened.connect()
            for byte in b"PRI * HTTP/2.0\r":
                writer.write(bytes([byte]))
                await writer.drain()
            writer.write(PREFACE[15:])
            assert await reader.readexactly(2) == b"h2"
            assert len(opened.handover.slots.open) == 0
            writer.close()
            reader, writer = await opened.connect()
            writer.write(b"P")
            assert await ask(reader, writer, b"OST /x HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nb") == (200, b"b")
            writer.close()

    run(test())


def test_malformed_request_gets_400_and_is_not_logged(
    run: Callable[[Awaitable[None]], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        async with port() as opened:
            for garbage in (b"\x16\x03\x01\x00 not tls\r\n\r\n", b"GET / HTTP/1.1\r\nbad header\r\n\r\n"):
                reader, writer = await opened.connect()
                writer.write(garbage)
                assert (await reader.read()).startswith(b"HTTP/1.1 400 ")
                writer.close()
            reader, writer = await opened.connect()
            upgrade = b"GET /x HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: h2c\r\n\r\n"
            assert await ask(reader, writer, upgrade) == (200, b"")
            writer.close()

    run(test())
    assert caplog.text == ""


def test_oversized_request_head_is_rejected(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with port(limits=Http1Limits(head_bytes_max=4096)) as opened:
            reader, writer = await opened.connect()
            writer.write(b"GET /x HTTP/1.1\r\nhost: a\r\nx: " + b"y" * 10_000)
            assert (await reader.read()).startswith(b"HTTP/1.1 400 ")
            writer.close()

    run(test())


POSTED = b"POST /x HTTP/1.1\r\nhost: a\r\n"
CHUNKED = POSTED + b"transfer-encoding: chunked\r\n\r\n"
REFUSED = {
    "the beginning of TLS": b"\x16\x03\x01",
    "no host": b"GET /x HTTP/1.1\r\n\r\n",
    "two hosts": POSTED + b"host: b\r\n\r\n",
    "no version": b"GET /x\r\n\r\n",
    "two lengths": POSTED + b"content-length: 1\r\ncontent-length: 2\r\n\r\n",
    "another encoding": POSTED + b"transfer-encoding: gzip, chunked\r\n\r\n",
    "a chunk that ends without CR": CHUNKED + b"1\r\na\n0\r\n\r\n",
    "a long chunk extension": CHUNKED + b"1;" + b"x" * 10_000,
    "a long trailer": CHUNKED + b"0\r\nx: " + b"y" * 10_000,
    "many trailers": CHUNKED + b"0\r\n" + b"x: y\r\n" * 2000,
}
SERVED = {  # each has the body "abc"
    "a length": POSTED + b"content-length: 3 \r\n\r\nabc",
    "chunks": CHUNKED + b"1;x=y\r\na\r\n2\r\nbc\r\n0\r\n\r\n",
    "a trailer": CHUNKED + b"3\r\nabc\r\n0\r\nx: y\r\n\r\n",
    "lines without CR": b"POST /x HTTP/1.1\nhost: a\ncontent-length: 3\n\nabc",
    "Java's offer of HTTP/2": POSTED + b"Connection: Upgrade\r\nUpgrade: h2c\r\nContent-Length: 3\r\n\r\nabc",
}


def exchange(app: Any, reads: list[bytes]) -> bytes:
    async def serve() -> bytes:
        return await Wire(Http1Handover(app, Http1Limits(head_bytes_max=4096)).protocol()).exchange(reads)

    return support.run(serve())


@pytest.mark.parametrize("size", [1, 100_000])
@pytest.mark.parametrize("name", REFUSED)
def test_invalid_request_is_refused_however_it_is_split(name: str, size: int) -> None:
    assert exchange(App(), chunks(REFUSED[name], size)).startswith(b"HTTP/1.1 400 ")


@pytest.mark.parametrize("name", SERVED)
def test_pipelined_requests_are_served_wherever_they_are_split(name: str) -> None:
    requests = SERVED[name] * 2 + GET
    for at in range(len(requests)):
        responses = exchange(App(), [requests[:at], requests[at:]]).split(b"HTTP/1.1 200 OK")[1:]
        assert [response.partition(b"\r\n\r\n")[2] for response in responses] == [b"abc", b"abc", b""]


def test_application_sees_neither_trailers_nor_spaces_after_a_header() -> None:
    seen = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await App()(scope, receive, send)
        seen.extend(scope["headers"])

    exchange(app, [CHUNKED.replace(b"host: a", b"host: a \t") + b"0\r\nauthorization: t\r\n\r\n"])
    assert seen == [(b"host", b"a"), (b"transfer-encoding", b"chunked")]


async def test_pipelined_requests_wait_unparsed_and_count_against_the_budget() -> None:
    app = App()
    uploads = ResponseBudget()
    connection = Http1Handover(app, uploads=uploads).protocol()
    wire = Wire(connection)
    connection.data_received(GET.replace(b"/x", b"/wait") + GET * 100)
    await app.waiting.wait()
    assert (uploads.used, wire.written) == (len(GET) * 100, b"")
    app.release.set()
    await until(lambda: wire.written.count(b"HTTP/1.1 200 ") == 101)
    assert uploads.used == 0
    wire.close()


async def test_pipelined_requests_are_read_no_faster_than_they_are_served() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        async def send_later(message: Any) -> None:
            await asyncio.sleep(0)  # as during a call, when the connection may be read
            await send(message)

        await App()(scope, receive, send_later)

    uploads = ResponseBudget()
    limits = Http1Limits(head_bytes_max=200)
    connection = Http1Handover(app, limits, uploads=uploads).protocol()
    wire = Wire(connection)
    unsent = b"POST /x HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\nabc" * 300
    read_bytes = 1000  # reads end within heads and within bodies
    async with asyncio.timeout(WAIT_SECONDS):
        while wire.written.count(b"HTTP/1.1 200 ") < 300:
            if unsent and wire.is_reading():
                connection.data_received(unsent[:read_bytes])
                unsent = unsent[read_bytes:]
            assert uploads.used < limits.head_bytes_max + read_bytes
            await asyncio.sleep(0)
    wire.close()


def test_connection_beyond_the_limit_serves_one_get_and_refuses_the_rest(
    run: Callable[[Awaitable[None]], None],
) -> None:
    async def test() -> None:
        async with port(limits=Http1Limits(connections_max=2)) as opened:
            kept = [await opened.connect() for _ in range(2)]
            for reader, writer in kept:
                assert (await ask(reader, writer, POST))[0] == 200
            for request, wanted in ((GET, 200), (POST, 503), (WEBSOCKET, 503)):
                reader, writer = await opened.connect()
                status, body = await ask(reader, writer, request)
                assert status == wanted
                assert status == 200 or "too many HTTP connections" in json.loads(body)["message"]
                await gone(reader)
                writer.close()
            kept[0][1].close()
            await until(lambda: len(opened.handover.slots.open) == 1)
            reader, writer = await opened.connect()
            assert (await ask(reader, writer, POST))[0] == 200
            for _, open_writer in (*kept, (reader, writer)):
                open_writer.close()

    run(test())


def test_refused_client_can_finish_sending_its_body(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with port(limits=Http1Limits(connections_max=0)) as opened:
            reader, writer = await opened.connect()
            head = b"POST /x HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n" % BIG
            assert (await ask(reader, writer, head))[0] == 503
            writer.write(bytes(BIG))
            await writer.drain()
            assert await reader.read() == b""
            writer.close()

    run(test())


def test_overflow_connections_are_limited_in_number_and_time(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with port(limits=Http1Limits(connections_max=0, overflow_max=1, overflow_seconds=60)) as opened:
            _, overflow = await opened.connect()
            overflow.write(b"GET /wait HTTP/1.1\r\nhost: a\r\n\r\n")
            await opened.app.waiting.wait()
            reader, writer = await opened.connect()
            assert (await ask(reader, writer, GET))[0] == 503
            overflow.close()
            writer.close()
        async with port(limits=Http1Limits(connections_max=0, overflow_seconds=0.01)) as opened:
            reader, writer = await opened.connect()
            writer.write(b"GET")
            await gone(reader)
            writer.close()

    run(test())


async def takes_a_place(opened: Port) -> None:
    """Reconnect until the server has evicted a stalled connection and stops responding with 503."""
    answer = b""
    while not answer.startswith(b"HTTP/1.1 200 "):
        reader, writer = await opened.connect()
        writer.write(b"POST /x HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        with contextlib.suppress(ConnectionError):
            answer = await reader.read()
        writer.close()
        await asyncio.sleep(0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    "part", [b"GET /x HT", b"POST /x HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nab"], ids=["head", "body"]
)
def test_connection_with_an_incomplete_request_is_evicted_for_a_new_one(
    run: Callable[[Awaitable[None]], None], part: bytes
) -> None:
    async def test() -> None:
        async with port(limits=NARROW) as opened:
            reader, writer = await opened.connect()
            assert (await ask(reader, writer, GET))[0] == 200
            writer.write(part)
            await takes_a_place(opened)
            await gone(reader)
            writer.close()

    run(test())


def test_idle_connection_and_slow_handler_are_not_evicted(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with port(limits=replace(NARROW, connections_max=3)) as opened:
            idle_reader, idle_writer = await opened.connect()
            assert (await ask(idle_reader, idle_writer, GET))[0] == 200
            reader, writer = await opened.connect()
            writer.write(b"GET /wait HTTP/1.1\r\nhost: a\r\n\r\n")
            stuck_reader, stuck_writer = await opened.connect()
            stuck_writer.write(b"GET")
            await takes_a_place(opened)
            await gone(stuck_reader)
            opened.app.release.set()
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
            assert (await ask(idle_reader, idle_writer, GET))[0] == 200
            for one in (writer, idle_writer, stuck_writer):
                one.close()

    run(test())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tls", "is_needed"),
    [
        pytest.param(False, False, id="plain-no other"),
        pytest.param(False, True, id="plain-another connection"),
        pytest.param(True, False, id="tls-no other", marks=pytest.mark.long),
        pytest.param(True, True, id="tls-another connection"),
    ],
)
def test_slow_reader_is_evicted_only_if_its_slot_is_needed(
    run: Callable[[Awaitable[None]], None], certificates: Certificates, tls: bool, is_needed: bool
) -> None:
    """A client that pipes into a pager may stop reading for as long as its user looks at one page."""

    def send(number: int) -> socket.socket:
        """Send the request on a plain socket, because asyncio's streams read ahead."""
        sender = socket.create_connection(("127.0.0.1", number))
        if tls:
            context = client_context(certificates.ca)
            sender = context.wrap_socket(sender, server_hostname="127.0.0.1")
        sender.sendall(b"GET /big HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
        return sender

    def read(sender: socket.socket) -> int:
        size = 0
        with contextlib.suppress(OSError), sender:
            while found := sender.recv(1 << 20):
                size += len(found)
        return size

    async def test() -> None:
        async with port(certificates if tls else None, limits=NARROW) as opened:
            sender = await asyncio.to_thread(send, opened.port)
            while not any(connection.stall.seconds > 1 for connection in opened.handover.slots.open):
                await asyncio.sleep(0.01)
            if is_needed:
                await takes_a_place(opened)
            assert (await asyncio.to_thread(read, sender) > BIG) is not is_needed

    run(test())


def test_stop_lets_a_request_finish_and_closes_idle_connections(run: Callable[[Awaitable[None]], None]) -> None:
    async def test() -> None:
        async with port() as opened:
            idle_reader, idle_writer = await opened.connect()
            assert (await ask(idle_reader, idle_writer, GET))[0] == 200
            reader, writer = await opened.connect()
            writer.write(b"GET /wait HTTP/1.1\r\nhost: a\r\n\r\n")
            await opened.app.waiting.wait()
            stopping = asyncio.create_task(opened.handover.stop(WAIT_SECONDS))
            await gone(idle_reader)
            late_reader, late_writer = await opened.connect()
            late_writer.write(GET)
            assert (await late_reader.read()).startswith(b"HTTP/1.1 503 ")
            assert not stopping.done()
            opened.app.release.set()
            assert (await reader.read()).startswith(b"HTTP/1.1 200 ")
            await stopping
            for one in (writer, idle_writer, late_writer):
                one.close()

    run(test())


def test_stop_cancels_requests_when_the_grace_period_expires(
    run: Callable[[Awaitable[None]], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        async with port() as opened:
            reader, writer = await opened.connect()
            writer.write(b"GET /wait HTTP/1.1\r\nhost: a\r\n\r\n")
            await opened.app.waiting.wait()
            await opened.handover.stop(0.01)
            await gone(reader)
            assert opened.app.cancelled
            writer.close()

    run(test())
    assert caplog.text == ""


def test_separate_https_port_serves_a_renewed_certificate(
    run: Callable[[Awaitable[None]], None], tmp_path: Path
) -> None:
    certificates = Certificates(tmp_path)
    tls = ServerTls(
        cert_file=certificates.server.cert,
        key_file=certificates.server.key,
        client_ca_file=certificates.ca,
    )

    async def serial(number: int) -> int:
        """Return the serial number of the server's certificate. The client offers HTTP/2 too, but must get HTTP/1.1."""
        reader, writer = await connect(number, certificates, ("h2", "http/1.1"))
        assert (await ask(reader, writer, GET))[0] == 200
        shown = writer.get_extra_info("ssl_object")
        assert shown.selected_alpn_protocol() == "http/1.1"
        found = int(shown.getpeercert()["serialNumber"], 16)
        writer.close()
        return found

    async def test() -> None:
        handover = Http1Handover(App())
        listener = Http1Listener(handover, tls)
        [url] = await listener.start(["https://127.0.0.1:0"])
        number = int(url.rpartition(":")[2])
        before = certificates.server.serial
        assert await serial(number) == before
        good = certificates.server.cert.read_bytes()
        certificates.server.cert.write_bytes(b"broken")
        certificates.renew_server()
        while await serial(number) == before:
            await asyncio.sleep(0.05)
        assert await serial(number) == certificates.server.serial
        assert good != certificates.server.cert.read_bytes()
        listener.close()
        await handover.stop(0)

    run(test())


def test_listener_fails_without_a_certificate_or_if_the_port_is_in_use(
    run: Callable[[Awaitable[None]], None], certificates: Certificates
) -> None:
    tls = ServerTls(cert_file=certificates.server.cert, key_file=certificates.server.key)

    async def test() -> None:
        handover = Http1Handover(App())
        with pytest.raises(ValueError, match="needs a certificate"):
            await Http1Listener(handover).start(["https://127.0.0.1:0"])
        with pytest.raises(FileNotFoundError):
            await Http1Listener(handover, replace(tls, key_file=Path("other.key"))).start(["https://127.0.0.1:0"])
        listener = Http1Listener(handover)
        [url] = await listener.start(["http://127.0.0.1:0"])
        with pytest.raises(OSError, match="cannot listen on 127"):
            await Http1Listener(handover).start([url])
        listener.close()

    run(test())


def test_chunk_reaches_the_parser_whole_although_it_has_many_lines() -> None:
    content = b"\n" * 100_000
    pieces = Pieces(head_bytes_max=1000)
    pieces.begin_body(None)
    pieces.add(b"%x" % len(content))
    assert pieces.take() == b""
    pieces.add(b";name=1\r\n" + content + b"\r\n0\r\n\r\n")
    assert pieces.take() == b"186a0;name=1\r\n"
    pieces.begin_chunk()
    assert [pieces.take(), pieces.take()] == [content, b"\r\n"]
