"""A new stream resends a worker's attempts. Such a copy may arrive after its attempt has been completed."""

import asyncio
from unittest.mock import patch

import pytest

from kvstore.queues.services.tasks.worker.outbox import AttemptOutbox
from kvstore.tasks import App, Worker
from raft.testing.loop import SECOND
from tests.sim.scripted_cluster import simulate, start

pytestmark = pytest.mark.slow


async def work(app, handle):
    await app.submit(app.task(name="handle", retries=0)(handle))
    await Worker(app).run()


async def consume(app, handle):
    async with app.client.consume("billing", topic="orders") as messages:
        await app.client.publish("orders", "first")
        async for message in messages:
            await handle()
            await messages.done(message)


@pytest.mark.parametrize("program", [work, consume])
def test_completed_attempt_does_not_run_again(program, monkeypatch):
    events = []
    send_attempts = AttemptOutbox.send_attempts

    async def script(world):
        def send_late(outbox, *arguments):
            outbox._connection.stream._session.transport.hold_up(world.loop.now + SECOND // 2)
            send_attempts(outbox, *arguments)
            events.append("resent")
            resent.set()

        async def handle():
            events.append("handled")
            if not resent.is_set():
                monkeypatch.setattr(AttemptOutbox, "send_attempts", send_late)
                world.tcp.reset(member.process)
                await resent.wait()

        resent = asyncio.Event()
        [member] = await start(world.members)
        world.loop.root.spawn(program(App(member.address), handle))
        await asyncio.sleep(5)

    simulate(script, members=1)
    assert events == ["handled", "resent"]


def test_message_is_not_delivered_again_while_it_is_being_dead_lettered():
    async def script(world):
        [member] = await start(world.members)
        client = App(member.address).client
        fail = client.tasks.fail

        async def fail_after_a_reconnect(*arguments, **options):
            world.tcp.reset(member.process)
            await asyncio.sleep(2)
            return await fail(*arguments, **options)

        async with client.consume("billing", topic="orders") as messages:
            await client.publish("orders", "first")
            received = []
            async for message in messages:
                received.append(message.value)
                if len(received) == 2:
                    break
                with patch.object(type(client.tasks), "fail", staticmethod(fail_after_a_reconnect)):
                    await messages.failed(message, "poison", final=True)
                await client.publish("orders", "second")
        assert received == [b"first", b"second"]

    simulate(script, members=1)
