"""Tests the limits on what clients can consume: streams, connections, handshake time, calls and unread bytes."""

import asyncio
import socket
from collections.abc import Awaitable, Callable

import grpc
import ngh2
import pytest

from tests.kvstore.rpc.ends import SECONDS, Ends, error_of, soon
from tests.kvstore.rpc.pairs import NATIVE
from tests.kvstore.rpc.raw import (
    CHAT,
    END_HEADERS,
    HEADERS,
    PREFACE,
    PROTOCOL,
    REFUSED,
    SETTINGS,
    Client,
    Socket,
    block,
    call,
    frame,
    headers,
    message,
)
from tests.kvstore.rpc.services import Served
from tests.support.certificates import Certificates
from tests.support.waiting import until

Raw = Callable[..., Awaitable[Served]]


async def test_stream_beyond_the_concurrency_limit_is_refused(raw: Raw) -> None:
    """The client has acknowledged the limit, so the server may either refuse the stream or close the connection."""
    served = await raw(max_concurrent_streams=5)
    async with await Socket.open(served.port) as peer:
        await peer.until(lambda found: found.kind == SETTINGS and found.flags == 1)
        peer.send(frame(SETTINGS, 1))
        peer.send(*[headers(2 * number + 1, CHAT) for number in range(6)])
        assert await peer.verdict() in {("reset", REFUSED), ("goaway", PROTOCOL)}
        assert len(served.opened) == 5


async def test_compliant_client_queues_streams_beyond_the_limit(ends: Ends) -> None:
    served = Served(ends, max_concurrent_streams=5)
    await ends.start_rpc(served.server)
    served.channel = ends.rpc_channel()
    chats = [served.chat() for _ in range(5)]
    for chat in chats:
        await chat.write(b"a")
        assert await chat.read() == b"a"
    waiting = [served.ask(b"%d" % number) for number in range(20)]
    assert served.batches == []
    for chat in chats:
        chat.cancel()
    wanted = [b"%d" % number for number in range(20)]
    answers = await soon(asyncio.gather(*waiting, return_exceptions=True))
    begun = [asked for batch in served.batches for asked in batch]
    if ends.pair.server == NATIVE:
        assert answers == wanted
    # grpcio's server counts a call until it has released the handler, which a client cannot observe. So it refuses some
    # calls that arrive right after another call has finished. Refused calls must not have reached the handler.
    for answer, asked in zip(answers, wanted, strict=True):
        assert answer == asked or answer.code() is grpc.StatusCode.UNAVAILABLE
        assert begun.count(asked) == (answer == asked)


async def test_connection_beyond_the_limit_is_closed(raw: Raw) -> None:
    served = await raw(connections_max=3)
    peers = [await Socket.open(served.port) for _ in range(3)]
    for peer in peers:
        assert await peer.verdict() == ("fine", 0)
    async with await Socket.open(served.port) as fourth:
        assert await fourth.verdict() == ("closed", 0)
    for peer in peers:
        await peer.__aexit__(None, None, None)


@pytest.mark.parametrize("hello", [b"", PREFACE[:10], PREFACE[:-1]], ids=["nothing", "a part", "all but one byte"])
async def test_connection_with_an_incomplete_preface_times_out(raw: Raw, hello: bytes) -> None:
    served = await raw(handshake_timeout_ms=150)
    await served.connect()
    async with await Socket.open(served.port, hello) as peer:
        assert await peer.read() is None


async def test_idle_sockets_time_out_without_disturbing_other_clients(raw: Raw) -> None:
    served = await raw(handshake_timeout_ms=1000)
    await served.connect()
    sockets = [await asyncio.open_connection("127.0.0.1", served.port) for _ in range(300)]
    for number in range(20):
        assert await served.ask(b"%d" % number, timeout=SECONDS) == b"%d" % number
    for reader, writer in sockets:
        assert await soon(reader.read()) == b""
        writer.close()


async def test_incomplete_tls_handshake_times_out(certificates: Certificates) -> None:
    """The client sends nothing, or only the beginning of a ClientHello."""
    from tests.kvstore.rpc.pairs import GRPCIO, NATIVE, Pair

    pair = Pair(NATIVE, GRPCIO, tls=True)
    ends = Ends(pair, certificates)
    served = Served(ends, handshake_timeout_ms=300)
    await ends.start_rpc(served.server)
    served.channel = ends.rpc_channel()
    await served.connect()
    for hello in (b"", b"\x16\x03\x01\x02\x00\x01"):
        reader, writer = await asyncio.open_connection("127.0.0.1", ends.port)
        writer.write(hello)
        assert await served.ask(b"meanwhile") == b"meanwhile"
        assert await soon(reader.read()) == b""
        writer.close()
    await ends.close()


async def test_plaintext_connection_to_a_tls_port_is_closed(certificates: Certificates) -> None:
    from tests.kvstore.rpc.pairs import GRPCIO, NATIVE, Pair

    pair = Pair(NATIVE, GRPCIO, tls=True)
    ends = Ends(pair, certificates)
    served = Served(ends)
    await ends.start_rpc(served.server)
    served.channel = ends.rpc_channel()
    reader, writer = await asyncio.open_connection("127.0.0.1", ends.port)
    writer.write(PREFACE + frame(SETTINGS) + call(1))
    while await soon(reader.read(1000)):
        continue
    writer.close()
    assert await served.ask(b"hello") == b"hello"
    assert served.batches == [[b"hello"]]
    await ends.close()


async def test_calls_beyond_the_pending_limit_fail_with_unavailable(raw: Raw) -> None:
    """The server accepts calls again as soon as a pending call completes."""
    served = await raw(pending_calls_max=3)
    held = [served.ask(b"hold") for _ in range(3)]
    await until(lambda: len(served.held) == 3)
    status = await error_of(served.ask(b"fourth"))
    assert status.code is grpc.StatusCode.UNAVAILABLE
    served.held[0].reply(b"done")
    assert await served.ask(b"fifth") == b"fifth"
    for pending in served.held[1:]:
        pending.reply(b"done")
    assert await soon(asyncio.gather(*held)) == [b"done"] * 3


async def test_cancelled_calls_free_their_slots(raw: Raw) -> None:
    served = await raw(pending_calls_max=3)
    for _ in range(10):
        asked = [served.ask(b"hold") for _ in range(3)]
        await until(lambda: len(served.held) == 3)
        for one in asked:
            one.cancel()
        await until(lambda: all(pending.cancelled for pending in served.held))
        served.held.clear()
    assert await served.ask(b"next") == b"next"


async def test_broken_connection_frees_the_slots_of_its_calls(raw: Raw) -> None:
    served = await raw(pending_calls_max=3)
    for _ in range(10):
        async with await Socket.open(served.port) as peer:
            peer.send(*[call(stream_id, b"hold") for stream_id in (1, 3, 5)])
            await until(lambda: len(served.held) == 3)
        await until(lambda: all(pending.cancelled for pending in served.held))
        served.held.clear()
    assert await served.ask(b"next") == b"next"


async def test_endless_header_block_closes_the_connection(raw: Raw) -> None:
    """The client keeps sending CONTINUATION frames. The server must close the connection before they use much
    memory.
    """
    served = await raw()
    piece = block([(b"x-more", b"y" * 4000)])
    async with await Socket.open(served.port) as peer:
        peer.send(frame(HEADERS, 0, 1, block(CHAT)), *[frame(9, 0, 1, piece) for _ in range(2000)])
        kind, _ = await peer.verdict()
        assert kind in {"goaway", "closed"}
    assert not served.opened


async def test_hpack_bomb_never_reaches_the_handler(raw: Raw) -> None:
    """One large field in HPACK's table is referenced thousands of times, at one byte per reference."""
    served = await raw()
    # A literal header with incremental indexing, which becomes entry 62 of the table.
    large = b"\x40" + bytes([6]) + b"x-bomb" + b"\x7f\x81\x1e" + b"b" * 3968
    async with await Socket.open(served.port) as peer:
        peer.send(frame(HEADERS, END_HEADERS | 1, 1, block(CHAT) + large + b"\xbe" * 8000))
        await peer.verdict()
    assert not served.opened


async def test_queued_bytes_are_freed_when_a_client_that_never_reads_disconnects(raw: Raw) -> None:
    """The kernel's buffers fill up, and the server counts the remaining bytes as queued."""
    served = await raw()
    async with await Client.open(served.port, {4: 1 << 30}) as client:
        client.connection.set_local_window_size(1 << 30)
        ids = [client.ask(b"flood", CHAT, end=False) for _ in range(5)]
        await client.drain()
        await until(lambda: len(served.opened) == 5)
        await until(lambda: all(handler.stream.queued_bytes or handler.drained_count for handler in served.opened))
        assert len(ids) == 5
    for handler in served.opened:
        await soon(handler.is_closed.wait())
        assert handler.stream.queued_bytes == 0


async def test_stuck_streams_do_not_block_other_calls(raw: Raw) -> None:
    """Ten streams on one connection are never read, and a unary call on that connection still completes."""
    served = await raw()
    async with await Client.open(served.port, {4: 1000}) as client:
        stuck = [client.ask(b"flood", CHAT, end=False) for _ in range(10)]
        client.flush()
        await until(lambda: len(served.opened) == 10)
        good = client.ask(b"hello")
        await client.until(lambda: client.has_ended(good))
        assert client.body(good) == message(b"hello")
        assert all(handler.stream.queued_bytes > 4_000_000 for handler in served.opened)
        for stream_id in stuck:
            client.connection.reset_stream(stream_id, 8)
        client.flush()
        for handler in served.opened:
            await soon(handler.is_closed.wait())
        assert not client.of(ngh2.GoAwayReceived)


async def test_tcp_reset_cancels_the_open_calls_of_its_connection(raw: Raw) -> None:
    served = await raw()
    for _ in range(20):
        sock = socket.create_connection(("127.0.0.1", served.port))
        sock.sendall(PREFACE + frame(SETTINGS) + call(1, b"hold") + headers(3, CHAT))
        count = len(served.held)
        await until(lambda count=count: len(served.held) > count or served.held)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        sock.close()
        await until(lambda: all(pending.cancelled for pending in served.held))
        served.held.clear()
    for handler in served.opened:
        await soon(handler.is_closed.wait())
