"""Tests that the connections of the native server take turns at being read."""

import asyncio
from itertools import count
from unittest.mock import Mock

import pytest

from kvstore.rpc.http2.frames import DATA, END_HEADERS, END_STREAM, HEADERS, SETTINGS, frame
from kvstore.rpc.http2.hpack import encode
from kvstore.rpc.options import ServerOptions
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.native import NativeServer
from kvstore.rpc.server.session import ServerSession
from kvstore.rpc.wire import framing
from tests.kvstore.rpc.ends import Ends
from tests.kvstore.rpc.services import Served
from tests.support.waiting import until

BLOCK = encode(
    [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/s/Call"), (b"content-type", b"application/grpc")]
)
BURST = [b"%d" % number for number in range(1000)]


class Server:
    def __init__(self, options: ServerOptions | None = None) -> None:
        self.requests: list[bytes] = []
        self.batches = 0
        self.largest_batch = 0
        self.native = NativeServer(options or ServerOptions())
        self.native.add_calls("/s/Call", self._serve)

    def _serve(self, calls: list[Call]) -> None:
        self.requests += [call.request for call in calls]
        self.batches += 1
        self.largest_batch = max(self.largest_batch, len(calls))

    def send(self, requests: list[bytes], read_bytes: int = 1 << 20, is_slow: bool = False) -> ServerSession:
        """Open a connection on which these requests arrive at once."""
        session = ServerSession(self.native._shared)
        session.connection_made(Mock(is_closing=lambda: False))
        if is_slow:
            session.slow_down()
        data = frame(SETTINGS, 0, 0, b"")
        for stream_id, request in zip(count(1, 2), requests):
            data += frame(HEADERS, END_HEADERS, stream_id, BLOCK)
            data += frame(DATA, END_STREAM, stream_id, framing.frame(request))
        for offset in range(0, len(data), read_bytes):
            session.receive(data[offset : offset + read_bytes])
        return session


async def test_a_call_does_not_wait_for_the_bursts_of_other_connections() -> None:
    server = Server()
    for _ in range(10):
        server.send(BURST)
    server.send([b"quiet"])
    await until(lambda: len(server.requests) == 10_001, "all calls")
    assert server.requests.index(b"quiet") < server.largest_batch < 500
    assert server.requests.index(BURST[-1]) > 8000, "the bursts take turns"


async def test_a_short_burst_waits_for_only_a_few_calls_of_each_long_one() -> None:
    server = Server()
    sessions = [server.send(BURST[:300]) for _ in range(50)]
    begun = sum(session.calls_begun.total for session in sessions)
    server.send([*BURST[:6], b"quiet"])
    await until(lambda: len(server.requests) == 15_007, "all calls")
    assert server.requests.index(b"quiet") - begun < 10 * len(sessions)


async def test_many_short_bursts_do_not_need_an_iteration_each() -> None:
    server = Server()
    server.send(BURST[:200])
    for _ in range(30):
        server.send(BURST[:70])
    for _ in range(300):
        server.send(BURST[:6])
    await until(lambda: len(server.requests) == 4100, "all calls")
    assert server.batches < 50


async def test_an_error_in_a_turn_closes_only_that_connection() -> None:
    server = Server()
    broken = server.send([b"broken"] * 1000)
    server.send(BURST)
    broken.transport.resume_reading.side_effect = RuntimeError
    await until(lambda: broken.is_closed and BURST[-1] in server.requests, "the other connection's calls")


@pytest.mark.parametrize("read_bytes", [7, 1000, 30_001])
@pytest.mark.parametrize("is_slow", [False, True])
async def test_calls_keep_their_order_if_a_paused_transport_delivers_more(read_bytes: int, is_slow: bool) -> None:
    server = Server()
    server.send(BURST, read_bytes, is_slow)
    await until(lambda: len(server.requests) == len(BURST), "all calls")
    assert server.requests == BURST


async def test_a_slowed_connection_is_paused_until_its_short_turns_have_processed_its_data() -> None:
    server = Server()
    transport = server.send(BURST[:100], is_slow=True).transport
    assert transport.pause_reading.called
    assert not transport.resume_reading.called
    await until(lambda: len(server.requests) == 100, "all calls")
    assert transport.resume_reading.call_count == 1
    assert server.largest_batch < 30


async def test_a_lost_connection_starts_no_more_calls_and_holds_up_no_other() -> None:
    server = Server()
    server.send([b"lost"] * 1000).connection_lost(None)
    server.send(BURST)
    await until(lambda: BURST[-1] in server.requests, "the other connection's calls")
    assert server.requests.count(b"lost") < 200


async def test_peers_take_no_turns() -> None:
    server = Server(ServerOptions.of_grpc([]))
    server.send(BURST)
    await asyncio.sleep(0)
    assert server.requests == BURST


@pytest.mark.also_tls
@pytest.mark.parametrize("relays", [0, pytest.param(1, marks=pytest.mark.slow)])
async def test_a_burst_of_mixed_sizes_arrives_intact_through_short_turns(ends: Ends, relays: int) -> None:
    served = Served(ends, relays=relays, reading_turn_weight=4096)
    await ends.start_rpc(served.server)
    served.channel = ends.rpc_channel()
    requests = [number * repeats for number in BURST[:30] for repeats in (1, 100, 2000, 20_000)]
    assert await asyncio.gather(*(served.ask(request, wait_for_ready=True) for request in requests)) == requests
