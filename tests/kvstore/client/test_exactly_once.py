"""Against real members, each write of the client is applied exactly once, even if its response is lost."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, SyncClient, errors, txn
from kvstore.kvctl.main import build
from tests.kvstore.client.lossy_channel import LossyChannel
from tests.kvstore.store.live import Live


async def test_writes_whose_responses_are_lost_are_applied_once(tmp_path: Path) -> None:
    async with Live(tmp_path, 3) as live:
        leader = await live.leader(healthy=False)
        seen = set()
        urls = [leader.url, *(member.url for member in live.running if member is not leader)]
        async with Client(urls, timeout=30, make_channel=lambda url: LossyChannel(url, seen, leader.stop)) as client:
            assert [await client.increment("n"), await client.increment("n")] == [1, 2]
            await client.put("k", "v")
            assert (await client.txn([txn.version("k").equals(1)], [txn.put("k", "w")])).succeeded
            assert (await client.delete("k")).deleted == 1
            lease = await client.lease_grant(60)
            assert len((await client.leases()).ids) == 1
            await client.lease_revoke(lease.id)
            await client.auth.role_add("web")
            assert (await client.get("n")).header.revision == 6
        assert len(seen) == 8


def put_with_sync_client(urls: list[str]) -> None:
    with SyncClient(urls, timeout=30) as client:
        client.put("k", "v")


def put_with_kvctl(urls: list[str]) -> None:
    arguments = [f"--endpoints={','.join(urls)}", "--command-timeout=30s", "--dial-timeout=30s", "put", "k", "v"]
    assert not build().main(arguments, prog_name="kvctl", standalone_mode=False)


@pytest.mark.parametrize("put", [put_with_sync_client, put_with_kvctl])
async def test_blocking_write_is_applied_once_through_a_failover(tmp_path: Path, monkeypatch, put) -> None:
    loop = asyncio.get_running_loop()

    async def stop_leader() -> None:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(leader.stop(), loop))

    async with Live(tmp_path, 3) as live:
        leader = await live.leader(healthy=False)
        followers = [member.url for member in live.running if member is not leader]
        async with Client(followers, timeout=30) as reader:
            seen = set()
            make_channel = partial(LossyChannel, seen=seen, then=stop_leader)
            monkeypatch.setattr("kvstore.client.client._default_channel_factory", lambda _: make_channel)
            await asyncio.to_thread(put, [leader.url, *followers])
            assert len(seen) == 1
            assert (await reader.get("k")).kvs[0].version == 1


async def test_explicit_idempotency_key_deduplicates_across_clients(tmp_path: Path) -> None:
    async def write(client: Client) -> list[Any]:
        return [
            (await client.put("k", "v", idempotency_key="put")).header.revision,
            (await client.put("t", "v", ttl=60, idempotency_key="put with ttl")).header.revision,
            await client.expire("t", 90, idempotency_key="expire"),
            (await client.txn([txn.version("k").equals(1)], [txn.put("k", "w")], idempotency_key="txn")).succeeded,
            (await client.delete("t", idempotency_key="delete")).deleted,
            await client.increment("n", idempotency_key="increment"),
            (await client.lease_grant(60, idempotency_key="grant")).id,
        ]

    async with Live(tmp_path, 1) as live:
        [member] = live.running
        async with Client(member.url, timeout=30) as first, Client(member.url, timeout=30) as second:
            assert await write(first) == await write(second)
            assert (await first.get("k")).kvs[0].version == 2
            with pytest.raises(errors.InvalidRequest, match="different request"):
                await first.put("k", "other", idempotency_key="put")
            for bad in ("", "x" * 129, "é", "a\n", " a", b"a"):
                with pytest.raises(ValueError, match="printable ASCII"):
                    await first.put("k", "v", idempotency_key=bad)
