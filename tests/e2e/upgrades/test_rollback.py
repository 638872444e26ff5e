"""A busy cluster of the previous release is upgraded under a hold, rolled back, and upgraded for good, without loss."""

import asyncio
import time
from itertools import count

import pytest

from kvstore.client import errors, txn
from kvstore.store.state.mvcc import schema
from kvstore.tasks import App, current
from kvstore.tasks import workflows as wf
from tests.e2e.upgrades.clusters import check_all_alike, old_cluster
from tests.e2e.upgrades.load import Load
from tests.kvstore.tasks.workers import working
from tests.support.releases import previous_commit
from tests.support.waiting import until

HELD = ["env", "KVSTORE_HOLD_FEATURE_LEVEL=true"]
SERVING_SECONDS = 60
KINDS = ("task", "first step", "second step", "message")


def restart(member, wrapper):
    assert member.stop() == 0
    member.wrapper = wrapper
    member.start()
    member.wait_ready()


async def note(kind: str, number: int) -> None:
    current().increment(f"count/{kind}/{number}")


async def order(number: int) -> None:
    await wf.step(note, "first step", number)
    await wf.sleep(0.5)
    await wf.step(note, "second step", number)


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_an_upgrade_under_a_hold_can_be_undone(make_cluster):
    orders = 0
    is_ordering = True

    async def produce():
        nonlocal orders
        for number in count():
            if not is_ordering:
                return
            await client.txn(then=[task.task("task", number), run.task(number), txn.message("orders", str(number))])
            orders += 1

    async def consume():
        async with client.consume("mail", topic="orders") as messages:
            async for message in messages:
                await messages.done(message, [txn.increment(f"count/message/{int(message.value)}")])

    async def roll(wrapper, phase):
        for member in cluster.members:
            await asyncio.to_thread(restart, member, wrapper)
            goal = orders + 20
            await until(lambda goal=goal: orders > goal, timeout=60)
        print(f"{phase}: level {await client.feature_level()} after {orders} orders")

    async def counts():
        return [kv.value for kv in (await client.get("count/", prefix=True)).kvs]

    async def has_finished():
        return len(await counts()) == len(KINDS) * orders

    async def is_idle():
        """Completed messages expire after a minute, which would change the state while the members stop."""
        return not ((await client.tasks.find(prefix="mail/"))[0] or (await client.leases()).ids)

    with old_cluster(make_cluster, previous_commit()) as cluster:
        old = cluster.members[0].wrapper
        async with App(cluster.endpoints, timeout=60, dial_timeout=60, task_defaults={"retries": 100}) as app:
            client = app.client
            task = app.task(note)
            run = app.workflow(order)
            old_level = await client.feature_level()
            load = Load(client)
            async with working(app), asyncio.TaskGroup() as group:
                producer = group.create_task(produce())
                consumer = group.create_task(consume())
                writer = group.create_task(load.write())
                watcher = group.create_task(load.follow())
                await roll(HELD, "upgraded under the hold")
                end = time.monotonic() + SERVING_SECONDS
                await until(lambda: time.monotonic() > end, timeout=2 * SERVING_SECONDS)
                with pytest.raises(errors.UpgradeRequired, match="holds the feature level"):
                    await client.raise_feature_level()
                await roll(old, "rolled back")
                await roll(HELD, "upgraded again")
                await roll([], "hold lifted")
                assert await client.feature_level() == old_level
                await client.raise_feature_level()
                await roll([], "raised")
                is_ordering = False
                writer.cancel()
                await load.check()
                watcher.cancel()
                await producer
                await until(has_finished, timeout=300)
                consumer.cancel()
            assert set(await counts()) == {b"1"}
            assert len([one async for one in client.tasks.find_all(only_workflows=True)]) == orders
            print(f"each of the {orders} tasks, runs and messages has taken effect once")
            await until(is_idle, timeout=120)
        assert await asyncio.to_thread(check_all_alike, cluster) == schema.FORMATS[-1]
