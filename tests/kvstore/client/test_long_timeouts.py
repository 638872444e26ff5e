"""A timeout may be infinite, or longer than a transport's clock can count."""

import asyncio
import math
from collections.abc import Iterator

import pytest

from kvstore.client import Client, SyncClient
from tests.support.cluster import Cluster

TRANSPORTS = ["native", "grpcio"]


@pytest.fixture(scope="module", params=TRANSPORTS)
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(1, tmp_path_factory.mktemp("cluster"), flags=[f"--rpc={request.param}", "--bcrypt-cost=4"]) as cluster:
        with SyncClient(cluster.members[0].target) as client:
            client.auth.user_add("root", "secret")
            client.auth.user_grant_role("root", "root")
            client.auth.enable()
        yield cluster.members[0].target


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [1e10, 1e300, math.inf])
@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_each_kind_of_call_accepts_a_huge_timeout(address, monkeypatch, transport, seconds):
    monkeypatch.setattr("kvstore.rpc._chosen", [transport])
    options = {"timeout": seconds, "dial_timeout": seconds, "user": "root", "password": "secret"}
    async with asyncio.timeout(30), Client(address, **options) as client:
        revision = (await client.put("k", "v")).header.revision
        assert (await client.get("k", timeout=seconds)).value == b"v"
        await client.increment("n", idempotency_key=str(revision))
        await client.lease_keep_alive_once((await client.lease_grant(60)).id)
        await client.defragment(address, timeout=seconds)
        assert [change async for change in client.history("k")]
        async with client.watch("k", start_revision=revision) as watch:
            await anext(aiter(watch))
        async with client.lock("lock"):
            pass
    with SyncClient(address, **options) as blocking:
        blocking.put("k", "w")
        assert {blocking.get("k").value for _ in range(20)} == {b"w"}  # repeated gets use a socket of their own
