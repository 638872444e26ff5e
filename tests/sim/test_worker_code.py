"""What a worker tells the cluster about its code: the limits of its functions, and the tasks that do not fit them."""

import asyncio
from contextlib import aclosing

import pytest

from kvstore.client.errors import InvalidRequest, Unavailable
from kvstore.pb.tasks_pb2 import Task, TaskLimits, TaskWorkRequest
from kvstore.queues.services.tasks.worker.refused import TASKS_MAX
from kvstore.tasks import App, TaskFailed, Worker
from tests.sim.scripted_cluster import simulate, start, until

HOURS = 10_000


async def outcome(world, app, id_):
    world.expected_errors.append("task attempt failed")
    with pytest.raises(TaskFailed) as failed:
        await app.handle(id_).result(30)
    return str(failed.value)


@pytest.mark.parametrize(
    ("declared", "submitted", "runs"),
    [(0, None, 1), (6, None, 7), (0, 2, 3), (6, 0, 1)],
)
def test_declared_retries_hold_unless_the_submission_sets_some(declared, submitted, runs):
    async def script(world):
        [member] = await start(world.members)
        app = App(member.address)
        starts = []

        @app.task(name="charge", retries=declared)
        async def charge():
            starts.append(world.loop.now)
            raise TimeoutError

        world.loop.root.spawn(Worker(app).run())
        await app.client.tasks.submit([Task(id="a", name="charge", retries=submitted, backoff_ms=1)])
        await outcome(world, app, "a")
        assert len(starts) == runs

    simulate(script, members=1)


def test_function_that_declares_no_retries_does_not_start_again_after_a_loss():
    async def script(world):
        [member] = await start(world.members)
        app = App(member.address)
        starts = []

        @app.task(name="charge", retries=0)
        async def charge():
            starts.append(world.loop.now)
            await asyncio.sleep(HOURS if len(starts) == 1 else 0)

        await app.client.tasks.submit([Task(id=id_, name="charge") for id_ in ("started", "prefetched")])
        world.loop.root.spawn(Worker(app, concurrency=1, prefetch=1).run())
        await until(lambda: starts)
        await app.client.lease_revoke((await app.handle("started").info()).worker)
        assert "the worker is gone" in await outcome(world, app, "started")
        await app.handle("prefetched").result(30)
        assert len(starts) == 2

    simulate(script, members=1)


def test_declared_timeout_holds_unless_the_submission_overrides_it():
    async def script(world):
        [member] = await start(world.members)
        app = App(member.address)

        @app.task(name="export", retries=0, run_timeout=1, heartbeat_timeout=0.2)
        async def export():
            await asyncio.sleep(2)

        world.loop.root.spawn(Worker(app).run())
        await app.client.tasks.submit([Task(id="a", name="export"), Task(id="b", name="export", run_timeout_ms=3000)])
        unlimited = await app.submit(export.using(run_timeout=0))
        assert "longer than 1 s" in await outcome(world, app, "a")
        await app.handle("b").result(30)
        await unlimited.result(30)

    simulate(script, members=1)


@pytest.mark.parametrize("kind", ["task", "workflow"])
def test_refused_task_waits_only_for_a_busy_worker_that_it_fits(kind):
    async def script(world):
        leader, *followers = await start(world.members)
        old, new = [App(member.address, task_defaults={"retries": 0}) for member in followers]
        client = App(leader.address).client
        may_finish = asyncio.Event()
        done = []

        @new.task(name="export")
        async def export():
            await may_finish.wait()

        @getattr(old, kind)(name="invoice")
        async def old_invoice(number: int):
            done.append(number)

        @getattr(new, kind)(name="invoice")
        async def invoice(number: int, express: bool = False):
            done.append(number)

        await client.tasks.set_queue("default", key_concurrency=1)
        await new.submit(export)
        world.loop.root.spawn(Worker(new, concurrency=1).run())
        await asyncio.sleep(1)
        world.loop.root.spawn(Worker(old).run())

        # So many tasks need the new code that one tick does not get past them.
        waiting = [invoice.using(key=f"{key}").task(1, express=True) for key in range(TASKS_MAX + 1)]
        await client.tasks.submit([*waiting, invoice.using(key="0").task(2)])
        misspelt = invoice.using(id="misspelt", key="acme").task(0)
        misspelt.payload = b'[[], {"numbr": 1}]'
        await client.tasks.submit([misspelt, invoice.using(key="acme").task(3)])
        assert "numbr" in await outcome(world, new, "misspelt")

        await asyncio.sleep(20)
        assert done == [3]
        may_finish.set()
        await until(lambda: len(done) == len(waiting) + 2)
        assert done.index(2) > done.index(1)

    simulate(script)


@pytest.mark.parametrize(
    ("field", "error"), [("run_timeout_ms", "longer than 1 s"), ("heartbeat_timeout_ms", "no heartbeat for 1 s")]
)
def test_cluster_enforces_supplied_limits_only_for_their_attempt(field, error):
    async def script(world):
        [member] = await start(world.members)
        client = App(member.address).client
        await client.tasks.submit([Task(id="a", backoff_ms=1)])
        stream = client.tasks.work((await client.lease_grant(HOURS)).id, ["default"], 1, reports_starts=True)
        attempts = asyncio.Queue()

        async def read():
            async for response in stream:
                for attempt in response.attempts:
                    attempts.put_nowait(attempt)

        reading = asyncio.create_task(read())
        assert await stream.start(await attempts.get(), TaskLimits(**{field: 1000}))
        assert await stream.start(await asyncio.wait_for(attempts.get(), 10), TaskLimits(retries=1))
        await asyncio.sleep(10)
        info = await client.tasks.get("a")
        assert (info.state, info.attempt) == ("running", 2)
        assert error in info.error

        stream._outbox.put_nowait(TaskWorkRequest(is_beat=True, starting=[1], limits=[{field: 2**62}]))
        with pytest.raises(InvalidRequest, match="100 years"):
            await asyncio.wait_for(reading, 10)

    simulate(script, members=1)


@pytest.mark.parametrize("second_member", [0, 1])
def test_replaced_stream_ends_with_an_error_after_which_workers_reconnect(second_member):
    async def script(world):
        members = await start(world.members)
        first, second = [App(members[index].address).client for index in (0, second_member)]
        lease = await first.lease_grant(HOURS)
        stream = first.tasks.work(lease.id, ["default"], capacity=1)
        responses = aiter(stream)
        await anext(responses)
        async with aclosing(aiter(second.tasks.work(lease.id, ["default"], capacity=1))) as newer, aclosing(responses):
            await anext(newer)
            await anext(responses)
        assert type(stream.resumption.last_failure) is Unavailable
        assert "a newer stream" in str(stream.resumption.last_failure)

    simulate(script)
