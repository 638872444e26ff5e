"""Two releases of a shop share a queue. The old worker becomes busy for good, and the new one is mostly idle.

The new release has another step, more parameters and another type of signal. All orders must finish while the old
worker is still busy. None may be refunded or go astray, unless a fault has taken away the worker that it needed.
"""

import asyncio
import math
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Final

from kvstore.client import txn
from kvstore.client.errors import PreconditionFailed
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App, AttemptOutcome, Worker, current
from kvstore.tasks import workflows as wf
from tests.support.workloads.base import Workload, persistently

QUEUE: Final = "deploys"
OWN_QUEUES: Final = {"old": "deploys/old", "new": "deploys/new"}
DAY: Final = 86400
RETRIED: Final = {"retries": math.inf, "backoff": 0.05, "backoff_max": 0.2}
REFUSALS: Final = {"arguments_refused": "positional", "signal_refused": "unfit value", "journal_refused": "astray"}

OldCarrier = Enum("OldCarrier", {"POST": "post"})
NewCarrier = Enum("NewCarrier", {"POST": "post", "DRONE": "drone"})


class Deploys(Workload):
    name = QUEUE
    marks = (*REFUSALS, "both_versions_stayed")
    expected_errors = ("this attempt is over", "positional argument", "unfit value")

    async def set_up(self) -> None:
        self._orders: list[str] = []
        self._harm: list[tuple[str, str]] = []  # what has happened, after the version whose absence would explain it
        self._is_over = False
        self._has_lasting_workers = self.rng.chance(0.8)
        self._app = self._release("old")
        sentinel = self._app.functions["sentinel"]
        # A worker keeps its sentinel, in the first attempt, for as long as it stays registered.
        sentinels = [sentinel.using(id=queue, queue=queue).task() for queue in OWN_QUEUES.values()]
        await self._submit_once("sentinels", *sentinels)
        start = self.testbed.start if self._has_lasting_workers else self.testbed.supervise
        for version in OWN_QUEUES:
            start(f"{version} shop", partial(self._work, version))
            while (await persistently(self._app.handle(OWN_QUEUES[version]).info)).state == "waiting":
                await asyncio.sleep(0.1)

    async def _has_stayed(self, version: str) -> bool:
        sentinel = await persistently(self._app.handle(OWN_QUEUES[version]).info)
        return sentinel.state == "running" and sentinel.attempt == 1

    async def _work(self, version: str) -> None:
        options = {"concurrency": 2 if version == "old" else 8, "ttl": DAY if self._has_lasting_workers else 2}
        await Worker(self._release(version), [QUEUE, OWN_QUEUES[version]], prefetch=0, **options).run()

    def _release(self, version: str) -> App:
        app = self.app(task_defaults={"queue": QUEUE, "keep": DAY, **RETRIED})
        app.on_outcome(self._note_outcome)
        step = wf.step.using(**RETRIED)
        is_new = version == "new"

        async def record(id_: str, what: str) -> None:
            current().increment(f"{id_}/{what}")

        @app.task(name="sentinel", priority=1)
        async def sentinel() -> None:
            # A later attempt may be a suspect, and would keep all other suspects from running.
            while current().number == 1 and not self._is_over:
                await asyncio.sleep(1)

        @app.task(name="chore", queue=OWN_QUEUES["old"])
        async def chore() -> None:
            await asyncio.sleep(0.3)
            if not self._is_over:
                current().submit(chore)

        async def old_pack(id_: str) -> None:
            await record(id_, "packed")

        async def new_pack(id_: str, _is_gift: bool = False) -> None:
            await old_pack(id_)

        async def old_deliver(id_: str) -> None:
            await wf.wait_for("carrier", NewCarrier if is_new else OldCarrier)
            await step(record, id_, "shipped")

        async def new_deliver(id_: str, _is_express: bool = False) -> None:
            await old_deliver(id_)

        pack = app.task(name="pack")(new_pack if is_new else old_pack)
        deliver = app.workflow(name="deliver")(new_deliver if is_new else old_deliver)

        @app.workflow(name="order")
        async def order(id_: str, carrier: str, has_extras: bool) -> None:
            arguments = [id_, True] if is_new and has_extras else [id_]
            try:
                await step(record, id_, f"charged by {version}")
                await (await wf.child(pack, *arguments)).result()
                delivery = await wf.child(deliver, *arguments)
                await delivery.signal("carrier", carrier)
                await delivery.result()
                await wf.sleep(3)
            except Exception as error:
                self._harm.append(("new", f"{id_} is refunded after {error}"))
                await step(record, id_, "refunded")

        return app

    def _note_outcome(self, outcome: AttemptOutcome) -> None:
        if outcome.kind == "raised" and "TypeError" in outcome.error:
            self._harm.append(("new", f"an attempt has failed: {outcome}"))
        for mark, text in REFUSALS.items():
            if outcome.kind == "released" and text in outcome.error:
                self.mark(mark)

    async def _submit_once(self, what: str, *tasks: Task) -> None:
        guard = f"{QUEUE}/sent/{what}"
        writes = [txn.put(guard), *map(txn.submit, tasks)]
        await persistently(partial(self._app.client.txn, [txn.version(guard).equals(0)], writes))

    async def run(self) -> None:
        chore = self._app.functions["chore"].using(delay=self.rng.between(6, 14))
        await self._submit_once("chores", chore.task(), chore.task())
        while not self.testbed.is_stopping:
            ids = [f"{QUEUE}/orders/{len(self._orders) + number}" for number in range(self.rng.between(1, 2))]
            self._orders += ids
            await self._submit_once(ids[0], *map(self._new_order, ids))
            await asyncio.sleep(0.5 + 2 * self.rng.random())

    def _new_order(self, id_: str) -> Task:
        carrier = self.rng.choice(list(NewCarrier)).value
        return self._app.functions["order"].using(id=id_).task(id_, carrier, has_extras=self.rng.chance(0.7))

    async def _unfinished(self) -> list[object]:
        unfinished: list[object] = []
        async for task in self._app.client.tasks.find_all(queue=QUEUE):
            if task.is_astray:
                self._harm.append(("either", f"{task.id} is astray: {task.error}"))
                with suppress(PreconditionFailed):  # an earlier request has resumed it
                    await self._app.client.tasks.retry(task.id, confirmed=True)
            if task.id in self._orders and task.state != "done":
                unfinished.append((task.id, task.state, task.progress or task.error))
        return unfinished

    async def check(self) -> None:
        await self.until_none(self._unfinished)
        absent = [version for version in OWN_QUEUES if not await self._has_stayed(version)]
        self._is_over = True
        if absent:
            absent.append("either")
        else:
            self.mark("both_versions_stayed")
        for version, harm in self._harm:
            self.expect(version in absent, harm)
        for id_ in self._orders:
            stored = await persistently(partial(self._app.client.get, f"{id_}/", prefix=True))
            # It was charged, packed, and either shipped or refunded.
            self.expect(
                [kv.value for kv in stored.kvs] == [b"1"] * 3,
                f"the steps of {id_} have not committed once each\n{stored.kvs}",
            )
