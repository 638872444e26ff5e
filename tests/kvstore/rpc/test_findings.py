"""Tests that our code works around the bugs and surprises of ngh2, the binding of libnghttp2.

An oversized header list concerns both RPC implementations, so test_metadata.py tests it too.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import ngh2
import pytest

from kvstore.errors import INVALID_CLIENT_API_VERSION
from tests.kvstore.rpc.ends import Ends, error_of, method, soon
from tests.kvstore.rpc.pairs import NATIVE, Pair
from tests.kvstore.rpc.raw import (
    ACK,
    CANCEL,
    CHAT,
    DATA,
    ENHANCE_YOUR_CALM,
    GOAWAY,
    PING,
    REQUEST,
    RST,
    WINDOW,
    Client,
    Socket,
    call,
    data,
    frame,
    headers,
    message,
)
from tests.kvstore.rpc.services import Served
from tests.support.certificates import Certificates
from tests.support.waiting import until

Raw = Callable[..., Awaitable[Served]]
SNAPSHOT = [(name, b"/etcdserverpb.Maintenance/Snapshot" if name == b":path" else value) for name, value in REQUEST]
WINDOW_SIZE = 4  # SETTINGS_INITIAL_WINDOW_SIZE


@pytest.fixture
async def own_ends(certificates: Certificates) -> Any:
    """Yield `Ends` with the native implementation as both server and client."""
    pair = Pair(NATIVE, NATIVE, tls=False)
    ends = Ends(pair, certificates)
    yield ends
    await ends.close()


def test_ngh2_loses_the_window_of_a_half_received_frame_whose_stream_is_reset() -> None:
    """Our client works around this bug of ngh2's manual flow control. If this test fails, ngh2 may have fixed it."""
    client = ngh2.Connection(ngh2.Role.CLIENT, ngh2.Configuration(auto_window_update=False))
    client.initiate_connection({})
    server = ngh2.Connection(ngh2.Role.SERVER, ngh2.Configuration())
    server.initiate_connection({})

    def pump() -> None:
        server.receive_data(client.data_to_send())
        server.events()
        client.receive_data(server.data_to_send())
        client.events()

    pump()
    for _ in range(3):
        stream_id = client.send_request(REQUEST)
        server.receive_data(client.data_to_send())
        server.events()
        server.send_response(stream_id, [(b":status", b"200")])
        server.send_data(stream_id, bytes(16000))
        sent = server.data_to_send()
        client.receive_data(sent[:-8000])
        client.events()
        client.reset_stream(stream_id)
        client.receive_data(sent[-8000:])
        for event in client.events():
            if isinstance(event, ngh2.DataReceived):
                client.acknowledge_received_data(len(event.data), event.stream_id)
        pump()
    assert client.local_window_size < 65535 - 3 * 7000


async def test_cancelled_streams_do_not_exhaust_the_connection_window(own_ends: Ends) -> None:
    """The calls are cancelled while they are receiving data."""

    async def flood(request: bytes, context: Any) -> Any:
        while True:
            yield b"x" * 65536

    async def of_size(request: bytes, context: Any) -> bytes:
        return b"y" * int(request)

    channel = await own_ends.connect(unary_stream=flood, unary_unary=of_size)
    for _ in range(400):
        stream = method(channel, "unary_stream")(b"")
        await stream.read()
        stream.cancel()
    for _ in range(8):
        assert len(await soon(method(channel, "unary_unary")(b"4000000"))) == 4_000_000


async def test_cancelled_unary_calls_release_their_flow_control_credit(own_ends: Ends) -> None:
    """This covers bytes that arrive between cancel() and the close of the stream, and responses that are never read."""

    async def answer(request: bytes, context: Any) -> bytes:
        return b"x" * 65536

    channel = await own_ends.connect(unary_unary=answer)
    for _ in range(20):
        calls = [method(channel, "unary_unary")(b"") for _ in range(25)]
        await asyncio.sleep(0)
        for number, asked in enumerate(calls):
            if number % 5:
                asked.cancel()
        done = await asyncio.gather(*calls, return_exceptions=True)
        assert [len(found) for found in done if isinstance(found, bytes)] == [65536] * 5


async def test_events_of_already_closed_streams_raise_no_errors(raw: Raw, capfd: pytest.CaptureFixture[str]) -> None:
    """A single socket read delivers the calls, their resets and the end of the connection."""
    served = await raw()
    cancel = CANCEL.to_bytes(4, "big")
    for end in (b"", frame(GOAWAY, 0, 0, bytes(8)), frame(PING, 0, 1, bytes(8)), b"\xff" * 9):
        async with await Socket.open(served.port) as peer:
            burst = []
            for stream_id in range(1, 201, 2):
                burst.append(call(stream_id, (b"x", b"fail", b"boom", b"hold")[stream_id // 2 % 4]))
                burst.append(frame(RST, 0, stream_id, cancel))
                burst.append(headers(stream_id + 1000, CHAT) + data(stream_id + 1000, message(b"flood"), 0))
                burst.append(frame(RST, 0, stream_id + 1000, cancel))
            peer.send(*burst, end)
            peer.send_end()
            while await peer.read() is not None:
                continue
    await until(lambda: all(handler.is_closed.is_set() for handler in served.opened))
    for held in served.held:
        held.reply(b"late")
    said = "".join(capfd.readouterr())
    assert "StreamUnavailableError" not in said
    assert said.count("Traceback") == said.count("RuntimeError: bug"), "only the handler's own"


async def test_reset_does_not_overtake_the_status(raw: Raw) -> None:
    """If the server finishes a stream first, the reset must follow its messages and trailers."""
    served = await raw()
    async with await Client.open(served.port) as client:
        for _ in range(20):
            stream_id = client.ask(b"error", CHAT, end=False)
            await client.until(lambda stream_id=stream_id: client.of(ngh2.StreamClosed, stream_id))
            assert client.body(stream_id) == message(b"last") * 50
            assert client.head(stream_id)[b"grpc-status"] == b"11"
            assert [event.error_code for event in client.of(ngh2.StreamReset, stream_id)] == [0]  # type: ignore[attr-defined]


@pytest.mark.parametrize("pairs", [CHAT, SNAPSHOT], ids=["a stream of ours", "generated code"])
async def test_finished_stream_waits_for_a_slow_reader(raw: Raw, pairs: list[tuple[bytes, bytes]]) -> None:
    """As in etcd, the stream waits however long the client takes to read."""
    served = await raw()
    config = ngh2.Configuration(auto_window_update=False)
    async with await Client.open(served.port, {WINDOW_SIZE: 60}, config) as client:
        client.connection.set_local_window_size(1_000_000)
        stream_id = client.ask(b"error" if pairs is CHAT else b"", pairs)
        await client.until(lambda: len(client.body(stream_id)) == 60)
        if pairs is SNAPSHOT:  # read everything except the end of the fifth and last message
            client.connection.set_local_window_size(210_000, stream_id=stream_id)
            await client.until(lambda: len(client.body(stream_id)) == 210_000)
        shared = served.server._shared  # type: ignore[attr-defined]
        [stream] = [stream for session in shared.sessions for stream in session.streams.values()]
        await until(lambda: stream.is_ended if pairs is SNAPSHOT else stream._is_finished)
        for waiting in list(shared.deadlines._buckets.values()):  # expire all timers, as if an hour had passed
            for call_ in list(waiting):
                call_.expire()
        client.connection.set_local_window_size(1_000_000, stream_id=stream_id)
        await client.until(lambda: client.has_ended(stream_id))
        assert client.head(stream_id)[b"grpc-status"] == b"11"


async def test_status_without_messages_is_sent_despite_a_zero_window(raw: Raw) -> None:
    served = await raw()
    async with await Client.open(served.port, {WINDOW_SIZE: 0}) as client:
        for body, pairs, status in ((b"fail", REQUEST, b"11"), (b"refuse", CHAT, b"11"), (b"odd", REQUEST, b"14")):
            stream_id = client.ask(body, pairs)
            await client.until(lambda stream_id=stream_id: client.has_ended(stream_id))
            assert client.head(stream_id)[b"grpc-status"] == status
        blocked = client.ask(b"hello")
        await client.until(lambda: client.of(ngh2.ResponseReceived, blocked))
        client.connection.set_local_window_size(1000, stream_id=blocked)
        await client.until(lambda: client.has_ended(blocked))
        assert client.body(blocked) == message(b"hello")


async def test_oversized_header_list_fails_only_its_own_call(raw: Raw) -> None:
    """A call with 320 KB of metadata fails with RESOURCE_EXHAUSTED. The other calls on its connection continue."""
    served = await raw()
    config = ngh2.Configuration(max_send_header_block_length=1 << 20)
    async with await Client.open(served.port, config=config) as client:
        chat = client.ask(b"one", CHAT, end=False)
        large = client.ask(b"x", [*REQUEST, *[(b"x-%d" % number, b"y" * 8000) for number in range(40)]])
        await client.until(lambda: client.has_ended(large))
        assert client.head(large)[b"grpc-status"] == b"8"
        client.connection.send_data(chat, message(b"two"))
        await client.until(lambda: client.body(chat) == message(b"one") + message(b"two"))
        assert not client.is_closed


async def test_burst_of_cancellations_does_not_close_the_connection(raw: Raw) -> None:
    """The client cancels 3000 calls. libnghttp2's own limit would close the connection at the 1001st."""
    served = await raw()
    async with await Client.open(served.port) as client:
        for _ in range(3000):
            client.connection.reset_stream(client.ask(b"x", CHAT, end=False), CANCEL)
            client.flush()
        last = client.ask(b"hello")
        await client.until(lambda: client.has_ended(last))
        assert client.body(last) == message(b"hello")
        assert not client.of(ngh2.GoAwayReceived)


async def test_ping_flood_closes_the_connection(raw: Raw) -> None:
    served = await raw()
    async with await Socket.open(served.port) as peer:
        peer.send(*[frame(PING, 0, 0, number.to_bytes(8, "big")) for number in range(200)])
        found = await peer.until(lambda found: found.kind == GOAWAY)
        assert int.from_bytes(found.payload[4:8], "big") == ENHANCE_YOUR_CALM
        assert found.payload[8:] == b"too_many_pings"
        while await peer.read() is not None:
            continue
    async with await Socket.open(served.port) as peer:
        peer.send(frame(PING, 0, 0, bytes(8)) * 5000)  # more acknowledgements than libnghttp2 queues
        while await peer.read() is not None:
            continue


async def test_ping_with_each_call_is_not_treated_as_a_flood(raw: Raw) -> None:
    """Clients send such pings to estimate the bandwidth."""
    served = await raw()
    async with await Socket.open(served.port) as peer:
        for number in range(50):
            stream_id = 2 * number + 1
            peer.send(call(stream_id), frame(PING, 0, 0, bytes(8)))
            await peer.until(lambda found: found.kind == PING and found.flags == ACK)
            await peer.until(lambda found, stream_id=stream_id: found.stream_id == stream_id and found.flags & 1 == 1)


async def test_ping_with_each_data_frame_is_not_treated_as_a_flood(raw: Raw) -> None:
    """grpc-go pings whenever data arrives and no ping is outstanding, even long after the response was queued."""
    served = await raw(max_request_bytes=4 << 20)
    async with await Socket.open(served.port) as peer:
        size = 3 << 20
        body = 0
        served.answers[b"large"] = b"x" * size
        peer.send(call(1, b"large"))
        is_pinging = has_ended = False
        while not has_ended:
            found = await peer.read()
            assert found is not None
            assert found.kind != GOAWAY, found.payload
            if found.kind == PING:
                is_pinging = False
            elif found.kind == DATA:
                body += len(found.payload)
                more = len(found.payload).to_bytes(4, "big")
                peer.send(frame(WINDOW, 0, 0, more), frame(WINDOW, 0, 1, more))
                if not is_pinging:
                    is_pinging = True
                    peer.send(frame(PING, 0, 0, bytes(8)))
            has_ended = found.stream_id == 1 and found.flags & 1 == 1
        assert body == size + 5


async def test_flood_of_empty_data_frames_closes_the_connection(raw: Raw) -> None:
    served = await raw()
    async with await Socket.open(served.port) as peer:
        peer.send(headers(1, CHAT))
        for _ in range(60):
            peer.send(frame(DATA, 0, 1) * 500)
        assert (await peer.verdict())[0] in {"goaway", "closed"}


async def test_message_larger_than_the_window_is_delivered(raw: Raw) -> None:
    served = await raw(max_request_bytes=8 << 20, stream_window_bytes=65536, connection_window_bytes=65536)
    assert len(await served.ask(b"x" * (8 << 20))) == 8 << 20
    stream = served.chat()
    await stream.write(b"y" * (4 << 20))
    assert len(await stream.read()) == 4 << 20
    stream.cancel()


async def test_unread_stream_is_reset_at_its_queue_limit(raw: Raw) -> None:
    """A stuck watcher costs at most `stream_queue_bytes_max`, and the other calls on its connection continue."""
    served = await raw(stream_queue_bytes_max=1 << 20)
    async with await Client.open(served.port, {WINDOW_SIZE: 0}) as client:
        stuck = client.ask(b"flood", CHAT, end=False)
        await client.until(lambda: client.of(ngh2.StreamClosed, stuck))
        assert [event.error_code for event in client.of(ngh2.StreamReset, stuck)] == [ENHANCE_YOUR_CALM]  # type: ignore[attr-defined]
        await soon(served.opened[0].is_closed.wait())
        refused = client.ask(b"fail")
        await client.until(lambda: client.has_ended(refused))


async def test_client_keeps_no_record_of_a_completed_stream(raw: Raw, own_ends: Ends) -> None:
    served = await raw()
    chat = method(own_ends.channel(port=served.port), "stream_stream", "Chat")()
    await chat.write(b"hello")
    session = chat._stream.session
    stream_id = chat._stream.stream_id
    assert session.has_sent(stream_id)

    await chat.done_writing()
    assert [response async for response in chat] == [b"hello", b"goodbye"]
    assert not session.has_sent(stream_id)


async def test_unread_connection_is_closed_at_twice_its_queue_limit(raw: Raw) -> None:
    """The client requests 1500 responses of 64 KiB each and reads none of them."""
    served = await raw(connection_queue_bytes_max=2 << 20)
    async with await Client.open(served.port, {WINDOW_SIZE: 0}) as client:
        for _ in range(1500):
            client.ask(b"z" * 65000)
            client.flush()
        await client.until(lambda: client.is_closed)
    answered = sum([len(batch) for batch in served.batches])
    assert answered * 65000 < 48 << 20, "half of what was asked for"


async def test_connection_with_a_full_queue_rejects_new_calls(raw: Raw) -> None:
    served = await raw(connection_queue_bytes_max=1 << 20)
    async with await Client.open(served.port, {WINDOW_SIZE: 0}) as client:
        for _ in range(20):
            stream_id = client.ask(b"z" * 65000)
            await client.until(lambda stream_id=stream_id: client.head(stream_id))
        for _ in range(64):
            stream_id = client.ask(b"small")
            await client.until(lambda stream_id=stream_id: client.head(stream_id))
            if client.head(stream_id).get(b"grpc-status") == b"8":
                return
    raise AssertionError("all were taken")


async def test_oversized_request_metadata_fails_only_its_own_call(own_ends: Ends) -> None:
    """The call fails with a status, whether the client or the server detects the size."""

    async def echo(request: bytes, context: Any) -> bytes:
        return request

    channel = await own_ends.connect(unary_unary=echo)
    for count in (20, 100, 400):
        metadata = [(f"x-{number}", "y" * 8000) for number in range(count)]
        status = await error_of(method(channel, "unary_unary")(b"", metadata=metadata))
        assert status.code.name in {"RESOURCE_EXHAUSTED", "INTERNAL"}
        assert await method(channel, "unary_unary")(b"next") == b"next"


async def test_calls_from_one_socket_read_are_handled_as_one_batch(raw: Raw) -> None:
    """All calls are handled in one turn of the event loop, so their responses are sent back to back."""
    served = await raw()
    async with await Socket.open(served.port) as peer:
        await peer.until(lambda found: found.flags & ACK == ACK)
        peer.send(*[call(2 * number + 1, b"%d" % number) for number in range(100)])
        for _ in range(100):
            await peer.until(lambda found: found.kind == DATA)
    assert served.batches == [[b"%d" % number for number in range(100)]]


async def test_connection_accepts_two_thousand_concurrent_streams(raw: Raw) -> None:
    """The streams are bidirectional and are opened all at once."""
    served = await raw()
    async with await Client.open(served.port, config=ngh2.Configuration(peer_max_concurrent_streams=1 << 30)) as client:
        ids = [client.ask(b"%d" % number, CHAT, end=False) for number in range(2000)]
        await client.until(lambda: len(client.of(ngh2.DataReceived)) == 2000)
        bodies = {event.stream_id: event.data for event in client.of(ngh2.DataReceived)}  # type: ignore[attr-defined]
        assert bodies == {stream_id: message(b"%d" % number) for number, stream_id in enumerate(ids)}
        assert len(served.opened) == 2000
    await until(lambda: all(handler.is_closed.is_set() for handler in served.opened))


async def test_handler_of_a_reset_stream_is_closed_exactly_once(raw: Raw) -> None:
    served = await raw()
    async with await Client.open(served.port) as client:
        stream_id = client.ask(b"x", CHAT, end=False)
        await client.until(lambda: client.body(stream_id))
        client.connection.reset_stream(stream_id, CANCEL)
        client.flush()
        await soon(served.opened[0].is_closed.wait())  # closed() asserts that it is called only once
        assert served.opened[0].half_closed_count == 0


async def test_unknown_encoding_fails_with_unimplemented(raw: Raw) -> None:
    served = await raw()
    async with await Client.open(served.port) as client:
        stream_id = client.ask(b"x", [*REQUEST, (b"grpc-encoding", b"snappy")])
        await client.until(lambda: client.has_ended(stream_id))
        head = client.head(stream_id)
        assert head[b"grpc-status"] == b"12"
        assert {b"identity", b"gzip"} <= set(head[b"grpc-accept-encoding"].split(b","))


@pytest.mark.parametrize(
    ("body", "what"),
    [
        (b"", "no message"),
        (message(b"a") + message(b"b"), "two messages"),
        (message(b"abc")[:-1], "a message cut off"),
        (b"\0\0", "a cut head"),
        (message(b"a", compressed=1), "compressed without an encoding"),
        (b"\x07" + message(b"a")[1:], "an unknown flag"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_malformed_request_body_never_reaches_the_handler(raw: Raw, body: bytes, what: str) -> None:
    served = await raw()
    async with await Client.open(served.port) as client:
        stream_id = client.connection.send_request(REQUEST)
        client.connection.send_data(stream_id, body, end_stream=True)
        await client.until(lambda: client.has_ended(stream_id))
        assert client.head(stream_id)[b"grpc-status"] in {b"13", b"12"}
        assert served.batches == []


@pytest.mark.parametrize(
    ("name", "value", "status"),
    [
        (b"content-type", b"text/plain", b"415"),
        (b"content-type", None, b"415"),
        (b":method", b"GET", b"405"),
    ],
    ids=str,
)
async def test_non_grpc_request_gets_an_http_error_status(
    raw: Raw, name: bytes, value: bytes | None, status: bytes
) -> None:
    served = await raw()
    pairs = [(key, value if key == name else found) for key, found in REQUEST if key != name or value is not None]
    async with await Client.open(served.port) as client:
        stream_id = client.connection.send_request([(key, found) for key, found in pairs if found], end_stream=True)
        await client.until(lambda: client.has_ended(stream_id))
        assert client.head(stream_id)[b":status"] == status


async def test_client_api_version_with_invalid_utf8_is_rejected(raw: Raw) -> None:
    """Older releases of etcd crash on such a header."""
    served = await raw()
    async with await Client.open(served.port) as client:
        for version, status in ((b"\xff\xfe", b"3"), ("\u00e9".encode(), b"0"), (b"3.5.1", b"0")):
            stream_id = client.ask(b"hello", [*REQUEST, (b"client-api-version", version)])
            await client.until(lambda stream_id=stream_id: client.has_ended(stream_id))  # type: ignore[misc]
            assert client.head(stream_id)[b"grpc-status"] == status
        assert client.head(1)[b"grpc-message"].decode() == INVALID_CLIENT_API_VERSION.message
        assert len(served.batches) == 2
