"""Submits tasks with random options to a member, and moves them through all states as workers and operators would.

The options are those of `TaskOptions`, and their values follow from their types. So a new option is drawn too.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from itertools import count
from random import Random
from typing import Any, get_type_hints

from kvstore.client import Client, errors
from kvstore.client.durations import Duration
from kvstore.client.tasks import TaskInfo
from kvstore.pb import tasks_pb2 as pb
from kvstore.queues.state.tasks.ledger.storage import all_rows
from kvstore.queues.state.tasks.reads import TASKS, read_status
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.journals import read_head
from kvstore.queues.state.tasks.timer_rows import timers_until
from kvstore.store.state.command import Op
from kvstore.tasks.options import TaskOptions, task_template
from tests.kvstore.store.services.member import FakeServer

OPTIONS = get_type_hints(TaskOptions)
NEEDS = {"debounce_max": "debounce", "debounce": "unique_key"}  # options that are refused without another one
QUEUES = ("default", "queue-1", "queue-2")  # the default, and the values that are drawn for the option
NAMES = ("load", "send")
CUSTOMERS = ("acme", "bolt")


class RandomTasks:
    def __init__(self, server: FakeServer, client: Client, rng: Random) -> None:
        self.server = server
        self.client = client
        self.rng = rng
        self.accepted_options: set[str] = set()
        self._numbers = count()
        self._worker = 0

    def scan(self) -> list[TaskInfo]:
        """Return all tasks, the newest first, as `get` shows them. This uses neither an index nor a count."""
        store = self.server.store
        ids = [row.removeprefix(TASKS).decode() for row, _ in all_rows(TaskRows(store), TASKS)]
        statuses = [read_status(store, id_) for id_ in ids]
        statuses.sort(key=lambda status: -status.task.submitted)
        return [TaskInfo.of(status) for status in statuses]

    async def step(self) -> None:
        weights = {
            self._submit: 5,
            self._submit_group: 1,
            self._end_attempt: 10,
            self._change_task: 2,
            self._change_queue: 2,
            self.replace_worker: 1,
        }
        [action] = self.rng.choices(list(weights), list(weights.values()))
        # Some options exclude each other, and some states forbid an action.
        with suppress(errors.InvalidRequest, errors.PreconditionFailed):
            await action()
        self.server.clock += 1
        await self.fire_timers()

    async def fire_timers(self) -> None:
        """Do the work of the leader's clock, until nothing is due."""
        ledger = self.server.tasks.ledger
        while True:
            self.server.clock += 0.001  # an entry's time is slightly ahead of this clock
            now = self.server.log_time()
            timers = [row for row, _ in TaskRows(self.server.store).scan(timers_until(0), timers_until(now), 100)]
            due = pb.TasksDue(timers=timers, tokens=ledger.overdue(now), queues=ledger.unblocked_queues(now))
            if not due.ByteSize():
                return
            await self._command(due=due)

    async def replace_worker(self) -> None:
        if self._worker:
            await self.client.lease_revoke(self._worker)
        self._worker = (await self.client.lease_grant(100_000)).id
        await self._command(work={"worker": self._worker, "queues": self.rng.sample(QUEUES, 2), "capacity": 3})

    async def _command(self, **fields: Any) -> None:
        await self.server.propose_one(Op.TASK, pb.TaskCommand(**fields).SerializeToString())

    def _value(self, option: str) -> Any:
        values_by_type = {
            str: [f"{option}-1", f"{option}-2"],  # so few that tasks share them
            bool: [True],
            int: [1, 2],
            float: [0, 1],
            Duration: [3, 30, 3000],
            float | datetime: [self.server.clock - 5, self.server.clock + 20],
            Mapping[str, str]: [{"trace": "1"}],
            pb.Task | Callable[[], Any] | None: [pb.Task(name="alert"), pb.Task(name="alert", key="key-1")],
        }
        assert OPTIONS[option] in values_by_type, f"add values for the type of the option {option}"
        return self.rng.choice(values_by_type[OPTIONS[option]])

    def _options(self) -> dict[str, Any]:
        # Texts relate tasks to each other, as a key does, and so show their effect only if many tasks have them.
        options = [option for option, hint in OPTIONS.items() if self.rng.random() < (0.35 if hint is str else 0.12)]
        for option, needed in NEEDS.items():
            if option in options:
                options.append(needed)
        return {option: self._value(option) for option in options}

    def _task(self, options: dict[str, Any]) -> pb.Task:
        id_ = f"{self.rng.choice('ab')}-{next(self._numbers)}"  # a generated id would not follow from the seed
        task = task_template(self.rng.choice(NAMES), {"id": id_, **options})
        task.payload = json.dumps([[self.rng.choice(CUSTOMERS)], {}]).encode()
        task.is_workflow = self.rng.random() < 0.5
        return task

    async def _submit(self) -> None:
        options = self._options()
        for _ in range(self.rng.randint(1, 4)):
            await self._send([self._task(options)], options)

    async def _submit_group(self) -> None:
        options = self._options()
        if self.rng.random() < 0.5:
            options["allow_failures"] = True  # only a final task may have it
        members = [self._task({}), self._task({"key": self._value("key")})]
        final_task = self._task(options)
        final_task.waits_for = len(members)
        for task in members:
            task.then = final_task.id
        await self._send([*members, final_task], options)

    async def _send(self, tasks: list[pb.Task], options: dict[str, Any]) -> None:
        submitted = await self.client.tasks.submit(tasks)
        if not submitted.duplicates:
            self.accepted_options.update(options)

    async def _end_attempt(self) -> None:
        running = self.server.tasks.ledger.running
        if not running:
            return
        token = self.rng.choice(sorted(running))
        id_ = running[token].task_id
        failures: list[dict[str, Any]] = [{}, {"is_final": True}, {"is_released": True}, {"is_unfit": True}]
        is_run = read_head(TaskRows(self.server.store), id_) is not None
        if is_run and not running[token].task.is_cancelled:
            suspension = pb.Suspension(seen=await self._append_entry(id_, token))
            failures += [{"is_astray": True}, {"is_cancelled": True}, {"is_released": True, "suspension": suspension}]

        if self.rng.random() < 0.25:
            await self.client.tasks.complete(id_, token, b"null")
        else:
            await self.client.tasks.fail(id_, token, "error", **self.rng.choice(failures))

    async def _append_entry(self, id_: str, token: int) -> int:
        """Let a run record a value or start a child. Returns the number of the journal's entry."""
        entry = pb.JournalEntry(kind=pb.JournalEntry.VALUE, key=str(next(self._numbers)), data=b"1")
        children = []
        if self.rng.random() < 0.3:
            children.append(self._task(self._options()))
            entry.kind = pb.JournalEntry.CHILD
            entry.data = children[0].id.encode()
        request = pb.TaskCompleteRequest(id=id_, token=token, tasks=children, checkpoint={"entry": entry})
        return (await self.client.tasks._append_entry(request)).number

    async def _change_task(self) -> None:
        if tasks := self.scan():
            change = self.rng.choice([self.client.tasks.cancel, self.client.tasks.retry, self.client.tasks.dismiss])
            await change(self.rng.choice(tasks).id, exact=True)

    async def _change_queue(self) -> None:
        await self.client.tasks.set_queue(
            self.rng.choice(QUEUES),
            paused=self.rng.random() < 0.15,
            concurrency=self.rng.choice([0, 0, 2]),
            rate=self.rng.choice([0, 0, 0.5]),
            key_concurrency=self.rng.choice([0, 1, 1, 2]),
        )
