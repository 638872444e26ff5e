"""A topic drops its oldest messages beyond its limits, and pruned data does not count towards the history's size."""

import asyncio
from contextlib import aclosing
from datetime import timedelta
from itertools import cycle
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.client import Client, MessagesPruned, TopicLimits, errors, txn
from kvstore.client.errors import InvalidRequest, PreconditionFailed, RevisionError
from kvstore.client.history import follow_lists
from kvstore.kvctl.commands.history.replica import new_replica, row_of
from kvstore.kvctl.failures import Failure
from kvstore.operations.retention.jobs import SpaceJobs
from kvstore.queues.space import tally, topic_keys
from kvstore.queues.space.tally import PRECISION, Series
from kvstore.store.state import quota_commands
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history.digest import digest
from kvstore.store.state.mvcc.history.retention import history_bytes
from kvstore.store.state.mvcc.live import MARK_BYTES
from tests.kvstore.queues.services.topics import ORDERS, both_kinds, gaps, prune, publish, read
from tests.kvstore.store.services.member import RunningMember


async def kept(client: Client) -> list[int]:
    return sorted([int(one.event.kv.value) async for one in client.history(ORDERS, prefix=True, only="PUT")])


@both_kinds
@pytest.mark.parametrize("limit", [{"max_messages": 3}, {"max_bytes": 3 * len(ORDERS + "ann0")}, {"max_age": 60}])
async def test_a_limit_drops_unread_messages_and_reports_the_gap(
    member: RunningMember, client: Client, limiter: SpaceJobs, kind: str, limit: dict[str, Any]
) -> None:
    await read(client, kind, 0)
    await client.set_topic_limits("orders", **limit)
    await publish(client, range(2), key="bob")
    await limiter.drop_messages()
    await publish(client, range(2, 5))
    member.server.clock += 100
    await publish(client, range(5, 8))
    await limiter.drop_messages()
    assert await kept(client) == [5, 6, 7]
    assert [kv.value for kv in (await client.get(ORDERS, prefix=True)).kvs] == [b"7"]
    missed: list[MessagesPruned] = []
    assert await read(client, kind, 3, on_gap=missed.append) == [5, 6, 7]
    assert len(missed) == 1
    await prune(member, client)
    assert member.server.compactor.removed
    assert await kept(client) == [5, 6, 7]


async def test_gap_is_reported_if_it_opens_just_before_the_first_read(
    client: Client, limiter: SpaceJobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def drop_and_follow(*arguments: Any) -> Any:
        await limiter.drop_messages()
        async with aclosing(follow_lists(*arguments)) as batches:
            async for batch in batches:
                yield batch

    await client.set_topic_limits("orders", max_messages=3)
    await publish(client, range(5))
    monkeypatch.setattr("kvstore.client.topics.gaps.follow_lists", drop_and_follow)
    missed: list[MessagesPruned] = []
    assert await read(client, "subscribe", 3, on_gap=missed.append) == [2, 3, 4]
    assert len(missed) == 1


@pytest.mark.slow
@both_kinds
async def test_a_subscription_that_keeps_up_has_no_gap(
    member: RunningMember, client: Client, limiter: SpaceJobs, kind: str
) -> None:
    await client.set_topic_limits("orders", max_age=60)
    for number in range(3):
        await publish(client, range(number, number + 1))
        assert await read(client, kind, 1) == [number]
        member.server.clock += 100
        await limiter.drop_messages()
        assert await kept(client) == []
        if number:
            await prune(member, client)
    index = member.server.store.applied_index
    await limiter.drop_messages()
    assert (gaps(member), member.server.store.applied_index) == (0, index)


@both_kinds
async def test_topic_limit_does_not_drop_messages_of_other_topics(
    member: RunningMember, client: Client, limiter: SpaceJobs, kind: str
) -> None:
    await read(client, kind, 0, topic="*")
    await client.set_topic_limits("orders", max_messages=1)
    await client.publish("payments", "9")
    await publish(client, range(3))
    await limiter.drop_messages()
    await prune(member, client)
    assert sorted(await read(client, kind, 4, topic="*")) == [0, 1, 2, 9]


@both_kinds
@pytest.mark.filterwarnings("ignore:changes before")
async def test_readers_of_a_wider_range_miss_only_the_dropped_messages(
    member: RunningMember, client: Client, limiter: SpaceJobs, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = member.server.store
    await client.set_topic_limits("orders", max_messages=1)
    await publish(client, range(1), key="bob")
    first = (await client.put("config", "7")).header.revision
    await client.put("config", "8")
    await client.publish("payments", "9")
    await publish(client, range(1, 4))
    await limiter.drop_messages()
    last = store.current_revision

    async def check() -> bytes:
        changes = [one.event.kv.value async for one in client.history("", prefix=True, only="PUT")]
        assert changes[:4] == [b"7", b"8", b"9", b"3"]
        assert [kv.key async for kv in await client.state_at("", prefix=True, revision=first, partial=True)] == [
            b"config"
        ]
        assert (
            len(
                [
                    one
                    async for one in await client.diff(
                        "", prefix=True, from_revision=first, to_revision=last, partial=True
                    )
                ]
            )
            == 2
        )
        return await digest(store, 1, last)

    with monkeypatch.context() as patch:  # simulates a member that has not deleted the rows yet
        patch.setattr(store, "ended", {1: 1})
        await prune(member, client)
        assert not member.server.compactor.removed
        before = await check()
    await prune(member, client)
    assert member.server.compactor.removed
    assert await check() == before
    assert sorted(await read(client, kind, 2, topic="*")) == [3, 9]


async def test_max_age_applies_even_if_history_retention_is_shorter(
    member: RunningMember, client: Client, limiter: SpaceJobs
) -> None:
    await client.set_history_retention(0)
    await client.set_topic_limits("orders", max_age=60)
    await publish(client, range(1))
    for age in range(0, 100, 25):
        await prune(member, client)
        await limiter.drop_messages()
        assert (await client.get(ORDERS, prefix=True)).count == (age < 60)
        member.server.clock += 25


async def test_enforcing_limits_reads_neither_all_keys_nor_the_whole_history(
    member: RunningMember, client: Client, limiter: SpaceJobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.publish("clicks", "", key="a")
    await client.publish("clicks", "", key="b")
    await asyncio.gather(*[client.publish("orders", "0", key=str(key)) for key in range(600)])
    await client.set_topic_limits("orders", max_messages=500)
    await limiter.drop_messages()
    monkeypatch.setattr(topic_keys, "KeyValue", keys := Mock(wraps=topic_keys.KeyValue))
    monkeypatch.setattr(tally, "event_key", events := Mock(wraps=tally.event_key))
    await client.set_topic_limits("orders", max_messages=490)
    await client.set_topic_limits("clicks", max_messages=1)
    await limiter.drop_messages()
    assert (await client.get("kvstore/topics/", prefix=True)).count == 491
    assert keys.FromString.call_count + events.call_count < 200  # includes the 100 deletions of the first round


@both_kinds
@pytest.mark.parametrize("limit", [{"max_age": 60}, {"max_messages": 1}])
async def test_values_of_dropped_keys_are_freed_once_their_deletion_is_beyond_the_limit(
    member: Any, client: Client, kind: str, limit: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_keys, "KEYS_MAX", 1)
    await client.set_topic_limits("orders", **limit)
    for key in "abc":
        await client.publish("orders", "123456789", key=key)
    await read(client, kind, 3)
    for _ in range(2):
        if "max_messages" in limit:
            await publish(client, range(1))
            await read(client, kind, 1)
        member.server.clock += 100
        await SpaceJobs(
            member.server.replica, member.server.tasks, member.server.limits, member.server.quota, member.server.history
        ).drop_messages()  # as after a leader change
        await prune(member, client)
    events = member.server.store.scan(schema.EVENT, schema.after(schema.EVENT)).rows(1000)
    assert not [event for _, event in events if b"123456789" in event]
    await publish(client, range(1))
    assert (await read(client, kind, 1), gaps(member)) == ([0], 0)


@pytest.mark.slow
async def test_pruning_many_topics_reads_the_history_once(
    member: RunningMember, client: Client, limiter: SpaceJobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    await asyncio.gather(*[client.put("config", "") for _ in range(200)])
    for topic in "abcdefghij":
        await client.set_topic_limits(topic, max_messages=1)
        await client.publish(topic, "")
        await client.publish(topic, "")
    await limiter.drop_messages()
    monkeypatch.setattr("kvstore.store.state.mvcc.history.pruning._SWEPT_ROWS_MAX", 0)  # as in a large store
    monkeypatch.setattr("kvstore.store.state.mvcc.history.pruning.event_key", events := Mock(wraps=event_key))
    monkeypatch.setattr("kvstore.store.state.mvcc.history.size.event_key", events)
    revisions = await prune(member, client)
    assert member.server.compactor.removed == 10
    assert events.call_count < 3 * revisions  # measuring the history's size also reads the events


@pytest.mark.filterwarnings("ignore:changes before")
async def test_replay_tolerates_dropped_topic_messages_but_detects_other_missing_changes(
    member: RunningMember, client: Client, limiter: SpaceJobs, tmp_path: Path
) -> None:
    await client.set_topic_limits("orders", max_messages=2)
    revisions = []
    for key in "abcbb":
        await client.publish("orders", "", key=key)
        await client.publish("payments", "")
        revisions.append((await client.put("config", key)).header.revision)
    await limiter.drop_messages()
    last = await prune(member, client)
    for revision in range(1, last + 1):
        with new_replica(tmp_path / str(revision)) as replica:
            await replica.rebuild(client, revision)
            assert list(replica.rows()) == [
                row_of(kv) async for kv in await client.state_at(revision=revision, partial=True)
            ]
    batch = member.server.store.engine.batch()
    batch.delete(schema.event_row(revisions[1], 0))
    batch.delete(schema.version_key(b"config", revisions[1], 0))
    member.server.store.write(batch)
    with pytest.raises(Failure, match=r"config.* does not follow"), new_replica(tmp_path / "corrupt") as replica:
        await replica.rebuild(client, last)


async def test_topic_limits_are_merged_validated_and_removed(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota_commands, "TOPICS_MAX", 1)
    await client.set_topic_limits("orders", max_age=timedelta(minutes=1))
    await client.set_topic_limits("orders", max_messages=5)
    await client.set_history_retention(10**6)
    assert (await client.quotas()).topics == (TopicLimits("orders", 60, 0, 5),)
    with pytest.raises(InvalidRequest, match="wildcards"):
        await client.set_topic_limits("orders.*", max_messages=5)
    with pytest.raises(PreconditionFailed, match="topics may have limits"):
        await client.set_topic_limits("clicks", max_messages=5)
    await client.set_topic_limits("orders", max_age=0, max_messages=0)
    assert (await client.quotas()).topics == ()


def test_limit_keeps_slightly_more_messages_once_their_revisions_are_sampled() -> None:
    series = Series()
    for revision in range(1, 50_001):
        series.add(schema.event_row(revision, 0), 10)
    assert 20_001 - 50_000 // PRECISION <= series.first_to_keep(30_000, 0) <= 20_001
    assert series.first_to_keep(2, 0) == series.first_to_keep(0, 20) == 49_999
    assert len(series._points) < 10 * PRECISION


async def test_pruned_prefix_does_not_count_against_the_history_size_limit(
    member: RunningMember, client: Client
) -> None:
    store = member.server.store
    await client.set_history_retention(200_000, prefixes={"hot": timedelta(seconds=1)})
    first = (await client.put("config", "green")).header.revision
    await client.put("config", "red")
    before = [one async for one in client.history("config")]
    for _ in range(5):
        for _ in range(20):
            await client.put("hot", bytes(5000))
        member.server.clock += 10
        await prune(member, client)
    assert [one async for one in client.history("config")] == before
    assert (await client.history_retention()).bytes < 100_000
    assert len(list(store.scan(schema.RECORD, schema.after(schema.RECORD)).rest())) < 20

    await asyncio.gather(*[client.put("large", bytes(10_000)) for _ in range(40)])
    member.server.clock += 10
    await prune(member, client)
    assert store.first_revision > first
    with pytest.raises(RevisionError):
        [kv async for kv in await client.state_at("config", revision=first)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "size"),
    [
        (["app/hits"], 50_000),
        (["app/hits0", "app/hits1"], 150_000),
        pytest.param(["app/hits", "app/views"], 150_000, marks=pytest.mark.long),
        pytest.param([f"rate:{one}" for one in range(1000)], 150_000, marks=pytest.mark.long),
        ([f"app/rate/{one * 7919:x}/minute" for one in range(1000)], 150_000),
    ],
)
async def test_hot_counters_evict_only_their_own_history(
    member: RunningMember, client: Client, names: list[str], size: int
) -> None:
    await client.set_history_retention(size)
    for color in ("green", "red"):
        await client.put("app/color", color)
    keys = cycle(names)
    for _ in range(3):
        for _ in range(10):
            await asyncio.gather(*[client.increment(next(keys)) for _ in range(100)])
        await prune(member, client)
        await member.server.space.prune_history()
    assert len([one async for one in client.history("app/color")]) == 2
    assert size - 2 * MARK_BYTES < (await client.history_retention()).bytes < size * 1.1
    assert 1 < len(member.server.store.horizon.keys) <= 5


async def test_a_limit_lets_a_consumer_finish_the_message_that_it_holds(
    member: RunningMember, client: Client, limiter: SpaceJobs
) -> None:
    await client.set_topic_limits("orders", max_messages=1)
    await publish(client, range(1))
    async with client.consume("mail", topic="orders", prefetch=1) as messages:
        message = await anext(aiter(messages))
        await publish(client, range(1, 2), key="bob")
        await limiter.drop_messages()
        await prune(member, client)
        assert not member.server.tasks.ledger.running[message.token].task.is_cancelled
        assert await messages.done(message, [txn.increment("handled")])
    assert (await kept(client), gaps(member)) == ([1], 0)


@pytest.mark.slow
async def test_topic_limit_does_not_inflate_the_measured_size_of_the_history(
    member: RunningMember, client: Client, limiter: SpaceJobs
) -> None:
    await client.set_topic_limits("orders", max_messages=1)
    first = (await client.put("config", "1")).header.revision
    for number in range(100):
        await client.txn(then=[txn.put(f"k/{key}", str(number)) for key in range(100)])
    await publish(client, range(3))
    await client.compact((await client.put("config", "2")).header.revision)
    await client.set_history_retention(history_bytes(member.server.store) * 21 // 20)
    await limiter.drop_messages()
    await prune(member, client)
    assert member.server.store.first_revision <= first


async def test_a_full_quota_deletes_no_key_and_names_the_limit_that_does(client: Client, limiter: SpaceJobs) -> None:
    await client.set_prefix_quota(ORDERS, max_keys=8)
    for number in range(8):
        await client.publish("orders", str(number), key=str(number))
    await read(client, "consume", 8)
    with pytest.raises(errors.QuotaExceeded, match="set a topic limit"):
        await client.publish("orders", "8", key="8")
    for job in limiter.all():
        await job.step()
    assert (await client.get(ORDERS, prefix=True)).count == 8
    await client.set_topic_limits("orders", max_messages=4)
    await limiter.drop_messages()
    await client.publish("orders", "8", key="8")


@both_kinds
@pytest.mark.filterwarnings("error::UserWarning")
async def test_new_subscription_warns_of_events_that_are_older_than_the_history(
    member: RunningMember, client: Client, kind: str
) -> None:
    await client.append("old/7", "1")
    await prune(member, client, unchecked=True)
    await client.append("new/7", "1")
    with pytest.warns(UserWarning, match="older than the history"):
        await read(client, kind, 0, topic="", key="old/", prefix=True)
    for name, key, only_new in [("mail", "old/", False), ("late", "old/", True), ("whole", "new/", False)]:
        async with getattr(client, kind)(name, key, prefix=True, only_new=only_new):
            pass
