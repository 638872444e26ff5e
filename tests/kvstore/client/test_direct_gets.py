"""Tests the blocking client's second connection, on which the calling thread sends gets without the event loop."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest import mock

import grpc
import pytest

from kvstore import errors as table
from kvstore.client import SyncClient, errors
from kvstore.client.calls import hedge
from kvstore.client.sync import direct_gets
from kvstore.pb import rpc_pb2 as pb
from kvstore.rpc import ChannelTls, default_implementation
from kvstore.rpc.client.direct import DirectConnection
from tests.kvstore.client.fake import FakeMember, Script, answer, die, hang
from tests.kvstore.client.keyed_member import Member, fail
from tests.support.certificates import Certificates

pytestmark = pytest.mark.skipif(default_implementation() != "native", reason="grpcio has no direct connections")


@pytest.fixture(autouse=True)
def direct_from_the_second_get(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_gets, "GETS_MIN", 2)
    monkeypatch.setattr(direct_gets, "IDLE_SECONDS", 3600)
    monkeypatch.setattr(direct_gets, "PAUSE_SECONDS", 3600)
    monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 3600)


async def peer(_: FakeMember, request: pb.RangeRequest, context: Any) -> pb.RangeResponse:
    """Respond with the caller's address as the key. The requested key is a number that gives the size of the value."""
    return pb.RangeResponse(kvs=[{"key": context.peer().encode(), "value": bytes(int(request.key))}])


@asynccontextmanager
async def connect(*urls: str, **options: Any) -> AsyncIterator[SyncClient]:
    client = SyncClient(urls, timeout=3600, dial_timeout=3600, **options)
    try:
        yield client
    finally:
        await asyncio.to_thread(client.close)


async def address_of_get(client: SyncClient, size: int = 0, **options: Any) -> bytes:
    [kv] = (await asyncio.to_thread(client.get, str(size), **options)).kvs
    assert len(kv.value) == size
    return kv.key


@pytest.mark.parametrize("has_tls", [False, True])
async def test_frequent_gets_move_to_a_second_connection(has_tls: bool, certificates: Certificates) -> None:
    member = Member(peer)
    tls = ChannelTls(ca_file=certificates.ca) if has_tls else None
    pair = (certificates.server.key.read_bytes(), certificates.server.cert.read_bytes())
    secure_port = member.server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    url = f"https://127.0.0.1:{secure_port}" if has_tls else member.url
    async with member, connect(url, tls=tls, user="ann", password="secret") as client:
        usual, *direct = [await address_of_get(client, size) for size in (0, 0, 1_000_000, 1)]
        assert len({*direct} - {usual}) == 1
        assert usual not in direct
        assert await address_of_get(client, serializable=True) == usual
        assert member.tokens == ["token0"] * 5
        await asyncio.to_thread(client.close)
        with pytest.raises(errors.Unavailable):
            await address_of_get(client)
        assert len(member.arrived) == 5


@pytest.mark.parametrize("script", [fail(table.rate_limited("too many", 1)), hang], ids=["refused", "slow"])
async def test_gets_fall_back_to_the_main_connection_after_a_failure(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def first_connection_only(member: FakeMember, request: Any, context: Any) -> Any:
        return await (peer if context.peer().encode() == usual else script)(member, request, context)

    if script is hang:
        monkeypatch.setattr(hedge, "ATTEMPT_SECONDS", 0.1)
    async with Member(peer, first_connection_only) as member, connect(member.url) as client:
        usual = await address_of_get(client)
        assert [await address_of_get(client) for _ in range(5)] == [usual] * 5
        assert len(member.arrived) <= 7, "the second connection is not opened again"


async def test_the_timeout_error_of_a_signal_handler_reaches_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Member(peer) as member, connect(member.url) as client:
        usual = await address_of_get(client)
        monkeypatch.setattr(DirectConnection, "call", mock.Mock(side_effect=TimeoutError("alarm")))
        with pytest.raises(TimeoutError, match="alarm"):
            await address_of_get(client)
        assert await address_of_get(client) == usual


async def test_get_fails_over_when_its_member_dies() -> None:
    async with Member(answer, answer, die) as first, Member(peer) as second, connect(first.url, second.url) as client:
        for _ in range(2):
            await asyncio.to_thread(client.get, "0")
        assert await address_of_get(client)


async def test_pending_direct_get_blocks_no_other_thread_and_fails_on_close() -> None:
    async with Member(peer, hang, peer) as member, connect(member.url) as client:
        usual = await address_of_get(client)
        member.arrival.clear()
        waiting = asyncio.create_task(address_of_get(client))
        await member.arrival.wait()
        assert await address_of_get(client) == usual
        await asyncio.to_thread(client.close)
        with pytest.raises(errors.Unavailable):
            await waiting
