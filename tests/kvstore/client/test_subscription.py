"""Ordered subscriptions commit each change's writes exactly once and in order, across crashes and a compaction."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from kvstore.client import Client, SyncClient, txn
from kvstore.client.errors import SessionExpired, Unavailable
from kvstore.client.subscription import Subscription
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until


@pytest.fixture
async def member(tmp_path: Path) -> AsyncIterator[RunningMember]:
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def client(member: RunningMember) -> AsyncIterator[Client]:
    async with Client(member.url) as client:
        yield client


async def add_up(client: Client, orders: Subscription, count: int) -> None:
    """Handle `count` changes by adding each order's value to the key `total`."""
    async for change in orders:
        total = int((await client.get("total")).value or 0) + int(change.event.kv.value)
        assert await orders.done(change, [txn.put("total", str(total))])
        count -= 1
        if not count:
            return


async def test_new_subscriber_resumes_at_the_stored_offset(client: Client) -> None:
    for number in range(1, 5):
        await client.txn(then=[txn.put(f"orders/{number}/{part}", str(number)) for part in "ab"])
    await client.compact((await client.get("x")).header.revision)
    for count in (3, 1, 4):  # the first subscriber stops in the middle of a revision
        async with client.subscribe("totals", "orders/", prefix=True) as orders:
            await add_up(client, orders, count)
    found = (await client.get("total")).kvs[0]
    assert (found.value, found.version) == (b"20", 8)


async def test_calling_done_twice_submits_its_task_once(client: Client) -> None:
    await client.put("uploads/cat", "...")
    async with client.subscribe("thumbnails", "uploads/", prefix=True) as uploads:
        change = await anext(aiter(uploads))
        assert not await uploads.done(change, compares=[txn.version("no").greater(0)], tasks=[Task()])
        for _ in range(2):
            assert await uploads.done(change, tasks=[Task(id=f"thumbnail {change.revision}", name="thumbnail")])
    tasks, _ = await client.tasks.find()
    assert [task.name for task in tasks] == ["thumbnail"]


async def test_subscriber_whose_lease_was_revoked_cannot_commit(client: Client) -> None:
    await client.put("orders/1", "5")
    async with client.subscribe("totals", "orders/", prefix=True) as slow:
        change = await anext(aiter(slow))
        leases = (await client.leases()).ids
        await client.lease_revoke(leases[0])
        async with client.subscribe("totals", "orders/", prefix=True) as next_one:
            await add_up(client, next_one, 1)
        with pytest.raises(SessionExpired):
            await slow.done(change, [txn.put("total", "twice")])
    assert (await client.get("total")).value == b"5"


async def test_standby_subscriber_waits_and_the_only_new_option_skips_old_changes(client: Client) -> None:
    await client.put("orders/1", "5")
    async with client.subscribe("totals", only_new=True) as first:
        second = client.subscribe("totals", only_new=True)
        waiting = asyncio.create_task(second.__aenter__())
        await client.put("orders/2", "7")
        change = await anext(aiter(first))
        assert change.event.kv.value == b"7", "and not its own place"
        assert not await first.done(change, [txn.put("total", "7")], [txn.version("total").greater(0)])
        assert not waiting.done()
    await waiting
    assert (await anext(aiter(second))).event.kv.value == b"7", "it was not done"
    assert (await client.get("total")).value is None
    await second.__aexit__(None, None, None)


async def test_delayed_commit_has_no_effect_after_its_retry_succeeded(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    late = []

    async def held_up(*arguments: object) -> None:
        late.append(arguments)
        monkeypatch.undo()
        raise Unavailable("no answer", outcome_unknown=True)

    await client.txn(then=[txn.put("orders/1", "5"), txn.put("orders/2", "7")])
    async with client.subscribe("totals", "orders/", prefix=True) as orders:
        monkeypatch.setattr(client, "txn", held_up)
        await add_up(client, orders, 2)
        await client.txn(*late[0])
    found = (await client.get("total")).kvs[0]
    assert (found.value, found.version) == (b"12", 2)


async def test_many_acks_are_batched_into_one_offset_write(client: Client) -> None:
    await client.txn(then=[txn.put(f"orders/{number}", str(number)) for number in range(9)])
    async with client.subscribe("totals", "orders/", prefix=True) as orders:
        async for change in orders:
            await orders.ack(change)
            if change.event.kv.value == b"6":
                break
    assert (await client.get("kvstore/subscriptions/totals")).kvs[0].version == 1
    async with client.subscribe("totals", "orders/", prefix=True) as orders:
        adding = asyncio.create_task(add_up(client, orders, 3))

        async def has_added_the_last_two() -> bool:
            return (await client.get("total")).value == b"15"

        await until(has_added_the_last_two)
        adding.cancel()
        with pytest.raises(asyncio.CancelledError):  # a waiting subscriber can be cancelled
            await adding
    assert (await client.get("total")).value == b"15"


async def test_done_call_raises_if_the_offset_is_already_past_the_change(client: Client) -> None:
    await client.txn(then=[txn.put("orders/1", "5"), txn.put("orders/2", "7")])
    async with client.subscribe("totals", "orders/", prefix=True) as orders:
        changes = aiter(orders)
        first = await anext(changes)
        assert await orders.done(await anext(changes))
        with pytest.raises(ValueError, match="offset has already advanced"):
            await orders.done(first, [txn.put("total", "5")])


async def test_lock_is_lost_when_its_client_closes(client: Client) -> None:
    """A closed client can neither renew the lock's lease nor release the lock."""
    async with asyncio.timeout(30), client.lock("door") as lock:
        await client.close()
        assert lock.is_lost


NEVER = [txn.version("no").greater(0)]


@pytest.mark.parametrize("later", ["done", "ack"])
@pytest.mark.parametrize("reaction", ["none", "done", "ack", "failed"])
async def test_passing_a_change_whose_done_has_failed_raises(client: Client, reaction: str, later: str) -> None:
    await client.txn(then=[txn.put(f"orders/{number}", "") for number in range(4)])
    async with client.subscribe("totals", "orders/", prefix=True, backoff=0.001) as orders:
        changes = aiter(orders)
        first = await anext(changes)
        assert not await orders.done(first, compares=NEVER)
        if reaction != "none":
            await (orders.failed(first, "conflict") if reaction == "failed" else getattr(orders, reaction)(first))
        await anext(changes)  # this one is acknowledged as a part of a batch
        with pytest.raises(RuntimeError, match="would skip") if reaction == "none" else nullcontext():
            await getattr(orders, later)(await anext(changes))
        if reaction == "none":
            assert await orders.done(first, [txn.put("total", "1")])
        assert await orders.done(await anext(changes))


@pytest.mark.parametrize("later", ["done", "ack"])
@pytest.mark.parametrize("failure", ["comparison", "refusal"])
async def test_concurrent_call_does_not_pass_a_done_that_fails(client: Client, failure: str, later: str) -> None:
    await client.txn(then=[txn.put(f"orders/{number}", "") for number in range(2)])
    arguments = {"compares": NEVER} if failure == "comparison" else {"operations": [txn.put("a"), txn.put("a")]}
    async with client.subscribe("totals", "orders/", prefix=True) as orders:
        changes = aiter(orders)
        first, second = await anext(changes), await anext(changes)
        calls = orders.done(first, **arguments), getattr(orders, later)(second)
        _, outcome = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(outcome, RuntimeError)
        assert orders.has(first)


async def test_next_subscriber_receives_the_change_whose_done_has_failed(client: Client, member: RunningMember) -> None:
    """The error is no fault of the later change, so that is not dead-lettered."""

    def overlook_the_failure() -> None:
        with SyncClient(member.url) as store, store.subscribe("totals", "orders/", prefix=True, retries=0) as orders:
            for change in orders:
                orders.done(change, compares=[] if change.sub else NEVER)
                if change.sub:
                    return

    await client.txn(then=[txn.put(f"orders/{number}", "") for number in range(2)])
    with pytest.raises(RuntimeError, match="would skip"):
        await asyncio.to_thread(overlook_the_failure)
    assert [letter async for letter in client.dead_letters("totals")] == []
    async with client.subscribe("totals", "orders/", prefix=True) as orders:
        assert (await anext(aiter(orders))).sub == 0


@pytest.mark.parametrize("caught", [ValueError, Exception])
async def test_failed_done_is_not_counted_against_a_later_change(client: Client, caught: type[Exception]) -> None:
    async def overlook_the_failure() -> None:
        async with client.subscribe("totals", "orders/", prefix=True, retries=0) as orders:
            async for change in orders:
                try:
                    await orders.done(change, compares=[] if change.sub else NEVER)
                except caught as error:
                    await orders.failed(change, error)
                    return

    await client.txn(then=[txn.put(f"orders/{number}", "") for number in range(2)])
    with pytest.raises(RuntimeError, match="would skip"):
        await overlook_the_failure()
    assert [letter async for letter in client.dead_letters("totals")] == []
    async with client.subscribe("totals", "orders/", prefix=True) as orders:
        assert (await anext(aiter(orders))).sub == 0
