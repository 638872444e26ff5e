"""Appends in a simulated cluster: their calls, and their conflicts in tasks and consumers."""

import pytest

from kvstore.client import VersionConflict, txn
from kvstore.tasks import App, TaskFailed, current, workflows
from tests.kvstore.tasks.workers import working
from tests.sim.scripted_cluster import simulate, start


async def values(client, stream):
    return [event.value async for event in client.read_stream(stream)]


def test_task_or_step_that_loses_a_race_runs_again_without_a_retry():
    async def script(world):
        [member] = await start(world.members)
        world.expected_errors.append("expected version")
        app = App(member.address)

        async def post(stream: str, expected: int | None = None) -> None:
            version = len(await values(app.client, stream))
            if version < 2:
                await app.client.append(stream, "rival")
            current().append(stream, "own", expected=version if expected is None else expected)

        @app.workflow(name="run")
        async def run(stream: str, expected: int | None = None) -> None:
            await workflows.step.using(retries=0)(post, stream, expected)

        task = app.task(name="post", retries=0)(post)
        async with app, working(app):
            for function in (task, run):
                await (await app.submit(function, function.name)).result()
                with pytest.raises(TaskFailed, match="at version 3, not at the expected version 1"):
                    await (await app.submit(function, function.name, 1)).result()
                assert await values(app.client, function.name) == [b"rival", b"rival", b"own"]

    simulate(script, members=1)


def test_conflict_leaves_a_message_unacknowledged_and_a_task_unsubmitted():
    async def script(world):
        [member] = await start(world.members)
        async with App(member.address) as app:
            client = app.client
            mail = app.task(name="mail")(lambda: None)
            await client.publish("orders", "")
            for name, subscribe in (("group", client.consume), ("ordered", client.subscribe)):
                async with subscribe(name, topic="orders") as messages:
                    message = await anext(aiter(messages))
                    with pytest.raises(VersionConflict) as raised:
                        await messages.done(message, [txn.append(name, "a", expected=5), mail.task()])
                    assert await messages.done(message, [txn.append(name, "b", expected=raised.value.actual)])
                assert await values(client, name) == [b"b"]
            assert not [task async for task in client.tasks.find_all(name="mail")]

    simulate(script, members=1)
