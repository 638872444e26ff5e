"""Pruning keeps unread messages up to a limit, and reports a gap exactly when a subscription has missed messages."""

import asyncio
from collections.abc import Callable
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client, MessagesPruned, SyncClient
from kvstore.client.errors import RevisionError
from kvstore.common.queues.offsets import encode_offset, offset_key
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.queues.space import subscription_checks
from kvstore.store.state.command import Op
from tests.kvstore.queues.services import small_windows
from tests.kvstore.queues.services.topics import both_kinds, gaps, prune, publish, read
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

member = small_windows.member  # a fixture
client = small_windows.client  # a fixture


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("unchecked", [False, True])
@pytest.mark.parametrize("topic", ["orders", "*ers"])
async def test_caught_up_subscription_does_not_block_pruning_and_has_no_gap(
    member: RunningMember, client: Client, kind: str, topic: str, unchecked: bool
) -> None:
    await publish(client, range(3))
    assert await read(client, kind, 3, topic=topic) == [0, 1, 2]
    for _ in range(2):
        await client.publish("clicks", "1")
        assert await prune(member, client, unchecked=unchecked) == member.server.store.first_revision
    await client.set_subscription("mail", topic=topic, retries=5)  # this restarts a group's dispatcher
    await publish(client, range(3, 4))
    assert await read(client, kind, 1, topic=topic) == [3]
    assert [one.missed_revision for one in await client.tasks.subscriptions()] == [0]


@both_kinds
async def test_unread_messages_are_kept_until_they_are_read(member: RunningMember, client: Client, kind: str) -> None:
    await read(client, kind, 0)
    await client.put("before", "x")
    first = member.server.store.current_revision + 1
    await publish(client, range(10))
    await prune(member, client)
    assert member.server.store.first_revision == first
    assert await read(client, kind, 10) == list(range(10))
    assert await prune(member, client) == member.server.store.first_revision
    assert gaps(member) == 0


@both_kinds
async def test_late_check_of_a_deposed_leader_causes_no_gap(member, client, kind, monkeypatch) -> None:
    propose = AsyncMock(wraps=subscription_checks._propose)
    monkeypatch.setattr(subscription_checks, "_propose", propose)
    await publish(client, range(5))
    for numbers in [0, 1], [2, 3]:
        assert await read(client, kind, 2) == numbers
        await prune(member, client)

    for call in reversed(propose.await_args_list[:]):
        await propose(*call.args)
    assert await read(client, kind, 1) == [4]
    assert gaps(member) == 0


async def test_late_check_of_a_deposed_leader_hides_no_gap(member, client, monkeypatch) -> None:
    await client.set_unread_retention(0)
    await read(client, "subscribe", 0)
    await publish(client, range(5))
    last_message = member.server.store.current_revision
    await prune(member, client)

    propose = AsyncMock(wraps=subscription_checks._propose)
    monkeypatch.setattr(subscription_checks, "_propose", propose)
    for revision in last_message - 2, last_message - 1:  # a subscriber commits what it had read before the pruning
        await client.put(offset_key("mail"), encode_offset((revision, 0)))
        await prune(member, client)

    await propose(*propose.await_args_list[0].args)
    await publish(client, range(5, 6))
    with pytest.raises(MessagesPruned):
        await read(client, "subscribe", 1)


async def test_repeated_check_keeps_the_gap_for_a_seek_back(member, client, monkeypatch) -> None:
    await client.set_unread_retention(0)
    await read(client, "subscribe", 0)
    await publish(client, range(5))
    inside_gap = encode_offset((member.server.store.current_revision - 1, 0))
    await prune(member, client)

    propose = AsyncMock(wraps=subscription_checks._propose)
    monkeypatch.setattr(subscription_checks, "_propose", propose)
    await client.put(offset_key("mail"), inside_gap)
    await prune(member, client)

    await client.put(offset_key("mail"), encode_offset((member.server.store.current_revision, 0)))
    await propose(*propose.await_args_list[0].args)
    await client.put(offset_key("mail"), inside_gap)
    await publish(client, range(5, 6))
    with pytest.raises(MessagesPruned):
        await read(client, "subscribe", 1)


async def test_prefix_retention_waits_only_for_subscriptions_to_that_prefix(
    member: RunningMember, client: Client
) -> None:
    hour = timedelta(hours=1)
    await client.set_history_retention(prefixes={"kvstore/topics/orders/": hour, "other": hour}, replace=True)
    await read(client, "subscribe", 0)
    await publish(client, range(3))
    await client.put("other", "old")
    member.server.clock += 2 * 3600
    await prune(member, client)
    horizon = member.server.store.horizon
    assert horizon.at(b"kvstore/topics/orders/ann") < horizon.at(b"other")
    assert await read(client, "subscribe", 3) == [0, 1, 2]


@both_kinds
async def test_messages_pruned_beyond_the_unread_limit_are_reported_as_one_gap(
    member: RunningMember, client: Client, kind: str
) -> None:
    assert (await client.set_unread_retention(0)).unread_size == 0
    await read(client, kind, 0)
    first = member.server.store.current_revision + 1
    with capture_logs() as logged:
        for numbers in (range(10), range(10, 20)):
            await publish(client, numbers)
            last = await prune(member, client) - 1
    await publish(client, range(20, 22))
    assert [line["subscription"] for line in logged if "missed changes" in line["event"]] == ["mail", "mail"]
    with pytest.raises(RevisionError, match=f"'mail' has missed messages in revisions {first} to {last}") as caught:
        await read(client, kind, 1)
    assert isinstance(caught.value, MessagesPruned)
    assert await read(client, kind, 2) == [20, 21]
    await prune(member, client)
    assert gaps(member) == 2
    assert [one async for one in client.dead_letters("mail")] == []


@both_kinds
async def test_a_gap_is_reported_again_if_its_callback_raises(member: RunningMember, client: Client, kind: str) -> None:
    async def refuse(_: MessagesPruned) -> None:
        raise OSError("could not resync")

    await client.set_unread_retention(0)
    await read(client, kind, 0)
    await publish(client, range(2))
    await prune(member, client)
    for _ in range(5):  # more often than the retry limit of a message
        with pytest.raises(OSError, match="resync"):
            await read(client, kind, 1, on_gap=refuse)
    with pytest.raises(MessagesPruned):
        await read(client, kind, 1)


@both_kinds
async def test_blocking_gap_callback_can_use_its_own_client(member: RunningMember, client: Client, kind: str) -> None:
    def program() -> None:
        with SyncClient(member.url) as sync:
            on_gap: Callable[[MessagesPruned], object] = lambda _: sync.publish("orders", "7")  # noqa: E731
            with getattr(sync, kind)("mail", topic="orders", on_gap=on_gap) as messages:
                messages.done(next(iter(messages)))

    await client.set_unread_retention(0)
    await read(client, kind, 0)
    await publish(client, range(2))
    await prune(member, client)
    await asyncio.to_thread(program)
    await publish(client, range(8, 9))
    assert await read(client, kind, 1) == [8]


async def test_messages_of_a_deferred_key_are_kept_up_to_the_unread_limit(
    member: RunningMember, client: Client
) -> None:
    await publish(client, range(12))
    await publish(client, range(100, 101), key="bob")
    async with client.consume("mail", topic="orders", backoff=3600) as messages:
        reader = aiter(messages)
        await messages.failed(await anext(reader), "down")
        await messages.done(await anext(reader))
    await prune(member, client)
    assert member.server.store.first_revision == 3  # the message that waits for its retry has a copy
    await client.set_unread_retention(0)
    await prune(member, client)
    await publish(client, range(12, 14))
    member.server.clock += 2 * 3600
    told: list[MessagesPruned] = []
    assert await read(client, "consume", 3, on_gap=told.append) == [0, 12, 13]
    assert [gap.first_revision for gap in told] == [3]


@pytest.mark.parametrize(("stored", "has_missed"), [("4 0", False), ("3 0", True)])
async def test_pruned_offset_of_an_earlier_version_has_a_gap_only_if_messages_were_missed(
    member: RunningMember, client: Client, stored: str, has_missed: bool
) -> None:
    await publish(client, range(3))
    await client.put("kvstore/subscriptions/mail", stored)
    await prune(member, client, unchecked=True)
    assert await prune(member, client) == member.server.store.first_revision
    await publish(client, range(3, 4))
    told: list[MessagesPruned] = []
    assert await read(client, "subscribe", 1, on_gap=told.append) == [3]
    assert len(told) == gaps(member) == has_missed


async def test_gap_is_detected_when_the_oldest_retained_message_follows_pruned_ones(
    member: RunningMember, client: Client
) -> None:
    await client.put("kvstore/subscriptions/mail", "1 0")
    await publish(client, range(3))
    await client.compact(5)
    await member.server.propose_one(Op.HISTORY, HistoryCommand(forget=5).SerializeToString())
    await until(lambda: not member.server.compactor.running)
    await member.server.compactor.run()
    told: list[MessagesPruned] = []
    assert await read(client, "subscribe", 1, on_gap=told.append) == [2]
    assert len(told) == 1


async def test_offset_without_a_known_key_range_retains_all_history(member: RunningMember, client: Client) -> None:
    await publish(client, range(3))
    await client.put("kvstore/subscriptions/mail", "2 0")
    await prune(member, client)
    assert await read(client, "subscribe", 2) == [1, 2]


async def test_idle_subscriptions_are_not_rewritten_at_every_pruning(member: RunningMember, client: Client) -> None:
    for number in range(7):
        await client.set_subscription(f"s{number}", topic=f"t{number}")
    revisions = [(await client.put("other", "x")).header.revision for _ in range(4)]
    entries = []
    for revision in revisions[1:]:
        await client.compact(revision)
        before = member.server.entries
        await member.server.space.prune_history()
        entries.append(member.server.entries - before)
        assert member.server.store.first_revision == revision
    assert entries == [4, 1, 1], "three batches of checks, and then only the pruning"


async def test_unread_limit_and_retention_policy_are_set_independently(client: Client) -> None:
    assert (await client.history_retention()).unread_size == 2 << 30
    assert (await client.set_unread_retention(5)).size == 0
    assert (await client.set_history_retention(7)).unread_size == 5
