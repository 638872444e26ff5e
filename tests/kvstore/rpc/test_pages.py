"""Tests plain HTTP/2 on the gRPC port, which clients such as curl use over TLS for pages and the JSON gateway."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any

import grpc.aio
import pytest

from kvstore.errors import GO_DIVERTED
from kvstore.operations.gateway.access import Access
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.pb import rpc_pb2 as pb
from kvstore.rpc import ChannelTls, ServerOptions, ServerTls, make_channel, make_server
from kvstore.rpc.client import nghttp2
from kvstore.rpc.server.asgi import REQUEST_SECONDS
from kvstore.rpc.server.base import Call, Stream
from kvstore.rpc.server.http1 import Http1Handover
from kvstore.rpc.tls import client_context
from kvstore.rpc.wire.deadlines import BUCKET_SECONDS
from tests.support.certificates import Certificates
from tests.support.channels import channel_options
from tests.support.waiting import until

SECONDS = 20.0
GRPC = [(b"content-type", b"application/grpc"), (b"te", b"trailers")]


class Client(asyncio.Protocol):
    """An HTTP/2 client connection that records the headers and body of each stream."""

    def __init__(self) -> None:
        self.connection = nghttp2.client_connection(
            header_bytes_max=65536, stream_window=1 << 20, connection_window=1 << 24
        )
        self.heads: dict[int, dict[bytes, bytes]] = {}
        self.bodies: dict[int, bytes] = {}
        self.ended: set[int] = set()
        self.changed = asyncio.Event()
        self.is_lost = False

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.flush()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_lost = True
        self.changed.set()

    def data_received(self, data: bytes) -> None:
        self.connection.receive_data(data)
        for event in self.connection.events():
            if isinstance(event, nghttp2.ResponseReceived):
                self.heads[event.stream_id] = dict(event.headers)
            elif isinstance(event, nghttp2.DataReceived):
                self.bodies[event.stream_id] = self.bodies.get(event.stream_id, b"") + event.data
                nghttp2.acknowledge(self.connection, event.stream_id, len(event.data))
            elif isinstance(event, nghttp2.StreamClosed):
                self.ended.add(event.stream_id)
        self.flush()
        self.changed.set()

    def flush(self) -> None:
        while data := self.connection.data_to_send():
            self.transport.write(data)

    def ask(self, method: str, path: str, body: bytes | None = None, more: Any = (), end: bool = True) -> int:
        head = [
            (b":method", method.encode()),
            (b":scheme", b"https"),
            (b":authority", b"localhost"),
            (b":path", path.encode()),
            *more,
        ]
        stream_id = nghttp2.open_stream(self.connection, head)
        if body:
            nghttp2.send_data(self.connection, stream_id, body)
        if end:
            nghttp2.half_close(self.connection, stream_id)
        self.flush()
        return stream_id

    async def until(self, condition: Any) -> None:
        async with asyncio.timeout(SECONDS):
            while not condition():
                assert not self.is_lost
                self.changed.clear()
                await self.changed.wait()

    async def answer(self, stream_id: int) -> tuple[int, bytes]:
        await self.until(lambda: stream_id in self.ended)
        return int(self.heads[stream_id][b":status"]), self.bodies.get(stream_id, b"")


class Echo:
    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.is_closed = asyncio.Event()

    def received(self, messages: list[bytes]) -> None:
        self.stream.send([pb.WatchResponse(watch_id=len(messages)).SerializeToString()] * len(messages))

    def drained(self) -> None:
        pass

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        self.is_closed.set()


class Port:
    def __init__(self, certificates: Certificates, secure: bool) -> None:
        pair = certificates.server
        self.certificates = certificates
        self.secure = secure
        self.streams: list[Echo] = []
        self.rpc = make_server(ServerOptions(tls=ServerTls(cert_file=pair.cert, key_file=pair.key)), "native")
        self.rpc.add_calls("/etcdserverpb.KV/Put", self.put)
        self.rpc.add_stream("/etcdserverpb.Watch/Watch", self.watch)
        gateway = Gateway(self.rpc.local, 1 << 20)
        self.rpc.http1 = Http1Handover(Access(pages, gateway), close_streams=gateway.close_streams)

    def put(self, calls: list[Call]) -> None:
        for call in calls:
            call.reply(pb.PutResponse(header=pb.ResponseHeader(revision=len(call.request))).SerializeToString())

    def watch(self, stream: Stream) -> Echo:
        self.streams.append(Echo(stream))
        return self.streams[-1]

    async def start(self) -> None:
        scheme = "https" if self.secure else "http"
        [self.url] = await self.rpc.start([f"{scheme}://127.0.0.1:0"])

    async def connect(self) -> Client:
        context = None
        if self.secure:
            context = client_context(self.certificates.ca)
            context.set_alpn_protocols(["h2", "http/1.1"])
        port = int(self.url.rpartition(":")[2])
        _, client = await asyncio.get_running_loop().create_connection(Client, "127.0.0.1", port, ssl=context)
        return client


async def pages(scope: Any, receive: Any, send: Any) -> None:
    """An ASGI app that echoes the request line. /big returns more than a window holds, and /bug raises."""
    if scope["path"] == "/bug":
        raise RuntimeError("bug")
    body = f"{scope['method']} {scope['path']} {scope['query_string'].decode()}".encode()
    if scope["path"] == "/big":
        body = b"x" * 5_000_000
    await send({"type": "http.response.start", "status": 200, "headers": [(b"x-a", b"b")]})
    await send({"type": "http.response.body", "body": body})


@contextlib.asynccontextmanager
async def served(certificates: Certificates, secure: bool = True) -> AsyncIterator[Port]:
    port = Port(certificates, secure)
    await port.start()
    try:
        yield port
    finally:
        await port.rpc.stop(0)


async def test_http_requests_and_grpc_calls_share_a_connection(certificates: Certificates) -> None:
    async with served(certificates) as port:
        client = await port.connect()
        assert await client.answer(client.ask("GET", "/a%20b?c=d")) == (200, b"GET /a b c=d")
        assert await client.answer(client.ask("HEAD", "/a")) == (200, b"")
        assert await client.answer(client.ask("OPTIONS", "/a")) == (200, b"")
        status, body = await client.answer(client.ask("POST", "/v3/kv/put", b'{"key":"YQ=="}'))
        assert (status, json.loads(body)) == (200, {"header": {"revision": "3"}})
        assert (await client.answer(client.ask("POST", "/v3/kv/put", b"{")))[0] == 400
        assert await client.answer(client.ask("GET", "/big")) == (200, b"x" * 5_000_000)
        call = client.ask("POST", "/etcdserverpb.KV/Put", b"\0\0\0\0\1x", GRPC)
        assert (await client.answer(call))[0] == 200
        assert client.heads[call][b"content-type"] == b"application/grpc"
        assert (await client.answer(client.ask("GET", "/a")))[0] == 200
        client.transport.close()


async def test_streaming_response_continues_until_the_client_resets_it(certificates: Certificates) -> None:
    async with served(certificates) as port:
        client = await port.connect()
        watch = client.ask("POST", "/v3/watch", b'{"create_request":{}}', end=False)
        line = b'{"result":{"watch_id":"1"}}\n'
        await client.until(lambda: client.bodies.get(watch) == line)
        nghttp2.send_data(client.connection, watch, b'{"create_request":{}}')
        client.flush()
        await client.until(lambda: client.bodies.get(watch) == line * 2)
        nghttp2.reset(client.connection, watch, nghttp2.ErrorCode.CANCEL)
        client.flush()
        await asyncio.wait_for(port.streams[0].is_closed.wait(), SECONDS)
        # A lost connection also closes the stream.
        watch = client.ask("POST", "/v3/watch", b'{"create_request":{}}')
        await client.until(lambda: client.bodies.get(watch) == line)
        client.transport.abort()
        await asyncio.wait_for(port.streams[1].is_closed.wait(), SECONDS)


async def test_handler_error_or_oversized_header_affects_only_its_own_stream(certificates: Certificates) -> None:
    async with served(certificates) as port:
        client = await port.connect()
        broken = client.ask("GET", "/bug")
        await client.until(lambda: broken in client.ended)
        assert broken not in client.heads
        long = client.ask("GET", "/a", more=[(b"x-long", b"x" * 70_000)])
        assert (await client.answer(long))[0] == 431
        assert (await client.answer(client.ask("GET", "/a")))[0] == 200
        client.transport.close()


async def test_incomplete_request_times_out(certificates: Certificates, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.rpc.server.asgi.REQUEST_SECONDS", 0.05)
    async with served(certificates) as port:
        client = await port.connect()
        late = client.ask("POST", "/v3/kv/put", b"{", end=False)
        await client.until(lambda: late in client.ended)
        assert late not in client.heads
        client.transport.close()


async def test_request_timeout_is_extended_while_data_keeps_arriving(certificates: Certificates) -> None:
    """A large upload over a slow link needs this. Once the response has begun, as for a watch, the timeout is
    lifted.
    """
    async with served(certificates) as port:
        client = await port.connect()
        watch = client.ask("POST", "/v3/watch", b'{"create_request"', end=False)
        shared = port.rpc._shared  # type: ignore[attr-defined]
        await until(lambda: shared.sessions)
        [session] = shared.sessions
        await until(lambda: session.streams.get(watch) and session.streams[watch]._body_bytes == 0)
        until_when = session.streams[watch]._deadline_bucket
        await until(lambda: shared.loop.time() > until_when * BUCKET_SECONDS - REQUEST_SECONDS + BUCKET_SECONDS)
        nghttp2.send_data(client.connection, watch, b":")
        client.flush()
        await until(lambda: session.streams[watch]._deadline_bucket > until_when)
        nghttp2.send_data(client.connection, watch, b"{}}")
        client.flush()
        await client.until(lambda: client.bodies.get(watch))
        nghttp2.send_data(client.connection, watch, b'{"progress_request":{}}')
        client.flush()
        await client.until(lambda: client.bodies[watch].count(b"\n") == 2)
        assert not any(session.streams[watch] in bucket for bucket in session.shared.deadlines._buckets.values())
        client.transport.close()


async def test_stop_closes_streams_at_once_with_an_error_line(certificates: Certificates) -> None:
    async with served(certificates) as port:
        client = await port.connect()
        watch = client.ask("POST", "/v3/watch", b'{"create_request":{}}')
        await client.until(lambda: client.bodies.get(watch))
        await asyncio.wait_for(port.rpc.stop(60), SECONDS)
        assert port.streams[0].is_closed.is_set()
        await client.until(lambda: watch in client.ended)
        assert json.loads(client.bodies[watch].splitlines()[-1])["error"]["grpc_code"] == 14


async def test_diverted_request_gets_503_before_its_connection_closes(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Port, "put", lambda _, calls: calls[0].fail(GO_DIVERTED))
    async with served(certificates) as port:
        client = await port.connect()
        stream_id = client.ask("POST", "/v3/kv/put", b"{}")
        status, body = await client.answer(stream_id)
        assert (status, json.loads(body)["message"]) == (503, GO_DIVERTED.message)
        assert b"connection" not in client.heads[stream_id]
        await until(lambda: client.is_lost)


async def test_plaintext_http2_serves_only_grpc(certificates: Certificates) -> None:
    async with served(certificates, secure=False) as port:
        client = await port.connect()
        assert (await client.answer(client.ask("GET", "/a")))[0] == 405
        assert (await client.answer(client.ask("POST", "/v3/kv/put", b"{}")))[0] == 415
        client.transport.close()


async def test_grpc_clients_work_on_a_port_that_also_serves_pages(certificates: Certificates) -> None:
    async with served(certificates) as port:
        tls = ChannelTls(ca_file=certificates.ca)
        async with make_channel(port.url, channel_options(tls=tls), "native") as channel:
            assert await channel.unary_unary("/etcdserverpb.KV/Put")(b"xx") == b"\n\x02\x18\x02"
            with pytest.raises(grpc.aio.AioRpcError):
                await channel.unary_unary("/etcdserverpb.KV/Nope")(b"")
