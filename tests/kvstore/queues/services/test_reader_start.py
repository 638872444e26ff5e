"""A reader gets all that it has asked for, or is told. One that has missed nothing is told nothing."""

import asyncio
from contextlib import aclosing

import pytest

from kvstore.client import CaughtUp, Client, SyncClient, txn
from kvstore.client.errors import KvstoreWarning, RevisionError
from tests.kvstore.queues.services import small_windows
from tests.kvstore.queues.services.topics import ORDERS, prune, publish

member = small_windows.member  # a fixture
client = small_windows.client  # a fixture
pytestmark = pytest.mark.filterwarnings("error::kvstore.client.errors.KvstoreWarning")


async def follow(client: Client, start: int, **options: bool) -> None:
    async with aclosing(client.follow(ORDERS, prefix=True, from_revision=start, **options)) as items:
        while not isinstance(await anext(items), CaughtUp):
            pass


async def follow_a_part(client: Client, start: int) -> None:
    await follow(client, start, partial=True)


async def history(client: Client, start: int, **options: bool) -> None:
    _ = [change async for change in client.history(ORDERS, prefix=True, from_revision=start, **options)]


async def history_backwards(client: Client, start: int) -> None:
    await history(client, start, backwards=True)


async def seek(client: Client, _start: int) -> None:
    await client.set_subscription("seeker", topic="orders", only_new=True)
    await client.set_subscription("seeker", from_revision=0)


async def subscribe(client: Client, start: int) -> None:
    await client.set_subscription(f"ordered{start}", topic="*ers", ordered=True, from_revision=start)


async def consume(client: Client, start: int) -> None:
    await client.set_subscription(f"group{start}", topic="orders", from_revision=start or None)


READERS = [
    (reader, start)
    for reader in (follow_a_part, history, history_backwards, seek, subscribe, consume)
    for start in (0, 1)
]


@pytest.mark.parametrize("trace", ["live", "replaced", "deleted", "replaced at the horizon"])
async def test_every_reader_from_the_beginning_is_told_of_pruned_changes(member, client, trace) -> None:
    await publish(client, range(2), key="m")
    if trace == "replaced at the horizon":
        await client.compact(member.server.store.current_revision)
        await member.server.space.prune_history()
    else:
        await prune(member, client)
    if trace == "replaced":
        await publish(client, range(1), key="m")
    elif trace == "deleted":
        await client.delete(ORDERS + "m")
    await client.txn(then=[txn.message("orders", "0", key=f"{side}{n}") for side in "az" for n in range(20)])
    for reader, start in READERS:
        with pytest.warns(KvstoreWarning, match="older than the history"):
            await reader(client, start)
    for start in (0, 1):
        with pytest.raises(RevisionError, match="older than the history"):
            await follow(client, start)
    assert len([change async for change in client.history(ORDERS, prefix=True, backwards=True, limit=2)]) == 2


async def test_blocking_client_fails_for_pruned_changes(member, client) -> None:
    def read() -> None:
        with SyncClient(member.url) as store:
            with pytest.raises(RevisionError, match="partial=True"):
                next(store.follow(ORDERS, prefix=True))
            with pytest.warns(KvstoreWarning, match="older than the history"):
                assert list(store.history(ORDERS, prefix=True)) == []

    await publish(client, range(2))
    await prune(member, client)
    await asyncio.to_thread(read)


async def test_no_reader_is_told_of_the_pruning_of_other_keys(member, client) -> None:
    for _ in range(2):
        await client.publish("clicks", "1")
    await prune(member, client)
    await publish(client, range(2))
    for reader, start in READERS:
        await reader(client, start)


async def test_follow_from_the_future_raises(member, client) -> None:
    next_revision = member.server.store.current_revision + 1
    await follow(client, next_revision)
    with pytest.raises(RevisionError, match="future"):
        await follow(client, next_revision + 1)


async def test_history_from_the_future_warns(client) -> None:
    revision = (await client.put("a", "x")).header.revision
    for start in ({"after": (revision, 0)}, {"from_revision": revision + 1}):
        await anext(client.history(**start), None)
    for start in ({"after": (revision + 1, 0)}, {"from_revision": revision + 2}):
        with pytest.warns(KvstoreWarning, match="future"):
            await anext(client.history(**start), None)


async def test_topic_that_was_kept_before_its_first_message_is_not_searched(member, client, monkeypatch) -> None:
    await client.publish("clicks", "1")
    await prune(member, client)
    await client.keep_history(topic="orders")
    await publish(client, range(2))
    await prune(member, client)
    await client.keep_history("kvstore/topics/")
    await prune(member, client)
    with pytest.warns(KvstoreWarning, match="older than the history"):
        await client.set_subscription("late", topic="clicks")

    monkeypatch.delattr("kvstore.store.state.mvcc.history.start._oldest_changes")
    for reader in (follow, seek, consume):
        await reader(client, 0)


async def test_limited_read_checks_only_a_part_of_a_large_range_and_says_so(member, client, monkeypatch) -> None:
    for _ in range(2):
        await client.publish("clicks", "1")
    await prune(member, client)
    await publish(client, range(5))
    assert await anext(client.history(ORDERS, prefix=True, limit=1))

    monkeypatch.setattr("kvstore.store.services.history.changes.CHECKED_CHANGES_MAX", 3)
    with pytest.warns(KvstoreWarning, match="too many changes to check"):
        assert await anext(client.history(ORDERS, prefix=True, limit=1))
    await history(client, 0)  # a read of everything checks everything
