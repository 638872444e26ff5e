"""Tests the load generator against a grpcio server: statuses, streams, flow control and lost connections."""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import pytest

from bench import channel
from bench.clusters import client_context
from bench.load import FAILURES_MAX, Load, Operation, connect, disconnect
from tests.project.bench.fakes import FakeMember, serving
from tests.support.certificates import Certificates

MIB = 1 << 20
PUT = "/etcdserverpb.KV/Put"


@pytest.fixture
async def member() -> FakeMember:
    return FakeMember()


@pytest.fixture
async def url(member: FakeMember) -> AsyncIterator[str]:
    async with serving(member) as found:
        yield found


async def ask(connection: channel.Channel, path: str, message: bytes) -> tuple[int, bytes]:
    answer: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
    connection.call(path, message, lambda status, response: answer.set_result((status, response)))
    return await answer


@pytest.mark.slow
class TestUnary:
    async def test_responses_are_matched_to_their_calls(self, url: str) -> None:
        connection = await channel.dial(url, None)
        found = await asyncio.gather(*[ask(connection, "/test/Echo", b"%d" % number) for number in range(200)])
        assert found == [(0, b"%d" % number) for number in range(200)]
        await connection.close()

    @pytest.mark.parametrize("details", ["etcdserver: leader changed", "", "long " * 800 + ".", "é\n%"])
    async def test_status_code_is_parsed_whatever_the_status_message(
        self, url: str, member: FakeMember, details: str
    ) -> None:
        member.fail_each = 1
        member.details = details
        connection = await channel.dial(url, None)
        assert (await ask(connection, PUT, b""))[0] == grpc.StatusCode.UNAVAILABLE.value[0]
        assert (await ask(connection, "/test/Nothing", b""))[0] == grpc.StatusCode.UNIMPLEMENTED.value[0]
        assert await ask(connection, "/test/Echo", b"still there") == (0, b"still there")
        await connection.close()

    async def test_malformed_header_fails_the_call(self, url: str, member: FakeMember) -> None:
        """HTTP/2 forbids a trailing space in a header value, and gRPC does not percent-encode that space."""
        member.fail_each = 1
        member.details = "the end "
        connection = await channel.dial(url, None)
        assert (await ask(connection, PUT, b""))[0] == channel.STATUS_UNKNOWN
        await connection.close()

    async def test_large_response_arrives_complete(self, url: str) -> None:
        connection = await channel.dial(url, None)
        assert await ask(connection, "/test/Large", b"3000000") == (0, b"x" * 3_000_000)
        await connection.close()

    async def test_calls_fail_when_the_connection_is_lost(self) -> None:
        server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        connection = await channel.dial(f"http://127.0.0.1:{port}", None)
        assert (await ask(connection, "/test/Echo", b""))[0] == channel.STATUS_UNAVAILABLE
        assert (await ask(connection, "/test/Echo", b""))[0] == channel.STATUS_UNAVAILABLE, "a later call too"
        await connection.close()
        server.close()

    async def test_call_succeeds_over_mutual_tls(self, certificates: Certificates) -> None:
        pair = certificates.server
        files = [file.read_bytes() for file in (pair.key, pair.cert, certificates.ca)]
        server = grpc.aio.server()
        server.add_generic_rpc_handlers([FakeMember()])
        credentials = grpc.ssl_server_credentials([(files[0], files[1])], files[2], require_client_auth=True)
        port = server.add_secure_port("127.0.0.1:0", credentials)
        await server.start()
        connection = await channel.dial(f"https://127.0.0.1:{port}", client_context(certificates))
        assert await ask(connection, "/test/Echo", b"secret") == (0, b"secret")
        await connection.close()
        await server.stop(None)


async def test_mebibyte_messages_pass_flow_control_in_both_directions(url: str) -> None:
    opened = await channel.dial(url)
    sizes = [MIB + number for number in range(10)]
    found = await asyncio.gather(*[ask(opened, "/test/Size", b"x" * size) for size in sizes])
    assert found == [(0, b"%d" % size) for size in sizes]
    back = await asyncio.gather(*[ask(opened, "/test/Echo", bytes([size % 251]) * size) for size in sizes])
    assert back == [(0, bytes([size % 251]) * size) for size in sizes]
    await opened.close()


async def test_stream_larger_than_the_flow_control_window_arrives_complete(url: str) -> None:
    opened = await channel.dial(url)
    count = 40
    got = Counter[bytes]()
    ended = asyncio.get_running_loop().create_future()
    stream = opened.stream("/test/Flood", lambda message: got.update([message[:4] + message[-4:]]), ended.set_result)
    stream.send(str(count).encode(), last=True)
    assert await ended == 0
    assert got == {number.to_bytes(4, "big") * 2: 1 for number in range(count)}
    await opened.close()


async def test_bidirectional_stream_keeps_order_and_cancelled_stream_delivers_nothing(url: str) -> None:
    opened = await channel.dial(url)
    got: list[bytes] = []
    arrived = asyncio.Event()
    ended = asyncio.get_running_loop().create_future()

    def received(message: bytes) -> None:
        got.append(message)
        if len(got) == 1000:
            arrived.set()

    stream = opened.stream("/test/Stream", received, ended.set_result)
    sent = [b"%d" % number * (number % 50) for number in range(1000)]
    for message in sent:
        stream.send(message)
    await arrived.wait()
    assert got == sent
    other = opened.stream("/test/Stream", received, ended.set_result)
    other.cancel()
    other.send(b"into the void")
    stream.send(b"", last=True)
    assert await ended == 0
    await opened.close()


@pytest.mark.parametrize("cuts", [[], [1], [4], [5], [6], [3, 9, 15], list(range(30))])
def test_messages_are_reassembled_across_any_frame_boundaries(cuts: list[int]) -> None:
    messages = [b"one", b"", b"three" * 3]
    whole = b"".join(channel.framed(message) for message in messages)
    edges = [0, *cuts, len(whole)]
    cutter = channel.Messages()
    found = [
        message for start, end in itertools.pairwise(edges) if end > start for message in cutter.feed(whole[start:end])
    ]
    assert found == messages


def put() -> Operation:
    return Operation(PUT, lambda: b"", writes=1)


async def test_counted_loop_makes_exactly_the_requested_number_of_calls(url: str, member: FakeMember) -> None:
    opened = await connect([url], 3)
    measured = await Load(opened, put, []).counted(in_flight=10, count=95)
    assert (measured.done, measured.writes, member.puts, measured.failed) == (95, 95, 95, {})
    await disconnect(opened)


async def test_closed_loop_counts_all_writes_but_times_only_the_measurement_window(
    url: str, member: FakeMember
) -> None:
    opened = await connect([url], 3)
    measured = await Load(opened, put, []).closed(in_flight=6, seconds=0.2)
    assert 0 < measured.done < measured.writes
    assert measured.writes == member.puts == member.revision - 1
    assert measured.histogram.percentile(50) > 0
    await disconnect(opened)


async def test_open_loop_makes_calls_at_the_requested_rate(url: str) -> None:
    opened = await connect([url], 2)
    measured = await Load(opened, put, []).paced(rate=500, seconds=0.4)
    assert (measured.done, measured.writes, measured.failed) == (200, 200, {})
    await disconnect(opened)


async def test_open_loop_latency_includes_a_server_stall() -> None:
    """Latency counts from the time at which each call was due, so a stall affects every call that was due during it."""
    loop = asyncio.get_running_loop()

    class Stuck:
        """A connection that holds back its responses and then delivers all of them at once."""

        def __init__(self) -> None:
            self.waiting: list[channel.Done] = []

        def call(self, path: str, message: bytes, done: channel.Done) -> None:
            self.waiting.append(done)
            if len(self.waiting) == 100:
                for one in self.waiting:
                    loop.call_soon(one, 0, b"answer")

        async def close(self) -> None:
            return

    measured = await Load([Stuck()], put, []).paced(rate=1000, seconds=0.1)
    assert measured.done == 100
    assert measured.histogram.percentile(1) < measured.histogram.percentile(50) < measured.histogram.percentile(100)
    assert measured.histogram.percentile(100) > 0.09, "the first was due 0.1 s before the answers"


async def test_failures_are_counted_by_reason_and_stop_the_loop(url: str, member: FakeMember) -> None:
    member.fail_each = 1
    opened = await connect([url], 1)
    measured = await Load(opened, put, []).counted(in_flight=4, count=10_000)
    assert FAILURES_MAX <= measured.failed["gRPC status 14"] < FAILURES_MAX + 4
    assert measured.writes == 0
    wrong = Operation("/test/Echo", lambda: b"x", right=lambda response: response == b"y")
    assert (await Load(opened, lambda: wrong, []).counted(1, 1)).failed == {"a wrong answer": 1}
    await disconnect(opened)
