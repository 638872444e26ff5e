"""Tests how a consumer group's queue is filled: a few changes at a time, from the history that is not yet pruned."""

import asyncio
import dataclasses
import pickle
import sys
import tracemalloc
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.client import Client, txn
from kvstore.client.calls import with_header
from kvstore.client.errors import MessagesPruned
from kvstore.client.types import Message
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.services.topics import dispatch
from kvstore.queues.services.topics.window import queue_length
from kvstore.store.state.command import Op
from tests.kvstore.store.services.member import RunningMember


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


async def read(client: Client, name: str, count: int) -> list[bytes]:
    found: list[bytes] = []
    async with client.consume(name) as messages:
        async for message in messages:
            found.append(message.value)
            await messages.done(message)
            if len(found) == count:
                break
    return found


async def test_group_queue_holds_a_window_of_messages_but_the_lag_counts_all(
    member: RunningMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "WINDOW", 4)
    monkeypatch.setattr(dispatch, "FED_MAX", 2)
    async with Client(member.url) as client:
        for number in range(10):
            await client.publish("orders", str(number), key="ann")
        await client.publish("other", "x")
        await client.set_subscription("mail", topic="ord*")
        queues = member.server.tasks.ledger.queues
        while queue_length(member.server.tasks.ledger, "kvstore/subscription/mail") < 4:
            await client.get("x")
        assert queues["kvstore/subscription/mail"].row.waiting == 1, "the others wait for the first one of their key"
        assert [one.waiting for one in await client.tasks.subscriptions()] == [10]
        assert await read(client, "mail", 10) == [b"%d" % number for number in range(10)]
        assert [one.waiting for one in await client.tasks.subscriptions()] == [0]


async def test_message_in_the_middle_of_a_txn_is_delivered_live(member: RunningMember) -> None:
    async with Client(member.url) as client, client.consume("mail", topic="orders", only_new=True) as messages:
        reader = aiter(messages)
        for number in range(3):
            puts = [txn.put("a", "1"), txn.message("orders", str(number)), txn.put("z", "1")]
            made = await client.txn(then=puts)
            message = await anext(reader)
            assert (message.value, message.change.sub) == (b"%d" % number, 1)
            assert message.change.revision == made.header.revision
            await messages.done(message)


async def test_delivered_messages_equal_those_of_the_history(member: RunningMember) -> None:
    """The member encodes deliveries by hand, and the client builds a message's `change` on first use."""
    async with Client(member.url) as client:

        async def put(key: str) -> None:
            request = PutRequest(key=key.encode(), value=b"v" * 200)
            await client._calls.mutate(lambda e: with_header(e.kv.Put, ("request-id", key)), request, None)

        await asyncio.gather(*[put(f"k/{number}") for number in range(5)])  # several authors in one entry
        await client.put("k/5", "")
        await client.put("k/6", "v", ttl=600)
        await client.txn(then=[txn.put("k/7", "v"), txn.delete("k/none"), txn.put("k/8", "v")])
        changes = [change async for change in client.history("k/", prefix=True)]
        async with client.consume("all", "k/", prefix=True, prefetch=20) as messages:
            reader = aiter(messages)
            for at, change in enumerate(changes):
                message = await anext(reader)
                copy = (dataclasses.replace, lambda one: pickle.loads(pickle.dumps(one)), lambda one: one)[at % 3]
                assert copy(message) == Message.of(change, 1, message.task, message.token)
                assert message.change is message.change
                assert not hasattr(message, "changes")
    assert (len(changes), len({change.request_id for change in changes})) == (9, 6)


async def test_cost_of_a_put_does_not_grow_with_subscriptions_to_other_keys(member: RunningMember) -> None:
    async def calls() -> int:
        """Count the Python function calls that one put causes in this process."""
        found = []
        for _ in range(5):  # take the minimum, since background work sometimes adds calls
            count = Counter[str]()
            sys.setprofile(lambda frame, event, _, count=count: count.update([event]))  # type: ignore[misc]
            await client.put("a", "1")
            sys.setprofile(None)
            found.append(count["call"])
        return min(found)

    async with Client(member.url) as client:
        await client.set_subscription("first", topic="first*", only_new=True)
        before = await calls()
        await asyncio.gather(*[client.set_subscription(f"s{at}", topic=f"t{at}", only_new=True) for at in range(100)])
        while member.server.hub.watcher_count < 101:
            await client.get("a")
        assert await calls() < before + 20


async def test_very_long_keys_and_messages_are_delivered(member: RunningMember) -> None:
    async with Client(member.url) as client:
        for number in range(2):
            await client.put(b"%d" % number + b"x" * 1_500_000, "long")
        for _ in range(8):
            await client.publish("large", b"x" * 1_500_000)
        await client.set_subscription("all", prefix=True)
        assert {len(value) for value in await read(client, "all", 10)} == {4, 1_500_000}


@pytest.mark.filterwarnings("ignore:changes before")
async def test_pruned_messages_are_skipped_and_reported_as_a_gap(member: RunningMember) -> None:
    async with Client(member.url) as client:
        for number in range(8):
            await client.publish("orders", str(number))
        await client.compact(7)
        await member.server.propose_one(Op.HISTORY, HistoryCommand(forget=7).SerializeToString())
        await client.set_subscription("mail", topic="orders", from_revision=3)
        with pytest.raises(MessagesPruned, match="revisions 3 to 6"):
            await read(client, "mail", 3)
        assert sorted(await read(client, "mail", 3)) == [b"5", b"6", b"7"]
        assert [one.missed_revision for one in await client.tasks.subscriptions()] == [7]


async def test_deleting_a_subscription_leaves_tasks_with_similar_ids_alone(member: RunningMember) -> None:
    async with Client(member.url) as client:
        await client.set_subscription("mail", topic="orders")
        await client.tasks.submit([Task(id="mail/7")])
        await client.tasks.delete_subscription("mail")
        assert (await client.tasks.get("mail/7")).state == "waiting"


async def test_subscriptions_keep_no_copies_of_a_large_value(member: RunningMember) -> None:
    async with Client(member.url, timeout=60) as client:
        for number in range(100):
            await client.set_subscription(f"s{number}", topic="orders")
        tracemalloc.start()
        try:
            await client.publish("orders", bytes(1_000_000))
            while not all(one.waiting for one in await client.tasks.subscriptions()):
                await asyncio.sleep(0.01)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < 60_000_000
