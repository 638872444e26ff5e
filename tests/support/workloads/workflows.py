"""Workflow runs follow random scripts, while users signal, cancel and resume them, and new code is deployed.

Each run, operation and step has a label, which begins with the label of its owner. Each execution of a step adds a
number of its own to the key with that label, and returns the number. So the key tells which executions have committed.
"""

import asyncio
import json
import math
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from kvstore.client import txn
from kvstore.client.errors import PreconditionFailed
from kvstore.client.tasks import JournalEntry, TaskInfo
from kvstore.tasks import NonRetryable, Retry, Worker, current
from kvstore.tasks import workflows as wf
from kvstore.tasks.workflows.check import check_runs  # what `kvstore replay` prints
from tests.support.workloads.base import OUTAGES, Workload, persistently

NAME: Final = "workflows"  # also of the queue and the topic
SHARED: Final = "workflows/shared"  # has the labels of the steps that have raced for it
STEPS: Final = ("plain", "slow", "flaky", "hopeless", "broken", "shared", "effects", "keyed", "parallel", "race")
OPERATIONS: Final = (*STEPS, "sleep", "signal", "impatient", "child", "task", "continue", "values")
INCOMPATIBLE: Final = ("other arguments", "other step")  # versions of the code, like "old" and "patched"
RETRIED: Final = {"retries": math.inf, "backoff": 0.05, "backoff_max": 0.2}
TIMER_SECONDS: Final = 0.4
ROUNDING_SECONDS: Final = 0.002  # a journal has its times in milliseconds


@dataclass
class Script:
    operations: list[str]
    root: str  # the id of the run that a user has started
    is_cancelled: bool  # the user cancels that run
    spare_signals: int = 0  # those for which the run never waits

    def signals(self, before: int | None = None) -> int:
        return sum(operation in ("signal", "impatient") for operation in self.operations[:before])


@dataclass(order=True)
class Execution:
    token: int
    number: int
    kind: str
    state: str = "running"  # then "returned" or "raised"


class Workflows(Workload):
    name = NAME
    marks = ("step_repeated", "wait_timed_out", "run_resumed", "run_compensated", "run_patched", "run_astray")
    expected_errors = ("the step is broken", "this attempt is over")

    async def set_up(self) -> None:
        rng = self.rng
        self.deploys = rng.choice([[], ["patched"], [rng.choice(INCOMPATIBLE), "old"]])
        self.operations = ["plain", "slow", *rng.sample(OPERATIONS, rng.between(3, 8))]
        self.operations += ["patch", "patch"] if "patched" in self.deploys else []
        self.versions = ["old"] * rng.between(2, 3)  # the code that each worker should run
        self.scripts: dict[str, Script] = {}
        self.executions: dict[str, list[Execution]] = defaultdict(list)
        self.outcomes: dict[str, Any] = {}  # what the functions have seen
        self.timers: dict[str, float] = {}  # when a run first came to each timer
        self.repaired: set[str] = set()  # the roots whose broken steps no longer fail
        self.astray: dict[str, set[int]] = defaultdict(set)  # by id: the tokens of replays that made a changed call
        self.code = Code(self, "old")
        self.store = self.code.app.client

    def settle(self, what: str, value: Any) -> Any:
        """Check that a value is the same in all attempts. A replay without effects has no token, and may invent it."""
        if current().token:
            first = self.outcomes.setdefault(what, value)
            self.expect(value == first, f"{what} has changed from {first} to {value}")
        return value

    async def run(self) -> None:
        for number in range(len(self.versions)):
            self.testbed.supervise(f"worker{number}", partial(self._work, number))
        cancelled_share = self.rng.choice([0, 0.3, 0.7])
        async with asyncio.TaskGroup() as group:
            group.create_task(self._deploy())
            while not self.testbed.is_stopping:
                for _ in range(self.rng.between(1, 2)):
                    id_ = f"{NAME}/runs/{len(self.scripts)}"
                    self._draw_script(id_, id_, is_cancelled=self.rng.chance(cancelled_share))
                    group.create_task(self._use(id_))
                group.create_task(self._resume(are_requests_delayed=True))
                await asyncio.sleep(1 + 4 * self.rng.random())

    def _draw_script(self, label: str, root: str, *, is_cancelled: bool, is_endless: bool = False) -> None:
        is_root = label == root
        excluded = ("broken" if is_cancelled else "", "" if is_root else "child")
        choices = [operation for operation in self.operations if operation not in excluded]
        operations = [self.rng.choice(choices) for _ in range(self.rng.between(1, 7 if is_root else 2))]
        if is_endless or (is_root and is_cancelled):
            operations.append("endless child" if is_root and self.rng.chance(0.5) else "endless")
        # With 50 entries in its journal, a suspended run stays in its worker's memory.
        spare_signals = self.rng.choice([0, 0, 0, 1, 2, 50]) if is_root else 0
        self.scripts[label] = Script(operations, root, is_cancelled, spare_signals)
        for at, operation in enumerate(operations):
            if operation.endswith("child"):
                self._draw_script(f"{label}/{at}", root, is_cancelled=is_cancelled, is_endless=operation != "child")

    async def _use(self, id_: str) -> None:
        script = self.scripts[id_]
        handle = self.code.app.handle(id_)

        async def commit_once(what: object, *operations: Any) -> None:
            guard = f"{NAME}/sent/{id_}/{what}"
            await persistently(lambda: self.store.txn([txn.version(guard).equals(0)], [txn.put(guard), *operations]))

        start = txn.submit(self.code.workflow.using(id=id_).task(id_, []))
        await commit_once("start", start, *[txn.signal(id_, "spare") for _ in range(script.spare_signals)])
        do_keys_last = self.testbed.has_true_time and "time_jump" not in self.testbed.faults
        for number in range(script.signals()):
            await self.think(3)
            if do_keys_last and self.rng.chance(0.5):
                await persistently(partial(handle.signal, "go", number, idempotency_key=f"{id_}/{number}"))
            else:
                await commit_once(number, txn.signal(id_, "go", number))
        for _ in range(2 if script.is_cancelled else 0):  # the second cancellation must not disturb the compensation
            await self.think(4)
            await persistently(handle.cancel)

    async def _work(self, number: int) -> None:
        rng = self.rng
        code = Code(self, self.versions[number])
        options = {"concurrency": rng.choice([2, 8]), "prefetch": rng.choice([0, 2]), "grace": rng.choice([0.1, 3])}
        worker = Worker(code.app, ttl=2, **options)
        async with asyncio.TaskGroup() as group:
            group.create_task(worker.run())
            while self.versions[number] == code.version:
                await asyncio.sleep(0.3)
            worker.stop()

    async def _deploy(self) -> None:
        for version in self.deploys:
            await asyncio.sleep(2 + 4 * self.rng.random())
            code = Code(self, version)
            with suppress(*OUTAGES):
                async for run in check_runs(code.app):
                    must_stop = version in INCOMPATIBLE and 0 in self.astray[run.id]
                    self.expect(
                        (run.verdict == "astray") == must_stop,
                        f"the replay of {version!r} has given the wrong verdict\n{run}",
                    )
            for number in range(len(self.versions)):
                self.versions[number] = version
                await self.think(5 if version == "patched" else 1)

    async def _resume(self, *, are_requests_delayed: bool) -> None:
        with suppress(*OUTAGES):
            async for run in self.store.tasks.find_all(queue=NAME, state="failed"):
                is_expected = any(self.astray[run.id]) if run.is_astray else "is broken" in run.error
                self.expect(is_expected, f"a run has failed without a cause\n{run}")
                script = self.scripts[run.parent or run.id]
                if script.is_cancelled and are_requests_delayed:  # a late request would undo the cancellation
                    continue
                if run.is_astray or not run.parent:  # a parent resumes its failed child
                    self.mark("run_astray" if run.is_astray else "run_resumed")
                    self.repaired.add(script.root)
                    with suppress(PreconditionFailed):  # an earlier request has resumed it, and it has completed
                        await self.store.tasks.retry(run.id, confirmed=True)

    async def _unfinished(self) -> list[object]:
        await self._resume(are_requests_delayed=False)
        queues = await self.store.tasks.queues(NAME)  # unlike the pages of a list, the counts are of one moment
        busy = [queue for queue in queues if queue.waiting + queue.delayed + queue.running + queue.dead]
        left = [task async for task in self.store.tasks.find_all(queue=NAME) if task.state not in ("done", "cancelled")]
        return [(task.id, task.state, task.progress or task.error) for task in left] or busy

    async def check(self) -> None:
        await self.until_none(self._unfinished)
        stored = await persistently(partial(self.store.get, f"{NAME}/runs/", prefix=True))
        keys = {kv.key.decode(): kv for kv in stored.kvs}
        for label in self.executions:
            await self._check_step(label, keys)
        shared = (await persistently(partial(self.store.get, SHARED))).value or b""
        winners = [label for label in keys if self.executions[label][0].kind == "shared"]
        self.expect(
            sorted(shared.decode().split()) == winners,
            f"steps have not updated a shared key once each\n{shared} after {winners}",
        )
        for label, script in self.scripts.items():
            if id_ := label if label == script.root else self.outcomes.get(f"the id of {label}"):
                handle = self.code.app.handle(id_)
                run = await persistently(handle.info)
                self._check_run(label, run, keys)
                self._check_timers(run, await persistently(handle.journal))

    async def _check_step(self, label: str, keys: dict[str, Any]) -> None:
        """Only the last execution of the newest attempt may commit. Any other had failed, or has been fenced off."""
        last = max(self.executions[label])
        key = keys.get(label)
        if key or label in self.outcomes:
            is_right = key and key.version == 1 and int(key.value) == last.number and last.state == "returned"
            self.expect(is_right, f"the step {label} has not committed exactly once\n{key} in {self.executions[label]}")
            self.expect(self.outcomes.get(label, last.number) == last.number, f"{label} has returned another result")
        if last.kind == "effects":
            self.expect((f"{label}/task" in keys) == bool(key), f"{label} has committed apart from its task")
            topic = await persistently(partial(self.store.get, txn.message(NAME, "", key=label).key))
            revisions = [message.create_revision for message in topic.kvs if message.version == 1]
            self.expect(
                revisions == ([key.mod_revision] if key else []),
                f"the step {label} has not published exactly once\n{topic.kvs}",
            )

    def _check_run(self, label: str, run: TaskInfo, keys: dict[str, Any]) -> None:
        script = self.scripts[label]
        steps = [step for step in self.executions if step.rpartition("/")[0] == label]
        committed = [step for step in steps if step in keys]
        if run.state == "done":  # only an interrupted step may commit unnoticed
            unseen = [step for step in committed if step not in self.outcomes and not step.endswith(".race")]
            self.expect(not unseen, f"{label} has not seen the results of {unseen}")
        if run.state == "done":
            result = [self.outcomes.get(f"operation {label}/{at}") for at in range(len(script.operations))]
            self.expect(json.loads(run.result) == result, f"{label} has returned {run.result}, not {result}")
            self.expect(run.unread_signals == script.spare_signals, f"{label} has {run.unread_signals} unread signals")
            status = max((at for at, kind in enumerate(script.operations) if kind == "values"), default=None)
            self.expect(
                json.loads(run.status or "null") == status,
                f"{label} does not have the last status that it set\n{run.status}",
            )
        last = max(committed, key=lambda step: keys[step].mod_revision, default="")
        self.expect(run.state == "done" or script.is_cancelled, f"{label} is {run.state} without a cause")
        if steps and run.state == "cancelled":
            self.mark("run_compensated")
            self.expect(last == f"{label}/undo", f"{label} has not compensated after {steps}")
        else:
            self.expect(f"{label}/undo" not in steps, f"{label} has compensated, but is {run.state}")

    def _check_timers(self, run: TaskInfo, journal: list[JournalEntry]) -> None:
        """Check by the cluster's time that no timer was early, and that no wait has taken a late signal."""
        for at, start in enumerate(journal):
            if not start.wait:
                continue
            due_ms = start.time_ms + round(1000 * start.wait)
            if end := next((entry for entry in journal[at + 1 :] if entry.key == start.key), None):
                is_early = end.time_ms < due_ms and end.state != "cancelled"
                # A worker that holds the run measures the time with its own clock.
                self.expect(
                    not (is_early and self.testbed.has_true_time),
                    f"a timer of {run.id} has fired early\n{end} for {start}",
                )
            elif start.kind == "wait" and run.state == "done":
                signal = self.outcomes[f"the signal of {run.id} within {start.wait:.3f} s"]
                sent = next(entry for entry in journal if (entry.name, entry.data) == ("go", b"%d" % signal))
                self.expect(
                    sent.time_ms <= due_ms, f"{run.id} has taken a signal that came too late\n{sent} for {start}"
                )


class Code:
    """One version of the app, in one process."""

    def __init__(self, workload: Workflows, version: str) -> None:
        self.workload = workload
        self.expect = workload.expect
        self.version = version
        # Only recorded steps change, so that no run depends on the incompatible version after the rollback.
        self.changed = set(workload.outcomes) if version in INCOMPATIBLE else set()
        defaults = {"queue": NAME, "keep": 86400, "heartbeat_timeout": workload.rng.choice([0, 0.5, 1]), **RETRIED}
        self.app = workload.app(task_defaults=defaults)
        self.workflow = self.app.workflow(name="workflows.follow")(self._follow)
        self.task = self.app.task(name="workflows.execute")(self._execute)

    async def _follow(self, label: str, results: list[Any]) -> list[Any]:
        script = self.workload.scripts[label]
        self.workload.settle(f"the id of {label}", current().id)
        try:
            for at in range(len(results), len(script.operations)):
                if script.operations[at] == "continue":
                    wf.continue_as_new(label, [*results, None])
                result = await self._operate(script, at, f"{label}/{at}")
                results = [*results, self.workload.settle(f"operation {label}/{at}", result)]
        except asyncio.CancelledError:
            await self._step("undo", f"{label}/stop")
            await self._sleep(f"{label}/undo")
            with suppress(TimeoutError):
                async with asyncio.timeout(TIMER_SECONDS / 4):
                    await wf.wait_for("never")
            await self._step("undo", f"{label}/undo")
            raise
        return results

    async def _operate(self, script: Script, at: int, label: str) -> Any:
        result = None
        match kind := script.operations[at]:
            case "sleep":
                await self._sleep(label)
            case "signal" | "impatient" | "endless":
                result = await (self._wait_impatiently(label, at) if kind == "impatient" else wf.wait_for("go"))
                self.expect(
                    result == script.signals(before=at), f"{label} has received the signal {result} out of order"
                )
            case "child" | "endless child":
                child = await wf.child(self.workflow.using(id=label) if at % 2 else self.workflow, label, [])
                self.workload.settle(f"the id of {label}", child.id)
                for number in range(self.workload.scripts[label].signals()):
                    await child.signal("go", number)
                for position, seen in enumerate(await child.result()):
                    self.workload.settle(f"operation {label}/{position}", seen)
            case "task":
                child = await wf.child(self.task, "plain", f"{label}/task")
                result = self.workload.settle(f"{label}/task", await child.result())
            case "parallel":
                result = await self._in_parallel(label)
            case "race":
                with suppress(TimeoutError):
                    result = await asyncio.wait_for(self._step("slow", f"{label}.race"), TIMER_SECONDS)
            case "hopeless":
                try:
                    await self._step(kind, label, retries=1)
                except ConnectionError as error:
                    self.expect(error.args == (2,), f"{label} has given up after try {error}")
            case "effects":
                result = await self._step(kind, label)
                self.expect(await wf.wait_for("echo") == result, f"another execution of {label} has sent a signal")
            case "values":
                await wf.set_status(at)
                result = f"{await wf.now('time')} {await wf.uuid('id')}"
            case "patch" if self.version == "patched" and await wf.patched("new"):
                self.workload.mark("run_patched")
                result = await self._step(kind, f"{label}.new")
            case _:
                result = await self._step(kind, label)
        return result

    async def _in_parallel(self, label: str) -> list[str]:
        order = []

        async def branch(name: str) -> None:
            if name == "late":
                await self._sleep(label)
            await self._step("slow" if name == "slow" else "keyed", f"{label}.{name}")
            order.append(name)

        await asyncio.gather(*map(branch, ["late", "slow", "quick"]))
        return order

    async def _sleep(self, label: str) -> None:
        self._start_timer(label)
        await wf.sleep(TIMER_SECONDS)
        self._check_timer(label, TIMER_SECONDS)

    async def _wait_impatiently(self, label: str, at: int) -> int:
        seconds = TIMER_SECONDS / 2 + at / 1000  # the duration identifies the wait in the journal
        while True:
            self._start_timer(f"{label} {seconds}")
            with suppress(TimeoutError):
                signal = await wf.wait_for("go", int, timeout=seconds)
                return self.workload.settle(f"the signal of {current().id} within {seconds:.3f} s", signal)
            self._check_timer(f"{label} {seconds}", seconds)
            self.workload.mark("wait_timed_out")
            seconds *= 3

    def _start_timer(self, label: str) -> None:
        self.workload.timers.setdefault(label, self.workload.testbed.now())

    def _check_timer(self, label: str, seconds: float) -> None:
        passed = self.workload.testbed.now() - self.workload.timers[label]
        if self.workload.testbed.has_true_time and current().token:
            self.expect(passed + ROUNDING_SECONDS >= seconds, f"the timer {label} has fired after {passed} s")

    async def _step(self, kind: str, label: str, **options: Any) -> int:
        step = wf.step.using(**RETRIED | options)
        if label in self.changed:
            self.workload.astray[current().id].add(current().token)
            if self.version == "other step":
                await step.using(name="other")(self._execute, kind, label)
            else:
                await step(self._execute, "other", label)
            self.expect(False, f"a changed call of {label} has returned")
        if kind == "keyed":  # only their order and their branch tell these calls apart
            step = step.using(key="same")
        return self.workload.settle(label, await step(self._execute, kind, label))

    async def _execute(self, kind: str, label: str) -> int:
        workload = self.workload
        attempt = current()
        workload.testbed.note(f"{label}: {kind}, token {attempt.token}, try {attempt.number}")
        self.expect(attempt.token not in workload.astray[attempt.id], f"{label} runs after an incompatible change")
        workload.settle(f"the idempotency key of {label}", attempt.idempotency_key)
        workload.settle(f"the owner of the idempotency key {attempt.idempotency_key}", label)
        if kind == "undo":
            states = [run.state for runs in workload.executions.values() for run in runs if run.token == attempt.token]
            self.expect("running" not in states, f"{label} has overtaken an interrupted step")
        executions = workload.executions[label]
        has_rival = any(other.token < attempt.token and other.state != "raised" for other in executions)
        execution = Execution(attempt.token, len(workload.executions) * 1000 + len(executions), kind)
        executions.append(execution)
        attempt.increment(label, execution.number)
        try:
            if has_rival:  # give the replaced attempt time to send its commit first
                workload.mark("step_repeated")
                await asyncio.sleep(workload.rng.choice([0, 3, 5]))
            await self._behave(kind, label, execution.number)
        except BaseException:
            execution.state = "raised"
            raise
        execution.state = "returned"
        return execution.number

    async def _behave(self, kind: str, label: str, number: int) -> None:
        attempt = current()
        if kind == "slow":
            try:
                await asyncio.sleep(self.workload.rng.log_uniform(0.1, 3))
            finally:
                await asyncio.sleep(0.1)  # compensation must wait for this
        elif kind == "shared":
            attempt.put(SHARED, (await attempt.aget(SHARED) or b"") + f"{label} ".encode())
            await self.workload.think(0.5)
        elif kind == "effects":
            attempt.message(NAME, "", key=label)
            attempt.signal(attempt.id, "echo", number)
            attempt.submit(self.task, "plain", f"{label}/task")
        elif kind == "hopeless":
            with suppress(ExceptionGroup):  # a group that fails cancels the step's task, which is no interruption
                async with asyncio.TaskGroup() as group:
                    group.create_task(asyncio.wait_for(asyncio.Event().wait(), 0.01))
            raise ConnectionError(attempt.number)
        elif kind == "broken" and self.workload.scripts[label.rpartition("/")[0]].root not in self.workload.repaired:
            raise NonRetryable("the step is broken")
        if kind in ("flaky", "effects"):
            self._start_timer(label)
            if attempt.number == 1:
                raise Retry(after=TIMER_SECONDS)
            self._check_timer(label, TIMER_SECONDS)
