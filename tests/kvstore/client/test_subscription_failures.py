"""An ordered subscription retries a failing change before any later change.

If its retries are limited, it then dead-letters only that change.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.client import Client, Message, SyncClient, txn
from kvstore.client.errors import NoSpace, SessionExpired
from kvstore.client.subscription import Subscription
from kvstore.errors import NO_SPACE
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def client(member: RunningMember) -> AsyncIterator[Client]:
    async with Client(member.url) as client:
        for value in ("a", "b", "poison", "c", "end"):
            await client.publish("orders", value)
        yield client


async def dead(client: Client) -> list[tuple[bytes, int]]:
    return [(one.message.value, one.attempts) async for one in client.dead_letters("view") if one.message]


def subscribe(client: Client, retries: int | None = 2) -> Subscription:
    return client.subscribe("view", topic="orders", retries=retries, backoff=0.001)


async def test_failed_change_is_retried_then_dead_lettered_and_can_be_redelivered(client: Client) -> None:
    seen = []
    async with subscribe(client) as orders:
        changes = aiter(orders)
        while b"end" not in seen:
            change = await anext(changes)
            seen.append(change.event.kv.value)
            if seen[-1] == b"poison":
                await orders.failed(change, "no \udc80 way")
                assert not await orders.done(change, [txn.put("written", "")])
            await orders.ack(change)
        assert seen == [b"a", b"b", b"poison", b"poison", b"poison", b"c", b"end"]
        [letter] = [one async for one in client.dead_letters("view")]
        assert (letter.attempts, letter.error) == (3, "no \\udc80 way")
        await client.tasks.retry(letter.id)
        change = await anext(changes)
        assert await orders.done(change, [txn.put("written", change.event.kv.value)])
    [written] = (await client.get("written")).kvs
    assert (written.value, written.version) == (b"poison", 1)
    assert [(one.waiting, one.running, one.dead_letters) for one in await client.tasks.subscriptions()] == [(0, 0, 0)]


async def test_failing_change_is_never_skipped_without_a_retry_limit(client: Client) -> None:
    for _ in range(5):
        with pytest.raises(KeyError):
            async with subscribe(client, None) as orders:
                raise KeyError((await anext(aiter(orders))).event.kv.value)
    async with subscribe(client, None) as orders:
        changes = aiter(orders)
        for _ in range(5):
            change = await anext(changes)
            assert change.event.kv.value == b"a"
            await orders.failed(change, "not yet")
    assert await dead(client) == []


async def test_later_change_cannot_complete_after_an_earlier_change_fails(client: Client) -> None:
    async with subscribe(client) as orders:
        changes = aiter(orders)
        first = await anext(changes)
        second = await anext(changes)
        await orders.failed(first, KeyError("later"), delay=0)
        assert not await orders.done(second)
        assert [await anext(changes), await anext(changes)] == [first, second]


async def test_exception_in_a_blocking_loop_uses_up_an_attempt_of_the_change(
    client: Client, member: RunningMember
) -> None:
    seen = []

    def run() -> None:
        with SyncClient(member.url) as sync, sync.subscribe("view", topic="orders", retries=1, backoff=0.001) as orders:
            for change in orders:
                seen.append(change.event.kv.value)
                if seen[-1] == b"poison":
                    raise KeyError("poison")
                orders.ack(change)
                if seen[-1] == b"end":
                    return

    while b"end" not in seen:
        with suppress(KeyError):
            await asyncio.to_thread(run)
    assert seen == [b"a", b"b", b"poison", b"poison", b"c", b"end"]
    assert await dead(client) == [(b"poison", 2)]


@pytest.mark.parametrize("retries", [0, 2])
async def test_a_change_that_kills_its_subscriber_is_dead_lettered_alone(client: Client, retries: int) -> None:
    """Revoking the lease fences the subscriber as a crash would, and drops its batched acknowledgements."""
    seen = []
    while b"end" not in seen:
        with suppress(SessionExpired):
            async with subscribe(client, retries) as orders:
                async for change in orders:
                    seen.append(change.event.kv.value)
                    if seen[-1] == b"poison":
                        await client.lease_revoke((await client.leases()).ids[0])
                        await orders.done(change)
                    if seen[-1] == b"end":
                        break
    assert seen.count(b"poison") == retries + 2
    assert await dead(client) == [(b"poison", retries + 1)]


async def test_standby_subscriber_dead_letters_a_change_whose_handler_hangs(client: Client) -> None:
    async with client.subscribe("view", topic="orders", retries=0, run_timeout=0.01) as hanging:
        change = await anext(aiter(hanging))
        async with client.subscribe("view"):
            assert await dead(client) == [(b"a", 1)]
        assert not await hanging.done(change, [txn.put("written", "")])
        assert (await anext(aiter(hanging))).event.kv.value == b"b"


async def test_rejected_acknowledgement_raises(client: Client, member: RunningMember) -> None:
    async def acknowledge() -> None:
        async with subscribe(client, None) as orders:
            change = await anext(aiter(orders))
            member.server.write_error = NO_SPACE
            await orders.ack(change)

    with pytest.raises(NoSpace):
        await acknowledge()


@pytest.mark.parametrize("value", [b'\0{"a":' + b"[" * 100_000 + b"\n", b"\0{\xff\n", b'\0{"a":1}\nx', b"\0{"], ids=len)
async def test_malformed_headers_are_delivered_as_part_of_the_value(client: Client, value: bytes) -> None:
    await client.put(b"kvstore/topics/odd/\xff", value)
    async with client.subscribe("view", topic="odd") as changes, client.consume("group", topic="odd") as messages:
        assert Message.of(await anext(aiter(changes))).value == (await anext(aiter(messages))).value == value


async def test_a_subscriber_knows_when_it_has_caught_up(client: Client) -> None:
    async with subscribe(client) as orders:
        changes = aiter(orders)
        for _ in range(5):
            assert not orders.is_caught_up
            await anext(changes)
        await until(lambda: orders.is_caught_up)
