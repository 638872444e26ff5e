"""An operator lists, counts, cancels, retries and deletes tasks, and compares each report with a model.

The queue is paused, so only the operator changes it. After an outage its state is uncertain, so a new queue follows.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final

from kvstore.client import Client
from kvstore.client.tasks import TaskInfo
from kvstore.tasks import NonRetryable, TaskCancelled, TaskFailed, Worker, workflows
from tests.support.workloads.base import OUTAGES, Workload, persistently

FOREVER: Final = 50 * 365 * 86400  # seconds that outlast a wrong clock
FINISHED: Final = ("done", "failed", "cancelled")
UNFINISHED: Final = ("waiting", "delayed", "running")
STATES: Final = UNFINISHED + FINISHED
COUNTS: Final = {"waiting": "waiting", "delayed": "delayed", "running": "running", "failed": "dead"}  # by state
CHOICES: Final = {"name": ("mail", "print"), "text": ("ann", "anna"), "prefix": ("operator-a", "operator-b")}


class Operator(Workload):
    name = "operator"
    expected_errors = (": planned",)

    async def set_up(self) -> None:
        self.root = self.client("root")
        self.own_app = self.app(task_defaults={"retries": math.inf, "backoff": 0, "keep": FOREVER})
        self.calls = self.own_app.client.tasks
        self.numbers = count()
        self.has_started = asyncio.Event()
        self.queue = ""
        self.model: dict[str, dict[str, Any]] = {}  # by id: the value of each filter that selects the task
        for name in CHOICES["name"]:
            self.own_app.task(name=name)(self._reach)
        self.own_app.workflow(name="stray")(self._stray)

    async def _stray(self, _state: str, _customer: str) -> None:
        """Go astray at the first replay, because the step's argument has changed."""
        await workflows.step(self._reach, "done", str(next(self.numbers)))
        while True:
            await workflows.sleep(2)

    async def _reach(self, state: str, _customer: str) -> None:
        if state == "failed":
            raise NonRetryable("planned")
        if state == "running":
            self.has_started.set()
            await asyncio.Event().wait()

    async def run(self) -> None:
        while not self.testbed.is_stopping:
            with suppress(*OUTAGES):
                await self._manage_queue(["done", "failed"] * 2 + ["astray"], commands=12)
            await self.think(2)

    async def check(self) -> None:
        await persistently(self._compare_all_queues)
        # Only now does a running task stay with its worker.
        await persistently(lambda: self._manage_queue(["done", "failed", "running"], commands=3))
        await persistently(self._compare_all_queues)

    async def _manage_queue(self, states: list[str], commands: int) -> None:
        self.queue = f"operator/{next(self.numbers)}"
        self.model = {}
        self.has_started.clear()
        await self._submit(states)
        worker = Worker(self.own_app, [self.queue], grace=0)
        working = asyncio.create_task(worker.run())
        try:
            await self._wait_for(self._select({}, FINISHED))
            if "running" in states:
                await self.has_started.wait()
            await self.root.tasks.set_queue(self.queue, paused=True, key_concurrency=self.rng.below(3))
            await self._submit(["waiting", "waiting", "delayed"] * self.rng.between(1, 4))
            for _ in range(commands):
                await self.rng.choice([self._change_one, self._change_many])()
                if not self.testbed.is_stopping:
                    await self.think(3)
                await persistently(self._compare_with_model)
        finally:
            worker.stop()
            await working

    async def _submit(self, states: list[str]) -> None:
        tasks = []
        for state in states:
            row = {option: self.rng.choice(values) for option, values in CHOICES.items()}
            cancelled = self._select({"prefix": row["prefix"]}, ["cancelled"])  # Their ids are free again.
            id_ = self.rng.choice([*cancelled, f"{row['prefix']}{next(self.numbers)}"])
            key = self.rng.choice(["", "x", "x", "y"])
            self.model[id_] = row | {"queue": self.queue, "state": state, "key": key}
            options = {"id": id_, "key": key, "priority": self.rng.choice([0, 0, 1])}
            if state == "astray":
                self.model[id_] |= {"state": "failed", "name": "stray", "only_astray": True}
            function = self.own_app.functions[self.model[id_]["name"]].using(queue=self.queue, **options)
            tasks.append(function.using(delay=FOREVER if state == "delayed" else 0).task(state, row["text"]))
        submitted = await self.calls.submit(tasks)
        self.expect(not submitted.duplicates, f"new tasks were refused as duplicates\n{submitted}")

    async def _wait_for(self, ids: list[str]) -> None:
        for id_ in ids:
            with suppress(TaskFailed, TaskCancelled):
                await self.own_app.handle(id_).result()

    def _draw_filters(self, states: Sequence[str]) -> dict[str, Any]:
        choices = CHOICES | {"state": states, "key": ("x", "y")}
        filters = {option: self.rng.choice(values) for option, values in choices.items() if self.rng.chance(0.3)}
        if self.rng.chance(0.1):
            filters["only_astray"] = True
        return filters | {"queue": self.queue}

    def _select(self, filters: dict[str, Any], states: Sequence[str] = STATES) -> list[str]:
        return sorted(
            id_ for id_, row in self.model.items() if filters.items() <= row.items() and row["state"] in states
        )

    async def _change_one(self) -> None:
        ids = self._select({}, ["failed", "cancelled"])
        if not ids or self.rng.chance(0.5):
            await self._submit(["waiting", "waiting", "delayed"])
        elif self.rng.chance(0.7):
            await self.calls.retry(ids[0])
            self.model[ids[0]] |= {"state": "waiting", "only_astray": False}
        else:
            await self.calls.dismiss(ids[0])
            del self.model[ids[0]]

    async def _change_many(self) -> None:
        command, states = self.rng.choice([(self.calls.cancel_all, UNFINISHED), (self.calls.delete_all, FINISHED)])
        filters = self._draw_filters(states)
        ids = self._select(filters, states)
        if states == UNFINISHED:
            ids = sorted(ids + self._select(filters | {"only_astray": True}))
            # In a paused queue, a run that has begun could never compensate.
            filters["force"] = any(self.model[id_]["name"] == "stray" for id_ in ids)
        report = await command(dry_run=True, **filters)
        self.expect(
            sorted(report.ids) == ids, f"a dry run has selected the wrong tasks\n{filters}: {report}, not {ids}"
        )
        if self.rng.chance(0.3):
            ids = filters["among"] = ids[1::2]
        report = await command(**filters)
        self.expect(
            sorted(report.ids) == ids, f"a bulk command has changed the wrong tasks\n{filters}: {report}, not {ids}"
        )
        await self._wait_for([id_ for id_ in ids if self.model[id_]["state"] == "running"])
        for id_ in ids:
            if states == FINISHED:
                del self.model[id_]
            else:
                self.model[id_] |= {"state": "cancelled", "only_astray": False}

    async def _list(self, client: Client, limit: int, **filters: Any) -> list[TaskInfo]:
        tasks: list[TaskInfo] = []
        after = ""
        while True:
            page, after = await client.tasks.find(limit=limit, after=after, **filters)
            self.expect(len(page) <= limit, f"a page has {len(page)} tasks, not {limit}")
            tasks += page
            if not after:
                return tasks

    async def _compare_with_model(self) -> None:
        client = self.rng.choice([self.root, self.own_app.client])  # They may use different members.
        [queue] = await client.tasks.queues(self.queue)
        for state, field in COUNTS.items():
            self.expect(
                getattr(queue, field) == len(self._select({}, [state])),
                f"a queue miscounts its tasks\n{queue} for {self.model}",
            )
        for newest_first in (False, True):
            filters = self._draw_filters(STATES)
            tasks = await self._list(client, self.rng.choice([2, 5, 100]), newest_first=newest_first, **filters)
            listed = sorted((task.id, task.state) for task in tasks)
            expected = [(id_, self.model[id_]["state"]) for id_ in self._select(filters)]
            self.expect(listed == expected, f"a list has the wrong tasks\n{filters}: {listed}, not {expected}")
            is_by_time = newest_first or filters.keys() & {"name", "text", "key", "only_astray"}
            order = [-task.submitted_ms if is_by_time else task.id for task in tasks]
            self.expect(order == sorted(order), f"a list is out of order\n{filters}: {order}")
        if tasks:
            moment = self.rng.choice(tasks).submitted_ms / 1000
            later = [task async for task in client.tasks.find_all(since=moment, **filters)]
            earlier = [task async for task in client.tasks.find_all(until=moment, **filters)]
            is_split = all((task in later) == (task.submitted_ms / 1000 >= moment) for task in tasks)
            self.expect(
                is_split and later + earlier == tasks, f"a list was split wrongly at {moment}\n{later} and {earlier}"
            )

    async def _compare_all_queues(self) -> None:
        """Compare lists and counts with a scan, for the queues of any workload that do not change meanwhile."""
        scan = await self._list(self.root, 1000)
        queues = {queue.name: queue for queue in await self.root.tasks.queues()}
        listed = []
        for state in (*STATES, "blocked"):
            listed += await self._list(self.root, 20, state=state, newest_first=self.rng.chance(0.5))
        changed = {task.queue for task in set(scan) ^ set(await self._list(self.root, 1000))}

        for name in sorted({*queues, *(task.queue for task in scan + listed)} - changed):
            # A subscription's messages leave no trace, except for dead letters.
            states = ["failed"] if name.startswith("kvstore/subscription/") else [*STATES, "blocked"]
            for state in states:
                expected, ids = (
                    sorted(
                        task.id for task in tasks if (task.queue, task.state) == (name, state) and not task.is_pruned
                    )
                    for tasks in (scan, listed)
                )
                self.expect(ids == expected, f"{name} lists the wrong tasks as {state}\n{ids}, not {expected}")
                if state in COUNTS:
                    counted = getattr(queues.get(name), COUNTS[state], 0)
                    self.expect(
                        counted == len(ids), f"{name} counts {counted} tasks as {state}, but lists others\n{ids}"
                    )
