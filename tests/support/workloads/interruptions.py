"""Interrupts tasks and runs while they are busy, which the other workloads do only by chance.

A cancelled function holds its key until it has ended. A cancelled run leaves no child behind, and the next run with
its id has other idempotency keys. A task with `retries=0` starts at most once, whatever happens to its worker.
"""

import asyncio
import math
import time
from collections import defaultdict
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final

from kvstore.client import txn
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App, TaskCancelled, TaskFailed, Worker, current
from kvstore.tasks import workflows as wf
from tests.support.workloads.base import Workload, persistently
from tests.support.workloads.tasks import KEEP

QUEUE: Final = "interruptions"
UNSERVED: Final = "interruptions/unserved"


class Interruptions(Workload):
    name = QUEUE
    marks = ("thread_cancelled", "run_id_reused")
    expected_errors = ("this attempt is over",)

    async def set_up(self) -> None:
        self._ids = (f"{QUEUE}/{number}" for number in count())
        self._starts: dict[str, list[float]] = defaultdict(list)
        self._ends: dict[str, float] = {}
        self._owners: dict[str, str] = {}  # by idempotency key
        self._app = self._new_app()
        await persistently(partial(self.client("root").tasks.set_queue, QUEUE, key_concurrency=1))

    def _new_app(self) -> App:
        defaults = {"queue": QUEUE, "retries": math.inf, "backoff": 0.1, "backoff_max": 0.5, "keep": KEEP}
        app = self.app(task_defaults=defaults)

        @app.task(name="export")
        def export(seconds: float) -> None:
            self._starts[current().id].append(self.testbed.now())
            time.sleep(seconds)
            self._ends[current().id] = self.testbed.now()

        @app.workflow(name="order")
        async def order(label: str) -> None:
            def charge() -> None:
                owner = self._owners.setdefault(current().idempotency_key, label)
                self.expect(owner == label, f"{label} has the idempotency key of {owner}")

            await wf.step(charge)
            self._starts[label].append(self.testbed.now())
            for _ in range(5):
                await wf.child(export.using(queue=UNSERVED), 0)
            await wf.wait_for("never")

        return app

    async def run(self) -> None:
        async def work() -> None:
            await Worker(self._new_app(), [QUEUE], concurrency=2, prefetch=4, ttl=2).run()

        async def use() -> None:
            story = self.rng.choice([self._cancel_thread, self._cancel_runs, self._try_once])
            while not self.testbed.is_stopping:
                await story()

        for number in range(2):
            self.testbed.supervise(f"interrupted worker {number}", work)
        await asyncio.gather(use(), use())

    async def _cancel_thread(self) -> None:
        first, second = self._exports([2, 0], key=next(self._ids))
        await self._submit(first, second)
        await self._cancel_after_start(first.id, first.id)
        await self._finished(second.id)
        info = await persistently(self._app.handle(first.id).info)
        has_kept_its_worker = info.error == "the attempt was stopped" and info.attempt == 1
        if has_kept_its_worker and self._starts[first.id]:
            self.mark("thread_cancelled")
            free_at = self._ends.get(first.id, math.inf)
            self.expect(self._starts[second.id][0] >= free_at, f"{second.id} has run beside the cancelled {first.id}")

    async def _cancel_runs(self) -> None:
        id_ = next(self._ids)
        for label in (f"the first {id_}", f"the second {id_}"):
            await self._submit(self._app.functions["order"].using(id=id_).task(label))
            await self._cancel_after_start(id_, label)
            await asyncio.sleep(2 * self.rng.random())
        self.mark("run_id_reused")

    async def _try_once(self) -> None:
        tasks = self._exports([0.5 + self.rng.random() for _ in range(10)], retries=0)
        await self._submit(*tasks)
        for task in tasks:
            await self._finished(task.id)
            self.expect(
                len(self._starts[task.id]) <= 1, f"{task.id} has started again with retries=0\n{self._starts[task.id]}"
            )

    def _exports(self, durations: list[float], **options: object) -> list[Task]:
        export = self._app.functions["export"]
        return [export.using(id=next(self._ids), **options).task(seconds) for seconds in durations]

    async def _submit(self, *tasks: Task) -> None:
        guard = next(self._ids)  # a late repeat would replace a cancelled task
        writes = [txn.put(guard), *map(txn.submit, tasks)]
        await persistently(partial(self._app.client.txn, [txn.version(guard).equals(0)], writes))

    async def _cancel_after_start(self, id_: str, label: str) -> None:
        while not self._starts[label] and not self.testbed.is_stopping:
            await asyncio.sleep(0.01)
        await persistently(self._app.handle(id_).cancel)
        await self._finished(id_)

    async def _finished(self, id_: str) -> None:
        with suppress(TaskCancelled, TaskFailed):
            await persistently(self._app.handle(id_).result)

    async def check(self) -> None:
        orphans, _ = await persistently(partial(self._app.client.tasks.find, UNSERVED, "waiting"))
        self.expect(not orphans, f"cancelled runs have left the children {orphans}")
