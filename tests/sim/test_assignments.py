"""Tests the turns of task keys and the batches of a consumer group, with whole members."""

from kvstore.client import Client, txn
from kvstore.tasks import App, Worker
from tests.sim.scripted_cluster import simulate, start, until


def test_keys_with_due_tasks_take_turns():
    async def script(world):
        [member] = await start(world.members)
        started = []
        async with App(member.address) as app:

            @app.task(name="export")
            async def export(key: str):
                started.append(key)

            await app.client.tasks.submit([export.using(key=key).task(key) for key in "aaabbbcc"])
            await Worker(app, concurrency=1, until_empty=True).run()
        assert "".join(started) == "abcabcab"

    simulate(script, members=1)


def test_batch_is_acknowledged_together_or_not_at_all():
    async def script(world):
        [member] = await start(world.members)
        async with Client(member.address) as client:
            await client.txn(then=[txn.message("orders", "", key=key) for key in "abc"])
            async with client.consume("billing", topic="orders", backoff=0) as messages:
                batch = await anext(messages.batches(3))
                assert len(batch) == 3
                # The consumer does not learn that it has lost a message before it sends the acknowledgement.
                member.delay_apply(0.5)
                release = client.tasks.fail(batch[1].task, batch[1].token, is_released=True)
                releasing = world.loop.root.spawn(release)
                await until(lambda: member.before_apply is None)
                assert not await messages.done(batch, [txn.increment("billed", 3)])
                await releasing

                again = [await anext(aiter(messages)) for _ in batch]
                assert await messages.done(again, [txn.increment("billed", 3)])
                [group] = await client.tasks.subscriptions()
                assert (group.waiting, group.running, group.delayed) == (0, 0, 0)
            assert (await client.get("billed")).value == b"3"

    simulate(script, members=1)
