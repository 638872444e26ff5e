"""A failing or slow key with a backlog does not hold up the other keys of a consumer group."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.client import Client, txn
from kvstore.errors import KvError
from kvstore.pb.tasks_pb2 import Subscription, TaskCommand, TasksFeed
from kvstore.queues.services.topics import dispatch, dispatchers
from kvstore.queues.services.topics.window import queue_length
from kvstore.store.state.command import Op
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

QUEUE = "kvstore/subscription/mail"
WINDOW = 8


@pytest.fixture
async def member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningMember]:
    for name, value in {"WINDOW": WINDOW, "FED_MAX": 4}.items():
        monkeypatch.setattr(dispatch, name, value)
    for name in ("POLL_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(dispatchers, name, 0.005)
    async with RunningMember(tmp_path / "state") as member:
        yield member


def source(member: RunningMember) -> Subscription:
    return member.server.tasks.ledger.subscriptions[QUEUE]


async def publish(client: Client, key: str, numbers: range) -> None:
    for number in numbers:
        await client.publish("orders", str(number), key=key)


@pytest.mark.slow
@pytest.mark.parametrize("busy", [["a"], ["a", "ab", "b/"], ["k" * 2000]])
async def test_stuck_keys_do_not_block_other_keys_and_every_key_stays_in_order(
    member: RunningMember, busy: list[str]
) -> None:
    received: dict[str, list[int]] = defaultdict(list)
    async with Client(member.url) as client:
        for key in busy:
            await publish(client, key, range(30))
        await publish(client, "healthy", range(3))
        async with client.consume("mail", topic="orders") as messages:
            reader = aiter(messages)
            stuck = []
            while len(received["healthy"]) < 3:
                message = await anext(reader)
                received[message.key.decode()].append(int(message.value))
                if message.key == b"healthy":
                    await messages.done(message)
                else:
                    stuck.append(message)
            assert queue_length(member.server.tasks.ledger, QUEUE) <= WINDOW * (len(busy) + 1)
            for message in stuck:
                await messages.done(message)
            while any(len(received[key]) < 45 for key in busy):
                message = await anext(reader)
                key = message.key.decode()
                number = int(message.value)
                received[key].append(number)
                if number < 15:  # these messages arrive while the key catches up
                    await publish(client, key, range(number + 29, number + 30 + (number == 14)))
                await messages.done(message)
        assert received == {"healthy": [0, 1, 2]} | {key: list(range(45)) for key in busy}
        await until(lambda: not source(member).deferred, "the keys rejoin the group")
        assert [one.waiting for one in await client.tasks.subscriptions()] == [0]


async def test_healthy_key_is_delivered_even_if_more_keys_are_stuck_than_can_be_deferred(
    member: RunningMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "DEFERRED_MAX", 4)
    received: dict[bytes, list[int]] = defaultdict(list)
    async with asyncio.timeout(20), Client(member.url) as client:
        for number in range(5):
            await client.txn(then=[txn.message("orders", str(number), key=key) for key in "abcdef"])
        await publish(client, "healthy", range(1))
        async with client.consume("mail", topic="orders") as messages:
            held = []
            async for message in messages:
                received[message.key].append(int(message.value))
                held.append(message)
                while b"healthy" in received and held:
                    await messages.done(held.pop())
                if sum(map(len, received.values())) == 31:
                    break
    assert received == {b"healthy": [0]} | {key.encode(): list(range(5)) for key in "abcdef"}


async def test_stuck_stream_is_deferred_as_one_key_and_survives_a_dispatcher_restart(member: RunningMember) -> None:
    async with Client(member.url) as client:
        for stream in ("a", "b"):
            await client.txn(then=[txn.put(f"s/{stream}/{number:016}", str(number)) for number in range(20)])
        async with client.consume("mail", "s/", prefix=True) as messages:
            reader = aiter(messages)
            first = await anext(reader)
            for number in range(20):
                message = await anext(reader)
                assert message.change.event.kv.key == b"s/b/%016d" % number
                await messages.done(message)
            await client.set_subscription("mail", "s/", prefix=True, retries=7)
            await messages.done(first)
            for number in range(1, 20):
                message = await anext(reader)
                assert message.change.event.kv.key == b"s/a/%016d" % number
                await messages.done(message)


async def test_stale_dispatch_without_the_deferred_keys_is_refused(member: RunningMember) -> None:
    async with Client(member.url) as client, client.consume("mail", topic="orders") as messages:
        await publish(client, "a", range(20))
        await anext(reader := aiter(messages))
        await until(lambda: source(member).deferred and source(member).place.revision == 21)
        known = source(member)
        late = TasksFeed(queue=QUEUE, id=known.id, after=known.place, place=known.place)
        with pytest.raises(KvError, match="already advanced"):
            await member.server.propose_one(Op.TASK, TaskCommand(feed=late).SerializeToString())
        del reader
