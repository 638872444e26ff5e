"""Tests connecting on demand, reconnecting, and stopping a server while calls are in flight."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import pytest

from tests.kvstore.rpc.ends import EOF, SECONDS, Ends, echo, error_of, method, soon
from tests.kvstore.rpc.pairs import GRPCIO
from tests.support.ports import free_ports
from tests.support.waiting import until

Code = grpc.StatusCode
State = grpc.ChannelConnectivity


class Gate:
    """A unary handler that responds only after `go` is set."""

    def __init__(self) -> None:
        self.began = asyncio.Event()
        self.go = asyncio.Event()
        self.cancelled = asyncio.Event()

    async def serve(self, request: bytes, context: Any) -> bytes:
        self.began.set()
        try:
            await self.go.wait()
        except asyncio.CancelledError:
            self.cancelled.set()
            raise
        return request


async def test_call_fails_with_unavailable_if_no_server_listens(ends: Ends) -> None:
    """The client relies on the text of this error to know that nothing was sent."""
    channel = ends.channel(port=free_ports(1)[0])
    status = await error_of(method(channel, "unary_unary")(b""))
    assert status.code is Code.UNAVAILABLE
    assert status.details is not None
    assert status.details.startswith("failed to connect to all addresses")
    stream = method(channel, "stream_stream")()
    assert (await error_of(stream.read())).code is Code.UNAVAILABLE


async def test_channel_state_goes_from_idle_to_ready_to_shutdown(ends: Ends) -> None:
    """The test waits for state changes the same way as Endpoint.connect."""
    server = await ends.serve(unary_unary=echo)
    channel = ends.channel()
    assert channel.get_state() is State.IDLE
    assert await _connected(channel) is State.READY
    assert await method(channel, "unary_unary")(b"a") == b"a"
    assert channel.get_state() is State.READY
    changed = asyncio.ensure_future(channel.wait_for_state_change(State.READY))
    await server.stop(0)
    await soon(changed)
    assert channel.get_state() is not State.READY
    await channel.close()
    assert channel.get_state() is State.SHUTDOWN


async def test_channel_state_is_transient_failure_if_no_server_listens(ends: Ends) -> None:
    channel = ends.channel(port=free_ports(1)[0])
    assert channel.get_state() is State.IDLE
    assert await _connected(channel) is State.TRANSIENT_FAILURE


async def _connected(channel: Any) -> grpc.ChannelConnectivity:
    """Connect, and return the first state that is READY or TRANSIENT_FAILURE."""
    state: grpc.ChannelConnectivity = channel.get_state(try_to_connect=True)
    async with asyncio.timeout(SECONDS):
        while state not in (State.READY, State.TRANSIENT_FAILURE):
            await channel.wait_for_state_change(state)
            state = channel.get_state(try_to_connect=True)
    return state


async def test_channel_ready_waits_until_the_channel_is_connected(ends: Ends) -> None:
    await ends.serve(unary_unary=echo)
    channel = ends.channel()
    await soon(channel.channel_ready())
    assert channel.get_state() is State.READY


@pytest.mark.also_tls
async def test_wait_for_ready_waits_for_a_server_until_the_deadline(ends: Ends) -> None:
    [port] = free_ports(1)
    channel = ends.channel(port=port)
    status = await error_of(method(channel, "unary_unary")(b"", wait_for_ready=True, timeout=0.3))
    assert status.code is Code.DEADLINE_EXCEEDED
    call = method(channel, "unary_unary")(b"a", wait_for_ready=True)
    await until(lambda: channel.get_state() is State.TRANSIENT_FAILURE)
    assert not call.done()
    await ends.start(ends.server(unary_unary=echo), port)
    assert await soon(call) == b"a"


@pytest.mark.also_tls
async def test_channel_reconnects_to_a_restarted_server(ends: Ends) -> None:
    server = await ends.serve(unary_unary=echo)
    port = ends.port
    channel = ends.channel()
    assert await method(channel, "unary_unary")(b"before") == b"before"
    await server.stop(0)
    if ends.pair.client == GRPCIO:  # otherwise it may call on the closing TLS connection, and wait until that times out
        await soon(channel.wait_for_state_change(grpc.ChannelConnectivity.READY))
    assert (await error_of(method(channel, "unary_unary")(b""))).code is Code.UNAVAILABLE
    await ends.start(ends.server(unary_unary=echo), port)
    again = method(channel, "unary_unary")
    try:
        answer = await soon(again(b"after", wait_for_ready=True))
    except grpc.aio.AioRpcError as error:
        # grpcio's client may start one call on the closing connection and lose that call. The native client must not.
        if ends.pair.client != GRPCIO or error.code() is not grpc.StatusCode.UNAVAILABLE:
            raise
        answer = await soon(again(b"after", wait_for_ready=True))
    assert answer == b"after"


@pytest.mark.also_tls
async def test_graceful_stop_lets_open_calls_finish(ends: Ends) -> None:
    gate = Gate()
    server = await ends.serve(unary_unary=gate.serve)
    channel = ends.channel()
    call = method(channel, "unary_unary")(b"a")
    await soon(gate.began.wait())
    stopping = asyncio.ensure_future(server.stop(1000))
    # The server refuses new connections once it begins to stop. Until then, it may still accept a new call.
    async with asyncio.timeout(SECONDS):
        while True:
            status = await error_of(method(ends.channel(), "unary_unary")(b"", timeout=SECONDS / 10))
            if status.code is Code.UNAVAILABLE:
                break
    assert not stopping.done()
    gate.go.set()
    assert await soon(call) == b"a"
    await soon(stopping)
    assert (await error_of(method(channel, "unary_unary")(b""))).code is Code.UNAVAILABLE


async def test_stop_without_grace_cancels_open_calls(ends: Ends) -> None:
    gate = Gate()
    server = await ends.serve(unary_unary=gate.serve)
    channel = ends.channel()
    call = method(channel, "unary_unary")(b"a")
    await soon(gate.began.wait())
    await soon(server.stop(None))
    assert (await error_of(call)).code in {Code.UNAVAILABLE, Code.CANCELLED}
    await soon(gate.cancelled.wait())


async def test_open_calls_are_cancelled_when_the_grace_period_expires(ends: Ends) -> None:
    gate = Gate()
    server = await ends.serve(unary_unary=gate.serve)
    channel = ends.channel()
    call = method(channel, "unary_unary")(b"a")
    await soon(gate.began.wait())
    await soon(server.stop(0.1))
    assert (await error_of(call)).code in {Code.UNAVAILABLE, Code.CANCELLED}
    await soon(gate.cancelled.wait())
    await soon(server.stop(0.1))
    await soon(server.stop(None))


@pytest.mark.also_tls
async def test_closing_a_channel_cancels_its_open_calls(ends: Ends) -> None:
    gate = Gate()
    await ends.serve(unary_unary=gate.serve, stream_stream=_chat)
    channel = ends.channel()
    unary = method(channel, "unary_unary")(b"a")
    stream = method(channel, "stream_stream")()
    await stream.write(b"a")
    assert await stream.read() == b"a"
    await soon(gate.began.wait())
    await channel.close()
    for call in (unary, stream):
        assert await soon(call.code()) is Code.CANCELLED
    await soon(gate.cancelled.wait())
    with pytest.raises(grpc.aio.UsageError, match=r"Channel is closed\."):
        method(channel, "unary_unary")(b"a")
    await channel.close()


async def _chat(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
    async for request in requests:
        yield request


async def test_graceful_channel_close_lets_open_calls_finish(ends: Ends) -> None:
    gate = Gate()
    await ends.serve(unary_unary=gate.serve)
    channel = ends.channel()
    call = method(channel, "unary_unary")(b"a")
    await soon(gate.began.wait())
    closing = asyncio.ensure_future(channel.close(1000))
    gate.go.set()
    assert await soon(call) == b"a"
    await soon(closing)


async def test_channel_closes_when_used_as_a_context_manager(ends: Ends) -> None:
    await ends.serve(unary_unary=echo)
    async with ends.channel() as channel:
        assert await method(channel, "unary_unary")(b"a") == b"a"
    assert channel.get_state() is State.SHUTDOWN


async def test_open_streams_fail_when_the_server_stops(ends: Ends) -> None:
    server = await ends.serve(stream_stream=_chat)
    channel = ends.channel()
    calls = [method(channel, "stream_stream")() for _ in range(10)]
    for call in calls:
        await call.write(b"a")
        assert await call.read() == b"a"
    await server.stop(None)
    for call in calls:
        assert (await error_of(call.read())).code in {Code.UNAVAILABLE, Code.CANCELLED}
        with pytest.raises(asyncio.InvalidStateError, match=r"RPC already finished\."):
            await call.write(b"b")


async def test_stream_keeps_working_during_the_grace_period(ends: Ends) -> None:
    """GOAWAY says which calls the server has accepted, and those calls continue in both directions."""
    server = await ends.serve(stream_stream=_chat)
    channel = ends.channel()
    call = method(channel, "stream_stream")()
    await call.write(b"a")
    assert await call.read() == b"a"
    stopping = asyncio.ensure_future(server.stop(1000))
    await asyncio.sleep(0)
    for _ in range(20):
        await call.write(b"b")
        assert await call.read() == b"b"
    await call.done_writing()
    assert await call.read() is EOF
    assert await call.code() is Code.OK
    await soon(stopping)


@pytest.mark.slow
async def test_keepalive_pings_do_not_disturb_a_long_call(ends: Ends) -> None:
    """With pings at the highest rate that gRPC's client allows, neither end closes the connection."""
    arguments = [
        ("grpc.keepalive_time_ms", 1000),
        ("grpc.keepalive_timeout_ms", 1000),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
    ]
    permissive = [
        ("grpc.http2.min_ping_interval_without_data_ms", 100),
        ("grpc.http2.min_recv_ping_interval_without_data_ms", 100),
    ]
    gate = Gate()
    await ends.serve([*arguments, *permissive], unary_unary=gate.serve)
    channel = ends.channel(arguments)
    call = method(channel, "unary_unary")(b"a")
    await soon(gate.began.wait())
    done, _ = await asyncio.wait([asyncio.ensure_future(_awaited(call))], timeout=3.5)
    assert not done
    gate.go.set()
    assert await soon(call) == b"a"


async def _awaited(call: Any) -> Any:
    return await call


async def test_keepalive_detects_a_server_that_stops_responding(ends: Ends) -> None:
    """The server accepts all data and never responds, like a host that has lost its network."""
    release = asyncio.Event()

    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # An empty SETTINGS frame, the minimum that a server must send.
        writer.write(b"\x00\x00\x00\x04\x00\x00\x00\x00\x00")
        await release.wait()
        writer.close()

    if ends.pair.tls:
        pytest.skip("not applicable: what is silent below TLS is the same")
    if ends.pair.client == GRPCIO:
        pytest.skip("not applicable: grpcio leaves it to TCP_USER_TIMEOUT: a kernel that acknowledges counts as alive")
    swallowing = await asyncio.start_server(silent, "127.0.0.1", 0)
    port = swallowing.sockets[0].getsockname()[1]
    channel = ends.channel([("grpc.keepalive_time_ms", 1000), ("grpc.keepalive_timeout_ms", 500)], port=port)
    status = await soon(error_of(method(channel, "unary_unary")(b"")))
    assert status.code is Code.UNAVAILABLE
    release.set()
    swallowing.close()


@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate], ids=str)
async def test_compressed_requests_are_accepted(ends: Ends, compression: grpc.Compression) -> None:
    """Clients may compress their requests. The server decides whether to compress its responses."""
    if ends.pair.client != GRPCIO:
        pytest.skip("not applicable: the native client does not compress")
    channel = await ends.connect(unary_unary=echo, stream_stream=_chat)
    message = b"compressible " * 10_000
    call = method(channel, "unary_unary")(message, compression=compression)
    assert await call == message
    stream = method(channel, "stream_stream")(iter([message, b"", message]), compression=compression)
    assert [got async for got in stream] == [message, b"", message]
