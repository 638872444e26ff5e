"""A stalled member closes the connections of the callers that it refuses."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.operations.gateway.access import Access
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.pb import rpc_pb2 as pb
from kvstore.rpc import make_channel
from kvstore.rpc.server.http1 import Http1Handover, Http1Listener
from raft.fitness.rule import Condition, Fitness
from tests.kvstore.operations.gateway.json_client import begin, post
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.store.services.stubs import Peer, refused
from tests.support.relay import Relay
from tests.support.waiting import WAIT_SECONDS

CALLS = {
    "unary": lambda peer: peer.put(b"k"),
    "stream": lambda peer: peer.watch.Watch().read(),
    "servicer": lambda peer: peer.kv.RangeStream(pb.RangeRequest(key=b"k")).read(),
}


@pytest.fixture
async def stalled(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "stalled", implementation="native") as member:
        member.server.config.name = "m1"
        member.server.node.set_fitness(Fitness())
        member.server.node.set_fitness(Fitness(Condition.STALLED, "why"))
        yield member


def address_of(url: str) -> tuple[str, int]:
    host, port = url.removeprefix("http://").split(":")
    return host, int(port)


@pytest.mark.parametrize("kind", CALLS)
async def test_refused_caller_behind_one_address_connects_again(
    stalled: RunningMember, member: RunningMember, kind: str
) -> None:
    async with Relay(stalled.url.removeprefix("http://")) as balancer, make_channel(f"http://{balancer.at}") as channel:
        peer = Peer(stalled.server, channel)
        await peer.maintenance.Status(pb.StatusRequest())
        balancer.target = address_of(member.url)
        assert "is stalled" in (await refused(CALLS[kind](peer))).message, "an operator's call keeps its connection"
        await peer.put(b"k")


async def test_python_client_behind_one_address_moves(stalled: RunningMember, member: RunningMember) -> None:
    async with (
        Relay(stalled.url.removeprefix("http://")) as balancer,
        Client(balancer.at, timeout=WAIT_SECONDS) as client,
    ):
        await client.get("k", serializable=True)
        balancer.target = address_of(member.url)
        await client.put("k", "v")


async def test_refused_http_request_gets_503_unless_it_is_patronis(stalled: RunningMember) -> None:
    handover = Http1Handover(Access(None, Gateway(stalled.local, 1 << 20)))
    listener = Http1Listener(handover)
    [url] = await listener.start(["http://127.0.0.1:0"])
    _, port = address_of(url)
    for path in ("/v3/kv/put", "/v3/lease/keepalive"):
        with pytest.raises(asyncio.IncompleteReadError, match=r"^0 bytes"):
            await post(port, path, b"{}", user_agent="Patroni/3.2.2 Python/3.11.2 Linux")

        reader, writer = await begin(port, path, b"{}", user_agent="curl/7.88.1")
        response = await asyncio.wait_for(reader.read(), WAIT_SECONDS)  # until the member closes the connection
        writer.close()
        assert response.startswith(b"HTTP/1.1 503")
        assert b"\r\nconnection: close\r\n" in response.lower()
        assert b"not applied" in response

    status, error = await post(port, "/v3/kv/put", b"{}", grpc_metadata_kvstore_failover="true")
    assert status == 503
    assert "is stalled: why" in error["message"]
    status, _ = await post(port, "/v3/maintenance/status", b"{}")
    assert status == 200
    listener.close()
    await handover.stop(0)
