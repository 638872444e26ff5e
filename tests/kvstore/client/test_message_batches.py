"""A consumer of a group takes its messages in batches."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.client import Client, SyncClient, txn
from kvstore.client.durations import InvalidOption
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

KEYS = [b"a", b"b", b"poison", b"c"]


@pytest.fixture
async def member(tmp_path):
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def client(member):
    async def pass_time():
        while True:
            await asyncio.sleep(0.01)
            member.server.clock += 0.01

    async with Client(member.url) as client:
        await client.txn(then=[txn.message("orders", "1", key=key) for key in KEYS])
        passing = asyncio.create_task(pass_time())
        yield client
        passing.cancel()


def consume(client, **options):
    return client.consume("mail", topic="orders", backoff=0, ttl=3600, **options)


def keys(batch):
    return [message.key for message in batch]


def receipts(batch):
    return [txn.put(b"sent/" + message.key, message.value) for message in batch]


async def commits(client):
    return {kv.key.removeprefix(b"sent/"): kv.version for kv in (await client.get("sent/", prefix=True)).kvs}


async def test_batches_keep_their_size_and_the_order_of_a_key(client):
    await client.publish("orders", "2", key="b")
    async with consume(client) as messages:
        batches = messages.batches(3)
        first, second = await anext(batches), await anext(batches)
        assert (keys(first), keys(second)) == (KEYS[:3], KEYS[3:])
        assert not await messages.done(first, receipts(first), [txn.version("absent").equals(1)])
        assert messages.has(first)
        for _ in range(2):
            assert await messages.done(first, receipts(first))
        assert not any(map(messages.has, first))
        assert [message.value for message in await anext(batches)] == [b"2"]
    assert await commits(client) == dict.fromkeys(KEYS[:3], 1)


async def test_reassigned_message_returns_its_batch_to_the_group(client):
    async with consume(client) as messages:
        batch = await anext(messages.batches(10))
        await client.tasks.fail(batch[1].task, batch[1].token, is_released=True)
        assert not await messages.done(batch, receipts(batch))
        assert not any(map(messages.has, batch))
        again = [await anext(aiter(messages)) for _ in KEYS]
        assert {message.attempt for message in again} == {1}
        assert await messages.done(again, receipts(again))
    assert await commits(client) == dict.fromkeys(KEYS, 1)


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("fault", ["raise", "failed", "hang", "die"])
async def test_only_the_poison_message_is_dead_lettered(client, member, fault, retries):
    sizes = []

    async def handle(messages, batch):
        sizes.append(len(batch))
        if b"poison" not in keys(batch):
            await messages.done(batch, receipts(batch))
        elif fault == "raise":
            raise ZeroDivisionError
        elif fault == "failed":
            await messages.failed(batch, "poison")
        elif fault == "die":
            await client.lease_revoke(messages._inbox.receiver.session.lease)
        else:
            member.server.clock += 200
            await until(lambda: not any(map(messages.has, batch)), "the run timeout")

    async def run():
        while True:
            with suppress(ZeroDivisionError):
                async with consume(client, retries=retries, run_timeout=100) as messages:
                    async for batch in messages.batches(10):
                        await handle(messages, batch)
                        if fault == "die":
                            break

    async def is_drained():
        infos = await client.tasks.subscriptions()
        return sizes and not any(info.waiting or info.running or info.delayed for info in infos)

    async with asyncio.TaskGroup() as group:
        consumer = group.create_task(run())
        await until(is_drained, "the end of the backlog")
        consumer.cancel()
    assert sizes[0] == (len(KEYS) if retries else 1)
    assert [letter.message.key async for letter in client.dead_letters("mail")] == [b"poison"]
    assert await commits(client) == {b"a": 1, b"b": 1, b"c": 1}


async def test_blocking_consumer_commits_part_of_a_batch(client, member):
    def run():
        with SyncClient(member.url) as blocking, consume(blocking) as messages:
            batch = next(messages.batches(10))
            messages.failed(batch.pop(2), "poison", final=True)
            assert messages.done(batch, receipts(batch))

    await asyncio.to_thread(run)
    assert await commits(client) == {b"a": 1, b"b": 1, b"c": 1}


async def test_bad_size_and_writes_without_a_message_are_refused(client):
    async with consume(client) as messages:
        for size in (0, 11, "1"):
            with pytest.raises(InvalidOption, match=r"prefetch \(10\)"):
                messages.batches(size)
        assert await messages.done([])
        with pytest.raises(InvalidOption, match="at least one message"):
            await messages.done([], [txn.put("sent/a", "")])
