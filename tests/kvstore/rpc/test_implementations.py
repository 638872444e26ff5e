"""Selecting an RPC implementation, the URLs that a server accepts, and behaviour specific to grpcio."""

import asyncio
import socket
import sys

import pytest

from kvstore import rpc
from kvstore.common.memory_budget import ResponseBudget
from kvstore.rpc import ServerOptions, make_server
from kvstore.rpc.client.channel import Channel
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.counts import MethodCounts
from kvstore.rpc.server.gate import Gate
from kvstore.rpc.server.grpcio import server_arguments
from kvstore.rpc.server.grpcio_methods import CallCollector, UnreadResponses
from kvstore.rpc.server.native import NativeServer


async def test_calls_of_one_loop_turn_are_handled_as_one_batch() -> None:
    """grpc.aio delivers only a few calls in each turn of the event loop, and those calls must stay together."""
    batches = []

    def echo(calls: list[Call]) -> None:
        batches.append(len(calls))
        for call in calls:
            call.reply(call.request)

    gate = Gate(make_server(implementation="grpcio"), "/t.T/M")
    collector = CallCollector(echo, gate, MethodCounts("/t.T/M"), UnreadResponses(ResponseBudget()))
    messages = [b"%d" % i for i in range(200)]
    assert await asyncio.gather(*[collector.serve(m, None) for m in messages]) == messages
    assert batches == [200]


async def test_error_for_a_port_in_use_names_the_address() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(OSError, match=f"cannot listen on 127.0.0.1:{port}: Address already in use"):
            await make_server().start([f"http://127.0.0.1:{port}"])


async def test_two_servers_do_not_share_a_port() -> None:
    first = make_server()
    second = make_server()
    [url] = await first.start(["http://127.0.0.1:0"])
    with pytest.raises(OSError, match="already in use"):
        await second.start([url])
    await first.stop(0)


@pytest.mark.parametrize(
    "url", ["https://127.0.0.1:1", "http://127.0.0.1", "http://:2379", "ftp://h:1", "http://h:1/p"]
)
async def test_invalid_listen_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match="http://"):
        await make_server().start([url])


def test_idle_connections_may_ping_every_five_seconds() -> None:
    """By default gRPC answers such pings with GOAWAY too_many_pings, and aetcd sends one every 6 s."""
    arguments = dict(server_arguments(ServerOptions()))
    assert arguments["grpc.http2.min_ping_interval_without_data_ms"] == 5000
    assert arguments["grpc.keepalive_permit_without_calls"] == 1


async def test_argument_overrides_the_implementation_of_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc, "_chosen", [])
    monkeypatch.setenv("KVSTORE_RPC", "native")
    assert rpc.default_implementation() == "native"
    rpc.choose_implementation("grpcio")
    assert isinstance(make_server(implementation="native"), NativeServer)
    async with rpc.make_channel("127.0.0.1:1", implementation="native") as channel:
        assert isinstance(channel, Channel)


def test_an_unknown_implementation_is_refused() -> None:
    with pytest.raises(ValueError, match="must be one of native, grpcio"):
        rpc.choose_implementation("grpc")


UNARY_CALL = """
import asyncio, sys
from kvstore.rpc import make_channel

async def main():
    async with make_channel(sys.argv[1], implementation="native") as channel:
        assert (await channel.try_to_connect()).name == "READY"
        assert await channel.unary_unary("/t.T/M")(b"hello", timeout=60) == b"hello"

asyncio.run(main())
loaded = {"grpc", "structlog", "kvstore.rpc.server"} & set(sys.modules)
assert not loaded, loaded
"""


async def test_successful_unary_call_imports_neither_grpc_nor_structlog() -> None:
    def echo(calls: list[Call]) -> None:
        for call in calls:
            call.reply(call.request)

    server = make_server()
    server.add_calls("/t.T/M", echo)
    [url] = await server.start(["http://127.0.0.1:0"])
    try:
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", UNARY_CALL, url)
        assert await process.wait() == 0
    finally:
        await server.stop(0)
