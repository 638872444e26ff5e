"""A full store keeps the keys of a topic once a write has compared one."""

import pytest

from kvstore.client import Client, errors, txn
from kvstore.client.topics import VersionConflict
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.space import topic_keys
from kvstore.queues.space.topic_keys import TopicKeys
from tests.kvstore.store.services.member import RunningMember

QUOTA = 1_000_000


@pytest.fixture
async def member(tmp_path):
    async with RunningMember(tmp_path, quota_backend_bytes=QUOTA, auto_compaction_at_quota=True) as running:
        await running.server.limits.job.step()
        yield running


@pytest.fixture
async def client(member):
    async with Client(member.url, timeout=60) as connected:
        yield connected


async def key_count(client, topic):
    return (await client.get(f"kvstore/topics/{topic}/", prefix=True, count_only=True)).count


@pytest.mark.parametrize("options", [{}, {"id": "1"}])
async def test_a_transfer_is_accepted_once_while_other_topics_lose_keys(member, client, options):
    await client.publish("transfers", bytes(50_000), key="1", expected=0, **options)
    for number in range(16):
        await client.publish("clicks", bytes(50_000), key=str(number))
    assert await member.server.space.reclaim()
    assert await key_count(client, "clicks") < 16
    with pytest.raises(VersionConflict):
        await client.publish("transfers", "again", key="1", expected=0)


async def test_a_comparison_that_overtakes_the_deletion_in_the_log_saves_the_keys(member, client, monkeypatch):
    propose_one = member.server.propose_one

    async def compare_first(*arguments):
        await client.publish("transfers", "", key="2", expected=0)
        return await propose_one(*arguments)

    await client.publish("transfers", "", key="1")
    keys = TopicKeys(member.server.replica)
    size = await keys.measure()
    monkeypatch.setattr(member.server, "propose_one", compare_first)
    assert await keys.delete_oldest(size) == 1
    assert await key_count(client, "transfers") == 2


@pytest.mark.parametrize("periods_max", [2048, 4])
async def test_the_oldest_keys_go_first_also_after_the_jump_of_a_restore(member, client, monkeypatch, periods_max):
    monkeypatch.setattr(topic_keys, "PERIODS_MAX", periods_max)
    for key in "hgfedcba":
        await client.publish("clicks", "", key=key)
    keys = TopicKeys(member.server.replica, revision=2 * 10**14)
    await keys.delete_oldest(await keys.measure() // 4)
    left = (await client.get("kvstore/topics/clicks/", prefix=True)).kvs
    assert b"".join(kv.key[-1:] for kv in left) == b"abcdef"


async def test_a_comparison_without_a_write_changes_nothing(member, client):
    revision = (await client.publish("orders", "", key="1")).revision
    result = await client.txn([txn.version("kvstore/topics/orders/1").equals(0)], [txn.put("key", "")])
    assert (result.succeeded, member.server.store.current_revision) == (False, revision)


async def compare_and_write_elsewhere(client, topic):
    assert await client.txn([txn.version(f"kvstore/topics/{topic}/absent").equals(0)], [txn.put("own", "")])


async def topic_keys_in(client):
    return [
        kv.key.decode().removeprefix("kvstore/topics/") for kv in (await client.get("kvstore/topics/", prefix=True)).kvs
    ]


async def test_a_write_elsewhere_records_only_the_topics_that_have_keys(client):
    await client.publish("shop.orders", "", key="1")
    await client.publish("shop.emptied", "", key="1")
    await client.delete("kvstore/topics/shop.emptied/1")
    for topic in ("shop.order", "shop.orders", "shop.emptied", "shop.unknown"):
        await compare_and_write_elsewhere(client, topic)
    assert await topic_keys_in(client) == ["shop.orders/1", "shop.orders:compared"]


async def test_a_full_quota_stops_neither_a_reader_nor_an_overwrite(client):
    await client.set_prefix_quota("kvstore/topics/shop.", max_keys=2)
    for topic in ("shop.a", "shop.b"):
        await client.publish(topic, "", key="1")
    await compare_and_write_elsewhere(client, "shop.a")
    await client.publish("shop.b", "", key="1", expected=1)
    assert await topic_keys_in(client) == ["shop.a/1", "shop.a:compared", "shop.b/1", "shop.b:compared"]


@pytest.mark.parametrize("limit", [{"max_keys": 1}, {"max_bytes": 30}])
async def test_records_stop_at_twice_the_quota(client, limit):
    await client.set_prefix_quota("kvstore/topics/shop.", **limit)
    await client.publish("shop.a", "", key="1")
    await compare_and_write_elsewhere(client, "shop.a")
    await client.txn([], [txn.delete("kvstore/topics/shop.a/1"), txn.put("kvstore/topics/shop.b/1", "")])
    await client.delete("own")
    with pytest.raises(errors.QuotaExceeded):
        await compare_and_write_elsewhere(client, "shop.b")
    assert await topic_keys_in(client) == ["shop.a:compared", "shop.b/1"]
    assert not await client.get("own")


async def test_the_keys_of_a_revoked_lease_hide_no_key_and_count_as_none(client):
    lease = await client.lease_grant(100)
    for topic in ("emptied", "orders"):
        for first in range(0, 1500, 100):
            keys = [f"kvstore/topics/{topic}/{number}" for number in range(first, first + 100)]
            await client.txn([], [txn.put(key, "", lease=lease.id) for key in keys])
    await client.publish("orders", "", key="last")
    await client.lease_revoke(lease.id)
    for topic in ("emptied", "orders"):
        await compare_and_write_elsewhere(client, topic)
    assert await topic_keys_in(client) == ["orders/last", "orders:compared"]


async def test_a_txn_may_put_the_record_itself(client):
    compares = [txn.version(f"kvstore/topics/orders/{key}").equals(0) for key in "12"]
    puts = [txn.put("kvstore/topics/orders/1", ""), txn.put("kvstore/topics/orders:compared", "mine")]
    assert await client.txn(compares, puts)
    assert (await client.get("kvstore/topics/orders:compared")).value == b"mine"


async def test_a_limit_deletes_the_keys_of_a_compared_topic(member, client):
    for number in range(3):
        await client.publish("orders", "", key=str(number), expected=0)
    await client.set_topic_limits("orders", max_messages=1)
    await member.server.space.drop_messages()
    assert await key_count(client, "orders") == 1


async def test_a_topic_that_keeps_most_of_the_store_is_refused_first_and_is_named(member, client):
    await client.publish("transfers", bytes(890_000), key="1", expected=0)
    await member.server.space.reclaim()
    named = 'the topic "transfers" .* `kvctl quota set --prefix kvstore/topics/transfers/ '
    with pytest.raises(errors.NoSpace, match=named):
        await client.publish("transfers", bytes(20_000), key="2")
    await client.publish("clicks", bytes(20_000))
    with pytest.raises(errors.NoSpace, match=named):
        await client.tasks.submit([Task(payload=bytes(60_000))])
