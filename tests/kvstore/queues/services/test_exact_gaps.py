"""A gap has only messages that the subscription has really lost."""

import pytest

from kvstore.client import MessagesPruned, txn
from kvstore.common.queues.offsets import encode_offset, offset_key
from kvstore.queues.space import subscription_checks
from tests.kvstore.queues.services import small_windows
from tests.kvstore.queues.services.topics import both_kinds, prune, publish, read

member = small_windows.member  # a fixture
client = small_windows.client  # a fixture


async def listed_gap(client) -> int:
    (subscription,) = await client.tasks.subscriptions()
    return subscription.missed_revision


@pytest.mark.parametrize("has_earlier_gap", [False, True])
async def test_message_that_was_held_during_the_pruning_is_no_gap(member, client, has_earlier_gap) -> None:
    await client.set_unread_retention(0)
    missed_before = 0
    if has_earlier_gap:
        await read(client, "subscribe", 0)
        await publish(client, range(1))
        missed_before = await prune(member, client)
        assert await listed_gap(client) == missed_before
        with pytest.raises(MessagesPruned):
            await read(client, "subscribe", 1)

    await publish(client, range(1))
    async with client.subscribe("mail", topic="orders") as changes:
        held = await anext(aiter(changes))
        await prune(member, client)
        assert await changes.done(held)
    await publish(client, range(1, 2))
    assert await read(client, "subscribe", 1) == [1]
    assert await listed_gap(client) == missed_before


async def test_rest_of_a_held_transaction_is_a_gap(member, client) -> None:
    await client.set_unread_retention(0)
    await read(client, "subscribe", 0)
    await publish(client, range(1))
    revision = (await client.txn(then=[txn.message("orders", "1", key=key) for key in "ab"])).header.revision
    await prune(member, client)
    await client.put(offset_key("mail"), encode_offset((revision, 0)))
    await publish(client, range(2, 3))
    with pytest.raises(MessagesPruned) as gap:
        await read(client, "subscribe", 1)
    assert gap.value.first_revision == revision


@both_kinds
async def test_topic_that_is_kept_during_a_pruning_gets_no_gap(member, client, kind, monkeypatch) -> None:
    propose = subscription_checks._propose

    async def keep_first(*arguments) -> None:
        await client.keep_history(topic="orders")
        await propose(*arguments)

    monkeypatch.setattr(subscription_checks, "_propose", keep_first)
    await client.set_unread_retention(0)
    await read(client, kind, 0)
    await publish(client, range(3))
    await prune(member, client)
    assert await read(client, kind, 3) == [0, 1, 2]
