"""Only unread changes count towards their limit. At the limit, publishers are refused, and writers of keys are not."""

import asyncio

import pytest

from kvstore.client import Client, errors, txn
from kvstore.common import levels
from kvstore.operations.retention.history_pruning import HistoryPruner
from kvstore.operations.retention.jobs import SpaceJobs
from kvstore.queues.space import subscription_holds
from kvstore.store.state.mvcc.live import MARK_BYTES
from tests.kvstore.queues.services import small_windows
from tests.kvstore.queues.services.topics import both_kinds, gaps, prune, publish, read
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

member = small_windows.member  # a fixture
client = small_windows.client  # a fixture

SIZE = 1000
LIMIT = 5500  # five such messages fit


async def publish_large(client, numbers, topic="orders"):
    for number in numbers:
        await client.publish(topic, str(number).zfill(SIZE - 100), key="ann")


async def abandon(member, client, kind="subscribe", **options):
    """Leave the subscription `mail` with more unread messages than the limit allows."""
    await client.set_unread_retention(LIMIT)
    await read(client, kind, 0, **options)
    await publish_large(client, range(8))
    await prune(member, client)


@both_kinds
async def test_other_keys_neither_push_out_unread_messages_nor_stay_for_them(member, client, kind):
    await client.set_unread_retention(LIMIT)
    await read(client, kind, 0)
    await publish(client, range(3))
    for _ in range(2):
        await client.put("other", bytes(10 * LIMIT))
        assert await prune(member, client) == member.server.store.horizon.at(b"other")
    assert 0 < member.server.history.held_bytes < SIZE
    await publish(client, range(3, 4))
    assert await read(client, kind, 4) == [0, 1, 2, 3]


@both_kinds
async def test_only_the_largest_backlog_is_refused_until_it_is_read(member, client, kind):
    await client.set_subscription("stats", topic="clicks")
    await publish_large(client, range(1), "clicks")
    await abandon(member, client, kind)
    with pytest.raises(errors.NoSpace, match=r'subscription "mail" .* topic "orders".* --unread-size'):
        await publish(client, range(1))
    await publish_large(client, range(1), "clicks")
    assert await read(client, kind, 8) == list(range(8))
    await prune(member, client)
    await publish(client, range(8, 9))
    assert await read(client, kind, 1) == [8]


async def test_a_second_backlog_is_refused_without_admitting_the_first(member, client):
    await client.set_subscription("stats", topic="clicks")
    await publish_large(client, range(4), "clicks")
    await abandon(member, client)
    for topic in ("orders", "clicks"):
        with pytest.raises(errors.NoSpace):
            await client.publish(topic, "")


async def test_a_new_leader_goes_on_refusing_and_loses_nothing(member, client):
    await abandon(member, client)
    server = member.server
    server.space = SpaceJobs(
        server.replica,
        server.tasks,
        server.limits,
        server.quota,
        HistoryPruner(server.replica, server.tasks, server.limits),
    )
    await prune(member, client)
    with pytest.raises(errors.NoSpace):
        await publish(client, range(1))
    assert await read(client, "subscribe", 8) == list(range(8))


async def test_deleting_the_subscription_admits_publishers_at_once(member, client):
    await abandon(member, client)
    await client.tasks.delete_subscription("mail")
    await publish(client, range(1))
    assert await prune(member, client) == member.server.store.first_revision
    assert not member.server.store.history.backlogged


@both_kinds
async def test_far_above_the_limit_only_the_subscription_at_fault_may_publish(member, client, kind):
    await abandon(member, client, kind)
    await client.publish("clicks", "")
    writes = [txn.message("orders", "8")]
    async with getattr(client, kind)("mail", topic="orders") as messages:
        assert await messages.done(await anext(aiter(messages)), writes)
    async with getattr(client, kind)("stats", topic="clicks") as messages:
        done = asyncio.create_task(messages.done(await anext(aiter(messages)), writes))
        await until(lambda: member.server.reserve.refusals)
        assert not done.done()
        await client.tasks.delete_subscription("mail")
        assert await done


@both_kinds
async def test_an_acknowledgement_that_publishes_goes_further_than_a_publisher(member, client, kind):
    await abandon(member, client, kind)
    await client.set_unread_retention(member.server.history.held_bytes - SIZE)
    await prune(member, client)
    with pytest.raises(errors.NoSpace):
        await client.publish("orders", "")
    await client.publish("clicks", "")
    async with getattr(client, kind)("stats", topic="clicks") as messages:
        await acknowledge_unrefused(member, messages, "orders")


async def acknowledge_unrefused(member, messages, topic):
    refusals = member.server.reserve.refusals
    done = asyncio.create_task(messages.done(await anext(aiter(messages)), [txn.message(topic, "")]))
    await until(lambda: done.done() or member.server.reserve.refusals > refusals)
    assert not done.cancel()
    assert await done


@both_kinds
@pytest.mark.parametrize("views", [7, 9])
async def test_of_two_subscriptions_that_feed_each_other_the_one_further_behind_goes_on(member, client, kind, views):
    await client.set_subscription("stats", topic="views", ordered=kind == "subscribe")
    await publish_large(client, range(views), "views")
    await abandon(member, client, kind)
    assert len(member.server.store.history.backlogged) == 2
    name, source, target = ("stats", "views", "orders") if views > 8 else ("mail", "orders", "views")
    async with getattr(client, kind)(name, topic=source) as messages:
        await acknowledge_unrefused(member, messages, target)


async def test_too_many_full_topics_are_refused_by_their_subscription(member, client, monkeypatch):
    monkeypatch.setattr(subscription_holds, "TOPICS_MAX", 1)
    await publish_large(client, range(8), "others")
    await abandon(member, client, topic="o*s")
    with pytest.raises(errors.NoSpace):
        await client.publish("offers", "")
    await client.publish("one", "")


@both_kinds
async def test_a_pattern_holds_neither_other_topics_nor_ids(member, client, kind):
    await client.set_unread_retention(LIMIT)
    await read(client, kind, 0, topic="*ers")
    await client.set_subscription("stats", topic="clicks", ordered=True)
    await publish(client, range(3))
    unwanted = ["kvstore/topics/views/", "kvstore/topics/orders:ids/1"]
    for key in unwanted * 2:
        await client.put(key, bytes(MARK_BYTES))
    await client.publish("clicks", "7")
    revision = await prune(member, client)
    await prune(member, client)
    assert all(member.server.store.pruned.at(key.encode()) >= revision for key in unwanted)
    assert not member.server.store.history.backlogged
    assert await read(client, kind, 3, topic="*ers") == [0, 1, 2]
    async with client.subscribe("stats") as changes:
        assert (await anext(aiter(changes))).event.kv.value == b"7"


@both_kinds
async def test_a_subscription_to_keys_gets_a_gap_and_keeps_the_newest_changes(member, client, kind):
    keys = {"topic": "", "key": "jobs/", "prefix": True}
    await client.set_unread_retention(LIMIT)
    await read(client, kind, 0, **keys)
    for number in range(10):
        await client.put("jobs/1", str(number).zfill(SIZE - 100))
        await prune(member, client)
    told = []
    assert await read(client, kind, 5, on_gap=told.append, **keys) == [5, 6, 7, 8, 9]
    assert len(told) == 1


async def test_below_its_level_a_topic_gets_a_gap_because_older_members_refuse_nothing(tmp_path):
    member = RunningMember(tmp_path)
    member.level = levels.FLOOR
    async with member, Client(member.url) as client:
        await client.set_history_retention(0)
        await abandon(member, client)
        assert (gaps(member), list(member.server.store.history.backlogged)) == (1, [])
        assert await read(client, "subscribe", 5, on_gap=[].append) == [3, 4, 5, 6, 7]
