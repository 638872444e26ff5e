"""Every way to lose a worker has the same effect on its tasks."""

import asyncio
from contextlib import suppress

import pytest

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.tasks import App, Worker
from tests.sim.scripted_cluster import simulate, start, until


@pytest.mark.parametrize("loss", ["user", "role", "lease", "stop"])
def test_started_task_without_retries_does_not_start_again(loss):
    async def script(world):
        [member] = await start(world.members)
        auth = Client(member.address).auth
        for user in ("root", "ann"):
            await auth.user_add(user, "pw")
            await auth.user_grant_role(user, "root")
        await auth.enable()
        starts = []

        async def charge(name):
            starts.append(name)
            await asyncio.sleep(60 if len(starts) <= 2 else 0)

        ann, root = [App(member.address, user=user, password="pw") for user in ("ann", "root")]
        for app in (ann, root):
            task = app.task(name="charge")(charge)
        options = {"once": 0, "retried": 1, "prefetched": 0}
        handles = [await root.submit(task.using(retries=retries), name) for name, retries in options.items()]
        worker = Worker(ann, concurrency=2, prefetch=1, grace=0)

        async def work():
            with suppress(ClientError):
                await worker.run()

        world.loop.root.spawn(work())
        await until(lambda: len(starts) == 2)
        if loss == "user":
            await root.client.auth.user_delete("ann")
        elif loss == "role":
            await root.client.auth.user_revoke_role("ann", "root")
        elif loss == "lease":
            await root.client.lease_revoke((await handles[0].info()).worker)
        else:
            worker.stop()

        await Worker(root, until_empty=True).run()
        assert [(await handle.info()).state for handle in handles] == ["failed", "done", "done"]
        assert "the worker is gone" in (await handles[0].info()).error
        assert sorted(starts) == ["once", "prefetched", "retried", "retried"]

    simulate(script, members=1)
