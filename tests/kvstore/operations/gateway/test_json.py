"""Tests the JSON gateway: parsing, serialization, deadlines, streams, WebSockets and access checks."""

import asyncio
import base64
import json
import tracemalloc
from collections.abc import AsyncIterator
from typing import Any

import pytest
import structlog
from structlog.testing import capture_logs

from kvstore.common.memory_budget import ResponseBudget
from kvstore.errors import COMPACTED, STOPPED, Code, KvError
from kvstore.operations.gateway.access import Access
from kvstore.operations.gateway.json import mapping
from kvstore.operations.gateway.json.documents import Documents
from kvstore.operations.gateway.json.mapping import MappingError, parse
from kvstore.operations.gateway.json.memory import Converter
from kvstore.operations.gateway.json.routes import ROUTES
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.pb import rpc_pb2 as pb
from kvstore.rpc.server.base import Call, Stream
from kvstore.rpc.server.gate import Gate
from kvstore.rpc.server.http1 import Http1Handover, Http1Limits, Http1Listener
from kvstore.rpc.server.local import LocalMethods
from kvstore.rpc.server.rules import Rules
from tests.kvstore.operations.gateway.json_client import SECONDS, begin, line, post
from tests.support.waiting import until
from tests.support.websocket import WebSocket

LIMIT = 1000


def gate(path: str) -> Gate:
    """Return a gate that requires no authentication and rejects every Txn."""
    rules = Rules()
    rules.refusal = {"/etcdserverpb.KV/Txn": COMPACTED}.get
    return Gate(rules, path)


class Methods:
    """Stub handlers: Put responds at once, Range stays pending, and Watch echoes the watch id of each request."""

    def __init__(self) -> None:
        self.local = LocalMethods()
        self.calls: list[Call] = []
        self.streams: list[Echo] = []
        self.local.add_calls("/etcdserverpb.KV/Put", self.put, gate("/etcdserverpb.KV/Put"))
        self.local.add_calls("/etcdserverpb.KV/Range", self.calls.extend, gate("/etcdserverpb.KV/Range"))
        self.local.add_calls("/etcdserverpb.KV/Txn", self.put, gate("/etcdserverpb.KV/Txn"))
        self.local.add_stream("/etcdserverpb.Watch/Watch", self.watch, gate("/etcdserverpb.Watch/Watch"))

    def put(self, calls: list[Call]) -> None:
        self.calls += calls
        for call in calls:
            call.reply(pb.PutResponse(header=pb.ResponseHeader(revision=7)).SerializeToString())

    def watch(self, stream: Stream) -> Echo:
        self.streams.append(Echo(stream))
        return self.streams[-1]


class Echo:
    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.heard: list[pb.WatchRequest] = []
        self.is_half_closed = False
        self.is_closed = False

    def received(self, messages: list[bytes]) -> None:
        for message in messages:
            request = pb.WatchRequest.FromString(message)
            self.heard.append(request)
            if request.cancel_request.watch_id == 9:
                self.stream.close(COMPACTED)
                return
            answer = pb.WatchResponse(watch_id=request.create_request.watch_id, created=True)
            self.stream.send([answer.SerializeToString()])

    def drained(self) -> None:
        pass

    def half_closed(self) -> None:
        self.is_half_closed = True

    def closed(self) -> None:
        self.is_closed = True


@pytest.fixture
def methods() -> Methods:
    return Methods()


@pytest.fixture
async def handover(methods: Methods) -> Http1Handover:
    gateway = Gateway(methods.local, LIMIT)
    return Http1Handover(Access(None, gateway), Http1Limits(still_seconds=5), close_streams=gateway.close_streams)


@pytest.fixture
async def port(handover: Http1Handover) -> AsyncIterator[int]:
    listener = Http1Listener(handover)
    [url] = await listener.start(["http://127.0.0.1:0"])
    yield int(url.rpartition(":")[2])
    listener.close()
    await handover.stop(0)


def test_routes_map_paths_to_rpcs_of_the_right_streaming_kind() -> None:
    assert ROUTES["/v3/kv/put"].method == "/etcdserverpb.KV/Put"
    both = {"/v3/watch", "/v3/lease/keepalive", "/v3/tasks/work"}
    assert {path for path, route in ROUTES.items() if route.client_streaming} == both
    answers = {"/v3/maintenance/snapshot", "/v3/election/observe"}
    answers |= {f"/v3/history/{name}" for name in ("read", "state", "diff", "follow")}
    assert {path for path, route in ROUTES.items() if route.server_streaming} == both | answers


@pytest.mark.parametrize(
    ("document", "wanted"),
    [
        (b"", pb.RangeRequest()),
        (b"null", pb.RangeRequest()),
        (b' {"key":"Zm9v","limit":"5"} and more', pb.RangeRequest(key=b"foo", limit=5)),
        (b'{"key":"_-8","limit":5.0}', pb.RangeRequest(key=b"\xff\xef", limit=5)),
        (b'{"key":"/+8=","rangeEnd":null}', pb.RangeRequest(key=b"\xff\xef")),
        (b'{"sort_order":"DESCEND","sortTarget":3,"nope":[{}]}', pb.RangeRequest(sort_order=2, sort_target=3)),  # type: ignore[arg-type]
        (b'{"sort_order":77}', pb.RangeRequest(sort_order=77)),  # type: ignore[arg-type]
        (b'{"sort_order":2.0,"limit":"5e0"}', pb.RangeRequest(sort_order=2, limit=5)),  # type: ignore[arg-type]
        (b'{"[a.b]":1,"@type":"x","\\ud800":1,"Key":5}', pb.RangeRequest()),
    ],
)
def test_valid_json_is_parsed_into_the_request(document: bytes, wanted: pb.RangeRequest) -> None:
    assert parse(pb.RangeRequest, document) == wanted


def test_an_unknown_field_is_logged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    with capture_logs() as logs:
        monkeypatch.setattr(mapping, "log", structlog.get_logger())  # the module's logger may be cached
        for _ in range(2):
            parse(pb.PutRequest, b'{"key": "YQ==", "leese": 7, "empty": 0}')
    assert [one["field"] for one in logs] == ["PutRequest.'leese'"]


@pytest.mark.parametrize("length", [0, 1, 2, 3, 56, 57, 58, 100, 5000])
def test_base64_with_line_breaks_and_other_variants_is_accepted(length: int) -> None:
    """Ruby, Perl, Python's encodebytes and `base64` insert line breaks. Other encoders omit padding or use - and _."""
    value = bytes([n * 7 % 256 for n in range(length)])
    lines = base64.encodebytes(value).decode()
    for text in (lines, lines.replace("\n", "\r\n"), lines.replace("=", ""), lines.translate({43: "-", 47: "_"})):
        assert parse(pb.PutRequest, json.dumps({"key": "YQ==", "value": text}).encode()).value == value


@pytest.mark.parametrize(
    "document",
    [
        *(b"{", b"[]", b"5", b'"x"', b"\xff", b'{"key":NaN}', b'{"key":5}', b'{"key":[1]}', b'{"key":"Z!"}'),
        *(b'{"key":"Z=9v"}', b'{"key":"A"}', b'{"limit":"x"}', b'{"limit":1.5}', b'{"limit":99999999999999999999}'),
        *(b'{"sort_order":"NOPE"}', b'{"sort_order":true}', b'{"sort_order":1.5}', b'{"serializable":"true"}'),
        *(b"[" * 100_000, b'{"a":' * 100_000, b'{"key":"\\ud800"}', b'{"sort_order":"\\ud800"}'),
    ],
)
def test_invalid_json_request_is_rejected(document: bytes) -> None:
    with pytest.raises(MappingError):
        parse(pb.RangeRequest, document)


@pytest.mark.parametrize(
    "document", [b'{"compare":"x"}', b'{"compare":["x"]}', b'{"success":[[]]}', b'{"success":[5]}']
)
def test_nested_message_must_be_a_json_object(document: bytes) -> None:
    with pytest.raises(MappingError):
        parse(pb.TxnRequest, document)


def test_too_deeply_nested_txn_is_rejected() -> None:
    deep = b'{"success":[{"request_txn":' * 200 + b"{}" + b"}]}" * 200
    with pytest.raises(MappingError):
        parse(pb.TxnRequest, deep)


async def test_response_is_serialized_with_base64_bytes_and_quoted_integers() -> None:
    kv = {"key": b"\xff\xef", "version": 2**62}
    message = pb.RangeResponse(kvs=[kv], count=1, header=pb.ResponseHeader(member_id=2**64 - 1))  # type: ignore[list-item]
    document = await Converter(ResponseBudget()).document(pb.RangeResponse, message.SerializeToString())
    assert document == (
        b'{"header":{"member_id":"18446744073709551615"},"kvs":[{"key":"/+8=","version":"4611686018427387904"}],'
        b'"count":"1"}'
    )
    assert await Converter(ResponseBudget()).document(pb.PutResponse, b"", "result") == b'{"result":{}}'
    big = pb.RangeResponse(kvs=[{"key": b"x" * 100_000}]).SerializeToString()  # type: ignore[list-item]
    assert len(await Converter(ResponseBudget()).document(pb.RangeResponse, big)) > 130_000


def test_json_documents_are_reassembled_from_chunks_of_any_size() -> None:
    text = b' {"a":"}{\\"]\\\\"} \n[{"b":{}}]{}{"c":"\\\\"}'
    whole = [b' {"a":"}{\\"]\\\\"}', b' \n[{"b":{}}]', b"{}", b'{"c":"\\\\"}']
    for size in range(1, len(text) + 1):
        documents = Documents(1000)
        found = [one for at in range(0, len(text), size) for one in documents.feed(text[at : at + size])]
        assert found == whole
        assert documents.rest() == b""
    assert Documents(1000).feed(b"x{") == []
    with pytest.raises(KvError):
        Documents(10).feed(b'{"a":"bbbbbbbb')


async def test_http_headers_become_call_metadata(port: int, methods: Methods) -> None:
    headers = {"authorization": "Bearer secret", "grpc_metadata_hasleader": "true", "grpc_timeout": "50S"}
    assert await post(port, "/v3/kv/put", b'{"key":"YQ=="}', **headers) == (200, {"header": {"revision": "7"}})
    [call] = methods.calls
    assert pb.PutRequest.FromString(call.request).key == b"a"
    assert (call.text("token"), call.text("authorization")) == ("secret", "secret")
    assert call.metadata["hasleader"] == "true"
    assert "grpcgateway-accept" in call.metadata
    assert call.peer.startswith("ipv4:127.0.0.1:")
    assert call.time_remaining is not None
    assert 0 < call.time_remaining <= 50
    await post(port, "/v3beta/kv/put", b"{}", authorization="bare")
    assert methods.calls[1].text("token") == "bare"
    assert methods.calls[1].time_remaining is None


async def test_error_response_has_error_message_code_and_details(port: int) -> None:
    text = COMPACTED.message
    wanted = {"error": text, "message": text, "code": 11, "details": []}
    assert await post(port, "/v3/kv/txn", b"{}") == (400, wanted)
    status, body = await post(port, "/v3/kv/compaction", b"{}")
    assert (status, body["code"], body["message"]) == (501, 12, "unknown service etcdserverpb.KV")
    assert (await post(port, "/v3/kv/put", b"{}", grpc_timeout="soon"))[1]["message"] == "invalid grpc-timeout: soon"


async def test_an_empty_idempotency_key_is_refused(port: int, methods: Methods) -> None:
    status, body = await post(port, "/v3/kv/put", b"{}", idempotency_key="")
    assert (status, "idempotency key must be" in body["message"], methods.calls) == (400, True, [])


async def test_call_is_cancelled_at_its_deadline(port: int, methods: Methods) -> None:
    status, body = await post(port, "/v3/kv/range", b"{}", grpc_timeout="10m")
    assert (status, body["message"]) == (504, "context deadline exceeded")
    assert methods.calls[0].cancelled


async def test_call_is_cancelled_when_its_client_disconnects(port: int, methods: Methods) -> None:
    _, writer = await begin(port, "/v3/kv/range", b"{}")
    await until(lambda: methods.calls)
    assert not methods.calls[0].cancelled
    writer.close()
    await until(lambda: methods.calls[0].cancelled)


@pytest.mark.parametrize("size", [LIMIT + 200, 10 * LIMIT])
async def test_oversized_request_is_rejected(port: int, methods: Methods, size: int) -> None:
    body = json.dumps({"key": "YQ==", "value": "A" * (size // 4 * 4)}).encode()
    status, answer = await post(port, "/v3/kv/put", body.replace(b"A" * 1200, b"A" * 1600))
    assert (status, answer["code"]) == (429, Code.RESOURCE_EXHAUSTED)
    assert answer["message"].startswith("grpc: received message larger than max (")
    assert not methods.calls


async def test_stream_responds_line_by_line_while_requests_still_arrive(port: int, methods: Methods) -> None:
    """The handler is also notified when the client finishes sending."""
    reader, writer = await begin(port, "/v3/watch", b"", transfer_encoding="chunked")
    async with asyncio.timeout(SECONDS):
        for number in range(1, 4):
            part = b'{"create_request":{"watch_id":%d}}' % number
            writer.write(b"%x\r\n%b\r\n" % (len(part), part))
            if number == 1:
                assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
            assert await line(reader) == {"result": {"created": True, "watch_id": str(number)}}
        [stream] = methods.streams
        assert not stream.is_half_closed
        writer.write(b"0\r\n\r\n")
        await until(lambda: stream.is_half_closed)
    assert not stream.is_closed
    assert stream.stream.queued_bytes == 0
    writer.close()
    await until(lambda: stream.is_closed)


async def test_stream_error_is_sent_as_the_last_line(port: int, methods: Methods) -> None:
    body = b'{"create_request":{}} {"cancel_request":{"watch_id":9}}'
    reader, writer = await begin(port, "/v3/watch", body)
    async with asyncio.timeout(SECONDS):
        await reader.readuntil(b"\r\n\r\n")
        assert "result" in await line(reader)
        last = await reader.readexactly(int(await reader.readline(), 16))
    error = json.loads(last)["error"]
    assert (error["grpc_code"], error["http_code"], error["http_status"]) == (11, 400, "Bad Request")
    assert (error["code"], error["message"]) == (11, COMPACTED.message)
    assert methods.streams[0].is_closed
    writer.close()


async def watching(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a watch, and read up to the end of its first response."""
    reader, writer = await begin(port, "/v3/watch", b'{"create_request":{}}')
    await reader.readuntil(b"\r\n\r\n")
    await line(reader)
    return reader, writer


def response_of(size: int) -> bytes:
    return pb.WatchResponse(cancel_reason="x" * size).SerializeToString()


async def test_response_of_any_size_is_one_chunk(port: int, methods: Methods) -> None:
    """etcd3gw parses each chunk as one response."""
    sizes = [1, 40_000, 128 << 10, 1_000_000, 2]
    async with asyncio.timeout(SECONDS):
        reader, writer = await watching(port)
        methods.streams[0].stream.send([response_of(size) for size in sizes])
        assert [len((await line(reader))["result"]["cancel_reason"]) for _ in sizes] == sizes
    writer.close()


async def test_http_1_0_stream_has_no_chunks(port: int, methods: Methods) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1 << 20)
    writer.write(b'POST /v3/watch HTTP/1.0\r\ncontent-length: 21\r\n\r\n{"create_request":{}}')
    async with asyncio.timeout(SECONDS):
        await reader.readuntil(b"\r\n\r\n")
        await reader.readline()
        methods.streams[0].stream.send([response_of(300_000)])
        assert len(json.loads(await reader.readline())["result"]["cancel_reason"]) == 300_000
    writer.close()


async def test_unread_chunk_stays_within_the_memory_budget(
    port: int, methods: Methods, handover: Http1Handover
) -> None:
    budget = methods.local.counts.responses
    async with asyncio.timeout(SECONDS):
        reader, writer = await watching(port)
        methods.streams[0].stream.send([response_of(20_000_000)])
        [connection] = handover.slots.open
        await until(lambda: connection.waits_for() is not None)
        assert connection.transport.get_write_buffer_size() < 512 << 10
        budget.make_room(budget.limit)
        assert len(await reader.read()) < 20_000_000
    assert (methods.streams[0].is_closed, budget.used) == (True, 0)
    writer.close()


async def test_idle_stream_does_not_keep_its_last_response(port: int, methods: Methods) -> None:
    async with asyncio.timeout(SECONDS):
        watches = [await watching(port) for _ in range(8)]
        tracemalloc.start()
        try:
            for echo, (reader, _) in zip(methods.streams, watches, strict=True):
                echo.stream.send([response_of(1_000_000)])
                await line(reader)
            assert tracemalloc.get_traced_memory()[0] < 4_000_000
        finally:
            tracemalloc.stop()
    for _, writer in watches:
        writer.close()


async def test_stop_closes_streams_with_an_error_after_the_current_line(
    port: int, methods: Methods, handover: Http1Handover
) -> None:
    """As in etcd, the last line says UNAVAILABLE, and the response is complete."""
    async with asyncio.timeout(SECONDS):
        (idle, idle_writer), (busy, busy_writer) = await watching(port), await watching(port)
        spoken = await asyncio.to_thread(WebSocket, "127.0.0.1", port, "/v3/watch")
        spoken.send('{"create_request":{}}')
        await asyncio.to_thread(spoken.receive)
        methods.streams[1].stream.send([response_of(10_000_000)])
        await until(lambda: any(connection.waits_for() for connection in handover.slots.open))
        stopping = asyncio.create_task(handover.stop(2 * SECONDS))
        assert "result" in await line(busy)
        errors = [json.loads(await asyncio.to_thread(spoken.receive) or "")]
        for reader in (idle, busy):
            errors.append(json.loads(await reader.readexactly(int(await reader.readline(), 16))))
            assert await reader.read() == b"\r\n0\r\n\r\n"
        await stopping
    assert {(one["error"]["grpc_code"], one["error"]["message"]) for one in errors} == {(14, STOPPED.message)}
    await asyncio.to_thread(spoken.close)
    idle_writer.close()
    busy_writer.close()


async def test_stream_closes_if_the_client_disconnects_in_the_middle_of_its_body(port: int, methods: Methods) -> None:
    body = b'{"create_request":{}}'
    _, writer = await begin(port, "/v3/watch", b"%x\r\n%b\r\n" % (len(body), body), transfer_encoding="chunked")
    await until(lambda: methods.streams)
    writer.close()
    await until(lambda: methods.streams[0].is_closed)


async def test_websocket_carries_a_stream_and_its_bearer_token(port: int, methods: Methods) -> None:
    def talk() -> None:
        with WebSocket("127.0.0.1", port, "/v3/watch", ["Bearer", "secret"]) as spoken:
            assert spoken.subprotocol == "Bearer"
            for number in (1, 2):
                spoken.send(json.dumps({"create_request": {"watch_id": number}}))
                answer = {"result": {"created": True, "watch_id": str(number)}}
                assert json.loads(spoken.receive() or "") == answer

    await asyncio.to_thread(talk)
    [stream] = methods.streams
    assert stream.stream.metadata["token"] == "secret"
    await until(lambda: stream.is_closed)


async def test_server_closes_the_websocket_after_a_unary_response(port: int) -> None:
    def talk() -> list[str | None]:
        with WebSocket("127.0.0.1", port, "/v3/kv/put") as spoken:
            assert spoken.subprotocol is None
            spoken.send('{"key":"YQ=="}')
            return [spoken.receive(), spoken.receive()]

    assert await asyncio.to_thread(talk) == ['{"header":{"revision":"7"}}', None]


@pytest.mark.parametrize(
    ("path", "origin", "status"), [("/v3/nope", None, 404), ("/v3/watch", "http://evil.example", 403)]
)
async def test_websocket_is_rejected_for_an_unknown_path_or_foreign_origin(
    port: int, path: str, origin: str | None, status: int
) -> None:
    """Browsers do not apply CORS to WebSockets, so the server must reject pages of other origins itself."""
    with pytest.raises(ConnectionRefusedError) as refused:
        await asyncio.to_thread(WebSocket, "127.0.0.1", port, path, None, origin)
    assert refused.value.args == (status,)


async def test_stalled_websocket_is_evicted_for_a_new_connection() -> None:
    methods = Methods()
    limits = Http1Limits(connections_max=1, still_seconds=0.1)
    handover = Http1Handover(Access(None, Gateway(methods.local, 1 << 20)), limits)
    listener = Http1Listener(handover)
    [url] = await listener.start(["http://127.0.0.1:0"])

    def deaf() -> WebSocket:
        spoken = WebSocket("127.0.0.1", int(url.rpartition(":")[2]), "/v3/watch")
        spoken.send('{"create_request":{"watch_id":1}}')
        return spoken

    spoken = await asyncio.to_thread(deaf)
    await until(lambda: methods.streams and methods.streams[0].heard)
    filler = pb.WatchResponse(cancel_reason="x" * 60_000).SerializeToString()
    methods.streams[0].stream.send([filler] * 400)
    [connection] = handover.slots.open
    await until(lambda: connection.stall.seconds >= limits.still_seconds)
    _, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
    await until(lambda: methods.streams[0].is_closed)
    assert connection not in handover.slots.open
    writer.close()
    await asyncio.to_thread(spoken.close)
    listener.close()
    await handover.stop(0)


async def ask(app: Access, path: str = "/v3/kv/put", method: str = "POST", scheme: str = "http", **headers: str) -> Any:
    """Send a request to the application, and return the status and headers of the response."""
    found: list[Any] = []

    async def receive() -> dict[str, object]:
        return {"type": "http.request", "body": b"{}", "more_body": False} if not found else await asyncio.Future()

    async def send(message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            found.extend([message["status"], dict(message["headers"])])

    scope = {"type": "http", "path": path, "method": method, "scheme": scheme, "client": None}
    pairs = [(name.encode(), text.encode()) for name, text in headers.items()]
    await app({**scope, "headers": pairs}, receive, send)
    return found


async def test_access_is_restricted_by_origin(methods: Methods) -> None:
    gateway = Gateway(methods.local, LIMIT)
    open_ = Access(None, gateway)
    # A request from a page of another origin reaches no handler, and gets no CORS header.
    before = len(methods.calls)
    status, headers = await ask(open_, host="h:1", origin="http://evil.example")
    assert status == 403
    assert b"access-control-allow-origin" not in headers
    assert len(methods.calls) == before
    assert (await ask(open_, host="h:1", origin="http://h:1"))[0] == 200
    for origins, answered in (({"*"}, b"*"), ({"http://a:1"}, b"http://a:1")):
        app = Access(None, gateway, origins=frozenset(origins))
        status, headers = await ask(app, host="h", origin="http://a:1")
        assert (status, headers[b"access-control-allow-origin"]) == (200, answered)
    status, headers = await ask(Access(None, gateway, origins=frozenset({"http://a:1"})), origin="http://b:1")
    assert (status, headers.get(b"access-control-allow-origin")) == (403, None)
    assert (await ask(open_, method="OPTIONS", path="/nope"))[0] == 200


@pytest.mark.parametrize("path", ["/v3/kv/put", "/v3/watch"])
async def test_each_response_warns_of_an_unknown_field(port: int, path: str) -> None:
    for body in (b'{"leese": 7}', b'{"leese\\r\\n\\u20ac": 7}', b'{"leese": 7}', b"{}"):
        reader, writer = await begin(port, path, body)
        head = await reader.readuntil(b"\r\n\r\n")
        writer.close()
        assert head.startswith(b"HTTP/1.1 200")
        assert (b"warning: 299" in head.lower()) == (b"leese" in head) == (b"leese" in body)


def test_values_are_counted_outside_of_strings() -> None:
    name = '{[,"\\' * 100
    assert parse(pb.AuthUserAddRequest, json.dumps({"name": name}).encode(), ops_max=1).name == name
    for document in (b'{"success": [{}, {}]}', b'{"a": "\\\\", "b": [%b0]}' % (b"0," * 20)):
        with pytest.raises(MappingError, match="it may have 3 objects and arrays, and 15 values"):
            parse(pb.TxnRequest, document, ops_max=1)
