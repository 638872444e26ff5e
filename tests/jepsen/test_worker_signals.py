"""Kills or suspends a real worker process in a workflow that runs in threads. The testbed has neither of these."""

import asyncio
import os
import signal
import sys
from contextlib import suppress

import pytest

from kvstore.tasks import App, Worker, current
from kvstore.tasks.workflows import sync
from tests.jepsen.guard import ROOT
from tests.support.cluster import Cluster

SECONDS = 60
STEPS = ("before", "beside", "hit", "later")


def define(app, on_hit):
    def step(name):
        current().increment(f"steps/{name}", os.getpid())
        if name == "hit":
            on_hit()
        return os.getpid()

    @app.workflow(name="threads", retries=100, backoff=0.01)
    def workflow():
        before = sync.step(step, "before")
        parallel = sync.gather(lambda: sync.step(step, "beside"), lambda: sync.step(step, "hit"))
        return [before, *parallel, sync.step(step, "later")]

    return workflow


async def work_until_hit(endpoint, number):
    loop = asyncio.get_running_loop()

    def on_hit():
        print("hit", flush=True)
        signal.raise_signal(int(number))
        loop.call_soon_threadsafe(worker.stop)

    async with App(endpoint) as app:
        define(app, on_hit)
        worker = Worker(app, ttl=2)
        await worker.run()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=lambda number: number.name)
async def test_another_worker_takes_over_and_each_step_commits_once(tmp_path, number):
    with Cluster(1, tmp_path) as cluster:
        endpoint = cluster.wait_leader().target
        async with App(endpoint, timeout=SECONDS) as app, asyncio.timeout(SECONDS):
            handle = await app.submit(define(app, lambda: None))
            command = [sys.executable, "-m", __name__, endpoint, str(number.value)]
            victim = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=asyncio.subprocess.PIPE)
            try:
                assert await victim.stdout.readline() == b"hit\n"
                async with asyncio.TaskGroup() as group:
                    successor = Worker(app)
                    group.create_task(successor.run())
                    pids = await handle.result()
                    successor.stop()
                if number == signal.SIGSTOP:
                    victim.send_signal(signal.SIGCONT)
                    assert await victim.wait() == 0
            finally:
                with suppress(ProcessLookupError):
                    victim.kill()
                await victim.wait()

            assert [pids[0], *pids[2:]] == [victim.pid, os.getpid(), os.getpid()]
            assert [int((await app.client.get(f"steps/{name}")).value) for name in STEPS] == pids


if __name__ == "__main__":
    asyncio.run(work_until_hit(*sys.argv[1:]))
