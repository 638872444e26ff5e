"""Subscribers survive outages, expired leases, blocked event loops and pauses, and deliver each change once."""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, SyncClient, txn
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import InvalidRequest, Unavailable
from kvstore.client.topics import session as subscription_session
from kvstore.embedded import Member
from kvstore.queues.services.tasks import service as task_service
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

QUEUE = "kvstore/subscription/view"
QUICK = {"election_timeout": "100", "heartbeat_interval": "10"}  # fast elections allow a lease TTL of one second


@pytest.fixture
async def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    monkeypatch.setattr(task_service, "TICK_SECONDS", 0.01)
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        for value in "abc":
            await client.publish("orders", value)
        yield client


async def test_subscriber_survives_an_outage_longer_than_its_ttl(tmp_path: Path) -> None:
    with Member(tmp_path, **QUICK) as member:
        async with Client(member.address, timeout=5, dial_timeout=1) as client:
            for value in "ab":
                await client.publish("orders", value)
            async with client.subscribe("view", topic="orders", ttl=1) as orders:
                first = await anext(changes := aiter(orders))
                await asyncio.to_thread(member.stop)
                done = asyncio.create_task(orders.done(first, [txn.put("seen", "a")]))
                with pytest.raises(Unavailable):
                    await client.get("seen")
                await until(lambda: done.done() or orders._session.needs_pause, "the lease is in doubt")
                second = asyncio.create_task(anext(changes))
                await asyncio.wait([second], timeout=0.4)
                assert not second.done(), "a standby may be active by now"
                with Member(tmp_path, int(member.address.rpartition(":")[2]), **QUICK):
                    if not await done:  # the lease expired before the client reconnected
                        assert await orders.done(await second, [txn.put("seen", "a")])
                        second = asyncio.create_task(anext(changes))
                    assert (await second).event.kv.value == b"b"
                    assert (await client.get("seen")).kvs[0].version == 1
                    await client.close()


async def test_an_expired_lease_is_replaced_unless_another_subscriber_has_taken_over(client: Client) -> None:
    async with client.subscribe("view", topic="orders") as orders:
        changes = aiter(orders)
        assert await orders.done(await anext(changes))
        second = await anext(changes)
        old_turn = orders._subscriber.turn
        await client.lease_revoke(orders._session.lease)
        assert not await orders.done(second, [txn.put("seen", "b")])
        second = await anext(changes)
        assert not await old_turn.advance((second.revision, 0)), "a late commit does not take the new turn for a rival"
        assert await orders.done(second)
        assert second.event.kv.value == b"b"

        standby = client.subscribe("view")
        entering = asyncio.create_task(standby.__aenter__())

        async def has_standby() -> bool:
            return (await client.tasks.subscriptions())[0].consumers == 2

        await until(has_standby)
        await client.lease_revoke(standby._session.lease)
    await entering
    assert (await anext(aiter(standby))).event.kv.value == b"c"
    await standby.__aexit__(None, None, None)


async def test_lease_is_renewed_for_a_limited_time_while_a_handler_blocks_the_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def block_until_expired(other: SyncClient, lease: int) -> None:
        while other.lease_time_to_live(lease).ttl >= 0:
            time.sleep(0.05)

    with Member(**QUICK) as member, SyncClient(member.address) as other:
        other.publish("orders", "a")
        async with (
            Client(member.address) as client,
            client.subscribe("view", topic="orders", ttl=1) as ordered,
            client.consume("mail", topic="orders", ttl=1) as group,
        ):
            change = await anext(aiter(ordered))
            message = await anext(aiter(group))
            block_until_expired(other, other.lease_grant(2).id)
            assert await ordered.done(change)
            assert await group.done(message)
            monkeypatch.setattr(subscription_session, "BLOCKED_SECONDS_MAX", 0)
            block_until_expired(other, ordered._session.lease)


async def test_subscription_rejects_concurrent_iteration_from_a_second_thread_or_task(client: Client) -> None:
    async def take(changes: Any) -> bytes:
        async for change in changes:
            await changes.done(change)
            return change.event.kv.value
        raise AssertionError

    async with client.subscribe("view", topic="orders") as orders:
        await orders.done(await anext(changes := aiter(orders)))
        with pytest.raises(RuntimeError, match="use a consumer group"):
            await asyncio.create_task(take(orders))
        del changes
        assert await asyncio.create_task(take(orders)) == b"b"

    def in_threads() -> None:
        with SyncClient(client._pool.endpoints[0].url) as blocking, blocking.subscribe("view") as shared:
            for _ in shared:
                with pytest.raises(RuntimeError, match="use a consumer group"):
                    asyncio.run(asyncio.to_thread(lambda: next(iter(shared))))
                break
            assert asyncio.run(asyncio.to_thread(lambda: next(iter(shared)))).event.kv.value == b"c"

    await asyncio.to_thread(in_threads)


async def test_asyncio_tasks_that_share_a_consumer_get_each_message_once(client: Client) -> None:
    seen = []

    async def handle() -> None:
        async for message in messages:
            seen.append(message.value)
            await messages.done(message)

    async with client.consume("mail", topic="orders", retries=0) as messages:
        loops = asyncio.gather(handle(), handle(), handle())
        await until(lambda: len(seen) >= 3 or loops.done())
    await asyncio.wait_for(loops, 10)
    assert sorted(seen) == [b"a", b"b", b"c"]


async def test_leaving_the_with_block_stops_iteration_in_another_task(client: Client) -> None:
    async with client.subscribe("view", topic="quiet") as quiet:
        waiting = asyncio.create_task(anext(aiter(quiet), "ended"))
        await client.get("key")
    assert await waiting == "ended"
    assert not (await client.leases()).ids


async def test_an_ordered_subscription_can_be_paused(client: Client) -> None:
    async def resume_and_take() -> bytes:
        taking = asyncio.create_task(anext(changes))
        await asyncio.wait([taking], timeout=0.1)
        assert not taking.done()
        await client.tasks.set_queue(QUEUE, paused=False)
        return (await taking).event.kv.value

    await client.tasks.set_queue(QUEUE, paused=True)
    async with client.subscribe("view", topic="orders") as orders:
        changes = aiter(orders)
        assert await resume_and_take() == b"a"
        await client.tasks.set_queue(QUEUE, paused=True)
        await until(lambda: orders._subscriber.turn.is_paused)
        assert await resume_and_take() == b"b"
    with pytest.raises(InvalidRequest, match="cannot have a limit"):
        await client.tasks.set_queue(QUEUE, rate=1)


@pytest.mark.filterwarnings("ignore:the subscription view keeps")
async def test_subscription_can_be_reset_to_unlimited_retries_and_zero_backoff(client: Client) -> None:
    await client.set_subscription("view", topic="orders", ordered=True, retries=0, backoff=60)
    await client.set_subscription("view", retries=math.inf, backoff=0)
    assert (await client.tasks.subscriptions())[0].backoff == 0.001
    async with client.subscribe("view", retries=0) as orders:
        failures = count()
        async for change in orders:
            assert change.event.kv.value == b"a"
            if next(failures) == 5:
                break
            await orders.failed(change, "not yet")
    with pytest.raises(InvalidOption, match="empty"):
        client.subscribe("")
