"""Tests the nghttp2 channel's connection: dialling, backoff, flow control and the detection of a lost server."""

import asyncio
import random
import ssl
from pathlib import Path

import grpc
import grpc.aio
import pytest
from ngh2 import PingReceived, RequestReceived, StreamClosed

from kvstore.rpc import ChannelOptions, ChannelTls
from kvstore.rpc.address import connect
from kvstore.rpc.client import nghttp2
from kvstore.rpc.client.channel import Channel
from kvstore.rpc.client.session import ClientSession
from kvstore.rpc.wire import framing
from kvstore.rpc.wire.session import Http2Session
from tests.kvstore.rpc.failed_calls import FAST, failure
from tests.kvstore.rpc.scripted import HEAD, Peer, echo, scripted, silent, unary_response
from tests.support.certificates import Certificates
from tests.support.channels import channel_options
from tests.support.clock import skip_ahead
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_SECONDS, until

State = grpc.ChannelConnectivity
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
SMALL_WINDOWS = channel_options(stream_window_bytes=65535, connection_window_bytes=131_072)
PATIENT = channel_options(reconnect_backoff_ms_min=60_000, reconnect_backoff_ms_max=60_000)


def session_of(channel: Channel) -> ClientSession:
    session = channel._connector._session
    assert session is not None
    return session


async def test_calls_fail_fast_after_a_refused_connection() -> None:
    async with Channel(f"127.0.0.1:{free_ports(1)[0]}", PATIENT) as channel:
        assert channel.get_state() is State.IDLE
        for _ in range(3):
            error = await failure(channel.unary_unary("/x")(b""))
            assert error.code() is UNAVAILABLE
            assert error.details().startswith("failed to connect to all addresses")
            assert "Connection refused" in error.details()
            assert channel.get_state(try_to_connect=True) is State.TRANSIENT_FAILURE
        assert channel._connector._backoff.failures == 1, "failing fast makes no attempts"
        waiting = channel.unary_unary("/x")(b"", wait_for_ready=True, timeout=0.05)
        assert (await failure(waiting)).code() is grpc.StatusCode.DEADLINE_EXCEEDED


async def test_channel_keeps_reconnecting_until_the_server_is_up() -> None:
    [port] = free_ports(1)
    async with Channel(f"127.0.0.1:{port}", FAST) as channel:
        patient = channel.unary_unary("/x")(b"", wait_for_ready=True)
        assert (await failure(channel.unary_unary("/x")(b""))).code() is UNAVAILABLE
        while channel._connector._backoff.failures < 3:
            assert channel.get_state() is State.TRANSIENT_FAILURE
            await asyncio.sleep(0)
        async with scripted(echo, port=port):
            assert await patient == b"/x"
            assert channel.get_state() is State.READY
            assert channel._connector._backoff.failures == 0


async def test_dial_cancelled_while_connecting_leaves_no_session(monkeypatch: pytest.MonkeyPatch) -> None:
    """uvloop closes the transport of a cancelled create_connection without notifying the protocol."""
    made: list[ClientSession] = []

    def connection_made(session: ClientSession, transport: asyncio.BaseTransport) -> None:
        Http2Session.connection_made(session, transport)
        made.append(session)
        dialing = channel._connector._connect_task
        assert dialing is not None
        dialing.cancel()

    monkeypatch.setattr(ClientSession, "connection_made", connection_made, raising=False)
    async with scripted(silent) as server, Channel(server.target, PATIENT) as channel:
        channel.get_state(try_to_connect=True)
        dialing = channel._connector._connect_task
        assert dialing is not None
        await asyncio.wait([dialing])
        await server.until(lambda: bool(server.peers))
        await server.peers[0].lost.wait()
        assert made[0].is_closed


async def test_reconnect_backoff_grows_up_to_its_maximum() -> None:
    options = channel_options(reconnect_backoff_ms_min=1_000, reconnect_backoff_ms_max=3_000)
    async with Channel("127.0.0.1:1", options) as channel:
        connector = channel._connector
        delays = []
        for _ in range(6):
            began = connector._loop.time()
            connector._on_attempt_failed(began, OSError("no"))
            assert connector._retry_timer is not None
            delay = connector._retry_timer.when() - began
            delays.append(round(delay, 3))  # uvloop's timers have millisecond resolution
            connector._retry_timer.cancel()
        assert 0.8 <= delays[0] <= 1.2
        assert 1.28 <= delays[1] <= 1.92
        assert all(2.4 <= delay <= 3.6 for delay in delays[3:])


async def test_connecting_to_a_silent_server_times_out() -> None:
    never = asyncio.Event()

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await never.wait()
        writer.close()

    server = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with Channel(f"127.0.0.1:{port}", ChannelOptions(connect_timeout_ms=30)) as channel:
        error = await failure(channel.unary_unary("/x")(b""))
        assert error.code() is UNAVAILABLE
        assert "timed out" in error.details()
    never.set()
    server.close()


async def test_a_handshake_that_outlasts_the_first_attempt_gets_more_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def slowly(*args, **options) -> None:
        await asyncio.sleep(0.12)
        await connect(*args, **options)

    monkeypatch.setattr("kvstore.rpc.client.dialer.connect", slowly)
    async with scripted(echo) as server, Channel(server.target, ChannelOptions(connect_timeout_ms=100)) as channel:
        assert await channel.unary_unary("/x")(b"", wait_for_ready=True, timeout=WAIT_SECONDS) == b"/x"


async def test_a_deadline_that_the_server_reports_ends_a_call_with_unread_messages() -> None:
    def expire(peer: Peer, stream_id: int, path: str) -> None:
        unary_response(peer.connection, stream_id, HEAD, framing.frame(b"unread"), [(b"grpc-status", b"4")])

    async with scripted(expire) as server, Channel(server.target, FAST) as channel, asyncio.timeout(WAIT_SECONDS):
        assert await channel.unary_stream("/x")(b"", timeout=3600).code() is grpc.StatusCode.DEADLINE_EXCEEDED


async def test_close_notifies_state_watchers_cancels_calls_and_rejects_new_ones() -> None:
    async with scripted(silent) as server:
        channel = Channel(server.target, FAST)
        await channel.channel_ready()
        call = channel.unary_unary("/x")(b"")
        watching = asyncio.ensure_future(channel.wait_for_state_change(State.READY))
        await asyncio.sleep(0)
        await channel.close()
        await watching
        assert channel.get_state() is State.SHUTDOWN
        with pytest.raises(asyncio.CancelledError):
            await call
        assert await call.code() is grpc.StatusCode.CANCELLED
        with pytest.raises(grpc.aio.UsageError):
            channel.unary_unary("/x")(b"")
        await server.peers[0].lost.wait()


async def test_close_waits_for_open_calls_during_the_grace_period() -> None:
    async with scripted(silent) as server:
        channel = Channel(server.target, FAST)
        call = channel.unary_unary("/x")(b"")
        await server.until(lambda: bool(server.peers and server.peers[0].saw(RequestReceived)))
        closing = asyncio.ensure_future(channel.close(grace=30))
        await asyncio.sleep(0)
        assert not closing.done()
        server.peers[0].answer(1, b"done")
        await closing
        assert await call == b"done"


async def test_keepalive_detects_a_silent_server_during_a_call() -> None:
    options = channel_options(keepalive_time_ms=20, keepalive_timeout_ms=20)
    async with (
        scripted(lambda peer, *_: peer.transport.pause_reading()) as server,
        Channel(server.target, options) as channel,
    ):
        error = await failure(channel.unary_unary("/x")(b""))
        assert error.code() is UNAVAILABLE
        assert "keepalive" in error.details()


def test_keepalive_pings_only_during_calls_and_keeps_a_responsive_connection() -> None:
    async def check() -> None:
        options = channel_options(keepalive_time_ms=1_000_000, keepalive_timeout_ms=1_000_000)
        async with scripted(echo) as server, Channel(server.target, options) as channel:
            await channel.unary_unary("/x")(b"")
            [peer], session = server.peers, session_of(channel)
            skip_ahead(1000)
            await asyncio.sleep(0.001)  # this timer fires after those that are overdue
            server.script = silent
            call = channel.unary_unary("/x")(b"")
            await until(lambda: len(peer.saw(RequestReceived)) == 2)
            for pings in range(3):
                assert len(peer.saw(PingReceived)) == pings
                skip_ahead(1000)
                await until(lambda pings=pings: len(peer.saw(PingReceived)) > pings and not session._waits_for_pong)
            assert not call.done()

    asyncio.run(check())  # on asyncio's own loop, whose clock can be moved


# Flow control


async def test_too_many_pings_error_doubles_the_keepalive_interval() -> None:
    async with scripted(echo) as server, Channel(server.target, channel_options(keepalive_time_ms=60_000)) as channel:
        for connections, seconds in ((1, 60), (2, 120), (3, 240)):
            assert await channel.unary_unary("/x")(b"") == b"/x"
            assert len(server.peers) == connections
            assert session_of(channel)._keepalive_seconds == seconds
            peer = server.peers[-1]
            peer.connection.send_goaway(nghttp2.ErrorCode.ENHANCE_YOUR_CALM, debug_data=b"too_many_pings")
            peer.flush()
            await peer.lost.wait()


async def test_unread_messages_apply_backpressure_until_they_are_read() -> None:
    count = 64

    def script(peer: Peer, stream_id: int, path: str) -> None:
        if path == "/flood":
            peer.connection.send_response(stream_id, HEAD)
            for number in range(count):
                nghttp2.send_data(peer.connection, stream_id, framing.frame(bytes([number]) * 10_000))
            peer.connection.send_trailers(stream_id, [(b"grpc-status", b"0")])
        else:
            echo(peer, stream_id, path)

    async with scripted(script) as server, Channel(server.target, SMALL_WINDOWS) as channel:
        stream = channel.unary_stream("/flood")(b"")
        await stream.initial_metadata()
        for _ in range(5):
            assert await channel.unary_unary("/other")(b"") == b"/other", "another stream has a window of its own"
        session = session_of(channel)
        assert 0 < session.unacknowledged_bytes <= 65535
        messages = [message async for message in stream]
        assert messages == [bytes([number]) * 10_000 for number in range(count)]
        assert session.unacknowledged_bytes == 0


@pytest.mark.parametrize("is_behind_another", [False, True])
async def test_a_message_larger_than_the_window_arrives(is_behind_another: bool) -> None:
    def script(peer: Peer, stream_id: int, path: str) -> None:
        peer.connection.send_response(stream_id, HEAD)
        if is_behind_another:
            nghttp2.send_data(peer.connection, stream_id, framing.frame(b"small"))
        nghttp2.send_data(peer.connection, stream_id, framing.frame(b"x" * 1_000_000))
        peer.connection.send_trailers(stream_id, [(b"grpc-status", b"0")])

    async with scripted(script) as server, Channel(server.target, SMALL_WINDOWS) as channel:
        stream = channel.unary_stream("/x")(b"")
        await stream.initial_metadata()
        sizes = [len(message) async for message in stream]
        assert sizes == ([5, 1_000_000] if is_behind_another else [1_000_000])
        assert session_of(channel).unacknowledged_bytes == 0


async def test_cancelled_streams_release_their_flow_control_credit() -> None:
    """Many times the window's size arrives on streams that are cancelled before, during and after its arrival."""

    def script(peer: Peer, stream_id: int, path: str) -> None:
        if path == "/echo":
            echo(peer, stream_id, path)
            return
        peer.connection.send_response(stream_id, HEAD)
        nghttp2.send_data(peer.connection, stream_id, framing.frame(b"x" * 9_000))
        peer.flush()
        nghttp2.send_data(peer.connection, stream_id, framing.frame(b"x" * 9_000))

    async with scripted(script) as server, Channel(server.target, SMALL_WINDOWS) as channel:
        for round_ in range(100):
            stream = channel.unary_stream("/x")(b"")
            if round_ % 2:
                await stream.initial_metadata()
            else:
                await stream.read()
            stream.cancel()
            with pytest.raises(asyncio.CancelledError):
                await stream.read()
        assert await channel.unary_unary("/echo")(b"") == b"/echo"
        assert session_of(channel).unacknowledged_bytes == 0
        assert not session_of(channel).streams


async def test_a_connection_whose_window_has_shrunk_is_replaced() -> None:
    """When a stream is reset, the ngh2 binding never returns the bytes of a partly received frame to the window."""
    pieces: list[bytes] = []

    def script(peer: Peer, stream_id: int, path: str) -> None:
        if path == "/echo":
            echo(peer, stream_id, path)
            return
        peer.connection.send_response(stream_id, HEAD)
        peer.flush()
        nghttp2.send_data(peer.connection, stream_id, framing.frame(b"x" * 16_000))
        frame = peer.connection.data_to_send()
        peer.transport.write(frame[:15_000])
        pieces.append(frame[15_000:])

    async with scripted(script) as server, Channel(server.target, SMALL_WINDOWS) as channel:
        await channel.channel_ready()
        first = session_of(channel)
        for _ in range(40):
            if first.is_draining:
                break
            stream = channel.unary_stream("/x")(b"")
            before = first.connection.local_window_size
            while first.connection.local_window_size > before - 14_000:  # wait until the partial frame has arrived
                await asyncio.sleep(0)
            stream.cancel()
            peer = server.peers[0]
            closed = len(peer.saw(StreamClosed))
            await server.until(lambda peer=peer, closed=closed: len(peer.saw(StreamClosed)) > closed)  # type: ignore[misc]
            peer.transport.write(pieces.pop())
            assert await channel.unary_unary("/echo")(b"") == b"/echo"
        assert first.is_draining
        await server.peers[0].lost.wait()
        assert await channel.unary_unary("/echo")(b"") == b"/echo"
        assert len(server.peers) == 2
        assert session_of(channel).connection.local_window_size > SMALL_WINDOWS.connection_window_bytes // 2


async def test_blocked_writer_is_released_when_its_call_is_cancelled() -> None:
    async with scripted(silent, window=1000) as server, Channel(server.target, FAST) as channel:
        call = channel.stream_stream("/x")()
        await channel.channel_ready()
        # The scripted server stops reading, so it sends no window updates.
        server.peers[0].transport.pause_reading()
        written = 0

        async def write() -> None:
            nonlocal written
            while True:
                await call.write(b"x" * 10_000)
                written += 1

        writing = asyncio.ensure_future(write())
        while not session_of(channel).blocked_writers:
            await asyncio.sleep(0)
        assert 6 <= written <= 8
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await writing


# TLS


@pytest.mark.parametrize("protocols", [["h2"], ["http/1.1"], []])
async def test_tls_connection_requires_alpn_to_select_http2(tmp_path: Path, protocols: list[str]) -> None:
    certificates = Certificates(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates.server.cert, certificates.server.key)
    context.set_alpn_protocols(protocols)
    options = channel_options(tls=ChannelTls(ca_file=certificates.ca))
    async with scripted(echo, tls=context) as server, Channel(f"https://{server.target}", options) as channel:
        if "h2" in protocols:
            assert await channel.unary_unary("/x")(b"") == b"/x"
            return
        error = await failure(channel.unary_unary("/x")(b""))
        assert error.code() is UNAVAILABLE
        assert "ALPN" in error.details()


async def test_further_channel_keeps_the_tls_files_that_the_first_has_read(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates.server.cert, certificates.server.key)
    context.set_alpn_protocols(["h2"])
    options = channel_options(tls=ChannelTls(ca_file=certificates.ca))
    async with scripted(echo, tls=context) as server, Channel(f"https://{server.target}", options) as first:
        await first.unary_unary("/x")(b"")
        certificates.ca.unlink()
        async with Channel(f"https://{server.target}", options) as second:
            assert await second.unary_unary("/x")(b"") == b"/x"


async def test_server_with_an_untrusted_certificate_is_rejected(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates.server.cert, certificates.server.key)
    context.set_alpn_protocols(["h2"])
    options = channel_options(tls=ChannelTls(ca_file=certificates.other_ca))
    async with scripted(echo, tls=context) as server, Channel(f"https://{server.target}", options) as channel:
        error = await failure(channel.unary_unary("/x")(b""))
        assert error.code() is UNAVAILABLE
        assert "certificate" in error.details()


async def test_reconnecting_leaves_the_random_numbers_of_the_program_alone() -> None:
    state = random.getstate()
    async with Channel(f"127.0.0.1:{free_ports(1)[0]}", channel_options()) as channel:
        await failure(channel.unary_unary("/x")(b""))
    assert random.getstate() == state
