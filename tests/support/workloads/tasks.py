"""Submits tasks in every way and with every option, for workers that are stopped or killed.

Each task writes its fencing token to a key of its own and returns it, so the store shows which attempts have committed.
"""

import asyncio
import json
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from itertools import permutations
from typing import Any, Final

from kvstore.client.errors import ClientError, NotFound, PreconditionFailed
from kvstore.client.tasks import TaskInfo
from kvstore.client.tasks.group_ids import group_task_id
from kvstore.tasks import App, Handle, NonRetryable, NotCommitted, Retry, TaskCancelled, TaskFailed, Worker, current
from tests.support.workloads.base import OUTAGES, Workload, persistently

PLAIN, LIMITED, UNSERVED, BACKLOG = (f"tasks/{name}" for name in ("plain", "limited", "unserved", "backlog"))
EFFECTS: Final = "tasks/effects/"
TOTAL: Final = "tasks/total"  # a counter that tasks and transactions read, and then write
SCHEDULE: Final = "tasks/beat"
STATES: Final = {TaskFailed: "failed", TaskCancelled: "cancelled"}
WORKER: Final = ContextVar[Worker]("worker")
HELD_SECONDS: Final = 7  # the ten seconds for which even a stopping worker holds a function's key, by a fast clock
KEEP: Final = timedelta(days=50 * 365)  # outlasts a wrong clock, and prevents pruning
# The features that a task can have, each with a choice of options.
OPTIONS: Final[dict[str, list[dict[str, Any]]]] = {
    "retries": [{"retries": 0}, {"retries": 0}, {"retries": 1}, {"retries": 2}],
    "delay": [{"delay": 0.3}, {"delay": 0.9}],
    "priority": [{"priority": 1}, {"priority": 255}],
    "key": [{"queue": LIMITED, "key": key} for key in ("ann", "ann", "ann", "bob")],
    "timeout": [{"run_timeout": 0.7}, {"heartbeat_timeout": 1}],
    "deadline": [{"deadline": 1}, {"queue": UNSERVED, "deadline": 0.3}, {"queue": UNSERVED, "start_timeout": 0.5}],
    "unique": [{"unique_key": "report"}],
    "debounce": [{"unique_key": "page", "debounce": True, "debounce_max": seconds} for seconds in (1, 60)],
}
BEHAVIOURS: Final = ("id", "slow", "raises", "reads", "follow_up", "on_failure", "cancel", "pure")


@dataclass
class Run:
    """One call of a task's function."""

    number: int
    worker: Worker = field(repr=False)
    began: float
    ended: float = 0
    has_raised: bool = False


@dataclass(eq=False)
class Job:
    """What the programs know of a task. Its `name` is the argument of its function."""

    name: str
    sent: float
    features: list[str]
    options: dict[str, Any]
    members: list[Job] = field(default_factory=list)  # of the group whose final task this is
    is_stored: bool | None = None  # None if the outcome of its submission is unknown
    acknowledged: float = math.inf
    seen_finished: float = math.inf
    may_be_cancelled: bool = False
    is_cancelled: bool = False  # a cancellation was acknowledged
    runs: dict[int, Run] = field(default_factory=dict)  # by fencing token
    outcomes: list[int | str] = field(default_factory=list)  # as programs were told: a result, "failed" or "cancelled"

    @property
    def keeps_its_place(self) -> bool:
        return not (self.members or self.options.keys() & {"delay", "priority", "unique_key"})


class Tasks(Workload):
    name = "tasks"
    marks = ("task_lost_with_its_worker", "task_replaced")
    expected_errors = (": planned", "this attempt is over", "took longer than 0.7 s")

    async def set_up(self) -> None:
        rng = self.rng
        self.features = [feature for feature in (*OPTIONS, *BEHAVIOURS, "schedule") if rng.chance(0.45)]
        self.ways = [self._submit_one, *rng.sample([self._submit_one, self._submit_batch, self._submit_group], 2)]
        self.limits = {"key_concurrency": rng.choice([1, 1, 2]), "concurrency": rng.choice([0, 0, 2])}
        self.worker_seconds = rng.choice([4, 10, 1000])
        self.jobs: dict[str, Job] = {}
        self.batches: list[list[Job]] = []
        self.transactions: list[Job] = []  # the first task of each
        self.completions: dict[str, list[int]] = defaultdict(list)  # by id: attempts that workers saw commit
        self.own_app = self._new_app()
        root = self.client("root")
        await persistently(lambda: root.tasks.set_queue(LIMITED, **self.limits))
        self.testbed.note(f"tasks: {self.features} {self.limits}")

    async def run(self) -> None:
        finished = [asyncio.Event(), asyncio.Event()]
        for number, event in enumerate(finished):
            self.testbed.supervise(f"tasks worker {number}", self._work)
            self.testbed.supervise(f"tasks submitter {number}", partial(self._submit, event))
        for event in finished:
            await event.wait()

    # Workers

    def _new_app(self) -> App:
        defaults = {"queue": PLAIN, "retries": math.inf, "backoff": 0.2, "backoff_max": 0.8, "keep": KEEP}
        app = self.app(task_defaults=defaults)
        app.task(name="work")(self._perform)
        return app

    async def _work(self) -> None:
        rng = self.rng
        async with self._new_app() as app:

            @app.on_outcome
            def record(outcome: Any) -> None:
                if outcome.kind == "completed":
                    self.completions[outcome.id].append(outcome.number)

            options = {"concurrency": rng.between(1, 4), "prefetch": rng.choice([0, 3]), "grace": rng.choice([0, 1])}
            worker = Worker(app, [PLAIN, LIMITED], ttl=rng.choice([2, 10]), **options)
            WORKER.set(worker)
            working = asyncio.create_task(worker.run())
            await asyncio.wait([working], timeout=self.worker_seconds * rng.random())
            if not self.testbed.is_stopping:
                rng.choice([worker.stop, working.cancel])()
            await asyncio.wait([working])
            if not working.cancelled():
                working.result()

    async def _perform(self, name: str = "") -> int:
        attempt = current()
        now = self.testbed.now
        job = self.jobs[name] if name else self.jobs.setdefault(attempt.id, Job(attempt.id, now(), ["slow"], {}))
        self.testbed.note(f"{job.name} begins attempt {attempt.number} with token {attempt.token}")
        self.expect(
            all(attempt.token not in other.runs for other in self.jobs.values()),
            f"a fencing token was used twice\n{job}",
        )
        if self.testbed.has_true_time and "debounce" not in job.options:
            self.expect(
                now() > job.sent + job.options.get("delay", 0) - 0.1, f"a task has started before its delay\n{job}"
            )
        self.expect(
            len(attempt.results) == len(job.members),
            f"a group's final task has not got one result for each member\n{attempt.results}: {job}",
        )
        for member, result in zip(job.members, attempt.results, strict=False):
            self.expect(
                isinstance(result, int) or job.options["allow_failures"],
                f"a group's final task has run after a failure\n{result!r}: {job}",
            )
            member.outcomes.append(STATES.get(type(result), result))

        run = job.runs[attempt.token] = Run(attempt.number, WORKER.get(), now())
        if "pure" in job.features:
            pass  # A completion without writes takes a shorter path.
        elif self.rng.chance(0.5):
            attempt.put(EFFECTS + job.name, str(attempt.token))
        else:
            attempt.increment(EFFECTS + job.name, attempt.token, ttl=KEEP)
        if "follow_up" in job.features:
            attempt.submit(self._function(self.jobs[f"{name}/done"]), f"{name}/done")
        if "reads" in job.features:
            attempt.put(TOTAL, str(int(await attempt.aget(TOTAL) or 0) + 1))

        is_slow = "slow" in job.features or "cancel" in job.features
        try:
            await self.think(3 if is_slow else 0.2)
            has_time_limit = "run_timeout" in job.options or "deadline" in job.options
            if job.is_cancelled or (has_time_limit and self.rng.chance(0.3)):
                await asyncio.Event().wait()  # The run finishes only if the product stops this attempt.
        except asyncio.CancelledError:
            if is_slow and not self.testbed.is_stopping:
                await asyncio.sleep(self.rng.choice([0.2, 4.5, 4.5]))  # A worker waits three seconds for any task.
            if self.rng.chance(0.7):  # Otherwise an attempt that may be outdated tries to commit.
                raise
        finally:
            run.ended = now()
        if "raises" in job.features and self.rng.chance(0.6):
            run.has_raised = True
            raise self.rng.choice([ValueError, ValueError, Retry, partial(Retry, after=0.3), NonRetryable])("planned")
        return attempt.token

    # Submitters

    def _function(self, job: Job) -> Any:
        return self.own_app.functions["work"].using(**job.options)

    def _new_job(self, without: Sequence[str] = ("unique", "debounce")) -> Job:
        features = [feature for feature in self.features if feature not in without and self.rng.chance(0.6)]
        job = Job(f"tasks-{len(self.jobs)}", self.testbed.now(), features, {})
        self.jobs[job.name] = job
        for feature in features:
            job.options |= self.rng.choice(OPTIONS.get(feature, [{}]))
        if "id" in features:
            job.options["id"] = job.name
        for feature, name in (("follow_up", f"{job.name}/done"), ("on_failure", f"{job.name}/failed")):
            if feature in features:
                self.jobs[name] = Job(name, job.sent, [], {})
        if "on_failure" in features:
            job.options["on_failure"] = self.own_app.functions["work"].task(f"{job.name}/failed")
        return job

    async def _submit(self, finished: asyncio.Event) -> None:
        async def serve_customer() -> None:
            while not self.testbed.is_stopping:
                try:
                    await self.rng.choice(self.ways)(app)
                except (*OUTAGES, NotCommitted, TimeoutError):
                    pass
                except PreconditionFailed as error:  # The cluster discards the parts of a group after a minute.
                    self.expect(
                        "its parts must arrive" in error.message and not self.testbed.is_gentle,
                        f"a valid submission was refused\n{error!r}",
                    )
                await self.think(3)

        async with self._new_app() as app:
            if "schedule" in self.features and not finished.is_set():
                await persistently(lambda: app.schedule(SCHEDULE, app.functions["work"].task(), every=1))
            await asyncio.gather(serve_customer(), serve_customer())
            finished.set()
            await asyncio.Event().wait()

    @asynccontextmanager
    async def _submitting(self, jobs: list[Job]) -> AsyncIterator[None]:
        """Record the outcome of a submission. Some are interrupted, as if their program had died."""
        self.batches.append(jobs)
        try:
            async with asyncio.timeout(self.rng.log_uniform(0.002, 0.2) if self.rng.chance(0.2) else None):
                yield
        except ClientError as error:
            jobs[0].is_stored = None if error.outcome_unknown else False
            raise
        for job in jobs:
            job.is_stored = True
            job.acknowledged = self.testbed.now()

    async def _submit_one(self, app: App) -> None:
        job = self._new_job(without=())
        submit = partial(app.submit, self._function(job), job.name)
        async with self._submitting([job]):
            handle = await submit()
        if handle.duplicate:
            job.is_stored = False
            owner = self._job_of(await handle.info())
            is_taken = job.options.get("unique_key") == owner.options.get("unique_key") == "report"
            self.expect(
                is_taken and owner.seen_finished >= job.sent,
                f"a task was refused as a duplicate, although its id was free\n{job}, {owner}",
            )
        else:
            await self._follow(job, handle, submit)

    async def _submit_batch(self, app: App) -> None:
        jobs = [self._new_job() for _ in range(self.rng.between(1, 3))]
        async with self._submitting(jobs):
            if self.rng.chance(0.5):
                ids = (await app.client.tasks.submit([self._function(job).task(job.name) for job in jobs])).ids
            else:
                self.transactions.append(jobs[0])
                async with app.transaction(must_commit=True) as change:
                    change.put(TOTAL, str(int(await change.aget(TOTAL) or 0) + 1))
                    ids = [change.submit(self._function(job), job.name) for job in jobs]
        await self._follow(jobs[0], app.handle(ids[0]))

    async def _submit_group(self, app: App) -> None:
        final = self._new_job()
        final.members = [self._new_job() for _ in range(self.rng.between(2, 3))]
        final.options["allow_failures"] = self.rng.chance(0.5)
        tasks = [self._function(job).task(job.name) for job in final.members]
        submit = partial(app.submit_group, tasks, self._function(final), final.name)
        async with self._submitting([final, *final.members]):
            if self.rng.chance(0.4):
                handle = await submit()
            else:  # in several requests, like a large group
                last = self._function(final).task(final.name)
                for number, task in enumerate(tasks):
                    task.id = group_task_id(last.id, number)
                handle = app.handle(await app.client.tasks.submit_group(tasks, last, part_tasks=self.rng.between(1, 2)))
        self.expect(not handle.duplicate, f"a new group was refused as a duplicate\n{final}")
        if "cancel" in final.members[0].features:
            await self._follow(final.members[0], app.handle(tasks[0].id))
        await self._follow(final, handle, submit)

    async def _follow(self, job: Job, handle: Handle[int], submit: Callable[[], Awaitable[Any]] | None = None) -> None:
        if "cancel" in job.features:
            await self.think(1)
            job.may_be_cancelled = True
            state = await handle.cancel()
            job.is_cancelled = state in ("running", "cancelled")
            if state in STATES.values():
                job.outcomes.append(state)
        if self.rng.chance(0.6):  # This also limits the backlog.
            try:
                job.outcomes.append(await handle.result())
            except (TaskFailed, TaskCancelled) as error:
                job.outcomes.append(STATES[type(error)])
            job.seen_finished = self.testbed.now()
        if submit and "id" in job.options and not job.may_be_cancelled:
            repeat = await submit()
            self.expect(repeat.duplicate and repeat.id == handle.id, f"a repeated submission was not recognised\n{job}")

    # Checks

    def _job_of(self, task: TaskInfo) -> Job:
        arguments = json.loads(task.payload)[0]
        return self.jobs[arguments[0] if arguments else task.id]

    async def _list(self) -> list[TaskInfo]:
        find_all = self.own_app.client.tasks.find_all
        return [task for queue in (PLAIN, LIMITED, UNSERVED) async for task in find_all(queue=queue)]

    async def check(self) -> None:
        client = self.own_app.client
        tasks: list[TaskInfo] = []
        healed = self.testbed.now()

        async def stalled_schedule() -> str:
            has_run = any(name.startswith(SCHEDULE) and job.sent > healed for name, job in self.jobs.items())
            return "" if has_run else "the next run of the schedule"

        async def unfinished() -> list[TaskInfo]:
            earlier = tasks.copy()  # A list is no snapshot, so it can miss the follow-up of a task that has just ended.
            tasks[:] = await self._list()
            return [task for task in tasks if task.state not in ("done", *STATES.values()) or task not in earlier]

        if "schedule" in self.features:
            await self.until_none(stalled_schedule)
            with suppress(NotFound):
                await persistently(lambda: client.tasks.delete_schedule(SCHEDULE))
        await self.until_none(unfinished)
        stored = {self._job_of(task): task for task in tasks}
        self.expect(
            len(stored) == len(tasks), f"a task was stored twice\n{[t for t in tasks if t not in stored.values()]}"
        )
        kvs = (await persistently(lambda: client.get("tasks/", prefix=True))).kvs
        writes = {kv.key.decode(): (int(kv.value), kv.version) for kv in kvs}

        for jobs in self.batches:
            self.expect(len({job in stored for job in jobs}) == 1, f"a batch or a group was stored in part\n{jobs}")
        for job in self.jobs.values():
            task = stored.get(job)
            self.expect(
                job.is_stored in (None, bool(task)) and (task or not job.runs),
                f"a task was lost, or was stored after a refusal\n{job} is stored as {task}",
            )
            state = task.state if task else ""
            effect = writes.get(EFFECTS + job.name)
            has_written = state == "done" and "pure" not in job.features
            self.expect(
                effect == ((int(task.result), 1) if has_written else None),
                f"a task's writes were not committed exactly once\n{task}: {effect}",
            )
            for cause in ("done", "failed"):
                if successor := self.jobs.get(f"{job.name}/{cause}"):
                    successor.is_stored = state == cause  # This loop comes to it later.
            if task:
                self._check_outcome(job, task, stored)
        total = sum(job in stored for job in self.transactions)
        total += sum("reads" in job.features and task.state == "done" for job, task in stored.items())
        self.expect(
            writes.get(TOTAL, (0, 0)) == (total, total),
            f"an update was lost or applied twice: {total} have left {writes.get(TOTAL)}",
        )
        self._check_limits(stored)
        if "priority" in self.features:
            await self._check_backlog()

    def _check_outcome(self, job: Job, task: TaskInfo, stored: dict[Job, TaskInfo]) -> None:
        outcome = int(task.result) if task.state == "done" else task.state
        self.expect(set(job.outcomes) <= {outcome}, f"a task has had two outcomes\n{outcome} is stored: {job}")
        committed = [job.runs[outcome].number] if task.state == "done" else []
        self.expect(
            self.completions[task.id] in ([], committed),
            f"an attempt that has not committed was told that it has\n{self.completions[task.id]}: {task}",
        )
        if task.state == "done":
            self.expect(
                outcome == max(job.runs) and not job.runs[outcome].has_raised,
                f"an outdated or failed attempt has committed\n{outcome}: {job}",
            )
        elif task.state == "failed":
            self.expect(self._may_fail(job, task, stored), f"a task was dead-lettered without a cause\n{task} {job}")
        elif not job.may_be_cancelled:
            self.mark("task_replaced")
            edits = [other for other in stored if "debounce" in other.options and other.acknowledged >= job.sent]
            self.expect(
                job in edits and len(edits) > 1 and not job.runs, f"a task was cancelled without a cause\n{job}"
            )

        retries = job.options.get("retries", math.inf)
        self.expect(
            task.attempt <= (retries + 3 if retries else 1),
            f"a task has had more attempts than its retries allow\n{task} {job}",
        )
        if retries == 0 and "reads" not in job.features:  # A conflict or a stopping worker puts a task back.
            earlier = [job.runs[token] for token in sorted(job.runs)[:-1]]
            self.expect(
                all(run.worker.is_stopping for run in earlier), f"a task with retries=0 has started again\n{job}"
            )

    def _may_fail(self, job: Job, task: TaskInfo, stored: dict[Job, TaskInfo]) -> bool:
        options = job.options
        seconds = (task.time_ms + 1 - task.submitted_ms) / 1000
        if "debounce" not in options and not job.members:
            seconds -= options.get("delay", 0)
        if "within its deadline" in task.error:
            return seconds >= options.get("deadline", math.inf)
        if "taken it in time" in task.error:
            return seconds >= options.get("start_timeout", math.inf)
        if "of its group" in task.error:
            return not options["allow_failures"] and any(stored[member].state != "done" for member in job.members)
        if "NonRetryable: planned" in task.error:
            return True
        retries = options.get("retries", math.inf)
        if "timeout" in job.features:
            return task.attempt > retries
        losses = task.attempt - len({run.number for run in job.runs.values() if run.has_raised})
        if losses:
            self.mark("task_lost_with_its_worker")
        excused = min(losses, 2) if retries else 0  # After two losses, a task is a suspect.
        return task.attempt - excused > retries and ("planned" in task.error or "worker is gone" in task.error)

    def _check_limits(self, stored: dict[Job, TaskInfo]) -> None:
        """Check how many tasks have held a key or a place at once, and the order of those that must take turns."""
        spans = defaultdict(list)  # by what is held and its limit: the periods in which tasks have certainly held it
        for job, task in stored.items():
            if not job.runs:
                continue
            began = min(run.began for run in job.runs.values())
            last = job.runs[max(job.runs)]
            ended = last.ended if task.state == "done" else 0  # Any other attempt may have been taken from its worker.
            if task.queue == LIMITED and self.limits["concurrency"]:
                spans[LIMITED, self.limits["concurrency"]].append((last.began, ended, job))
            if task.id.startswith(SCHEDULE):
                spans[SCHEDULE, 1].append((began, ended, job))
            if job.options.get("unique_key") == "report" and not job.may_be_cancelled:
                spans[f"{task.queue} report", 1].append((min(began, job.acknowledged), ended, job))
            if task.state == "cancelled" and task.error == "the attempt was stopped" and last.number == task.attempt:
                # A time limit frees the key too. A deadline may pass at once, and a timeout early by a fast clock.
                seconds = 0 if "deadline" in job.options else 0.7 * job.options.get("run_timeout", math.inf)
                ended = min(last.ended, last.began + min(seconds, HELD_SECONDS))
            if task.queue == LIMITED:
                spans[task.key, self.limits["key_concurrency"]].append((began, ended, job))
            if "debounce" in job.options:
                spans[f"{task.queue} page", 1].append((began, ended, job))

        for (held, limit), periods in spans.items():
            for moment, _, _ in periods:
                holders = [job for began, ended, job in periods if began <= moment < ended]
                if len(holders) > limit:
                    self.expect(False, f"more than {limit} tasks have held {held} at {moment}\n{holders}")
            in_line = [job for _, _, job in periods if held.endswith("page") or job.keeps_its_place]
            for first, second in permutations(in_line, 2):
                if limit == 1 and first.acknowledged < second.sent and max(first.runs) > min(second.runs):
                    self.expect(False, f"a task has overtaken an earlier one for {held}\n{second} before {first}")

    async def _check_backlog(self) -> None:
        """Tasks start by priority, and those that a lost worker has only prefetched keep their single attempt."""
        app = self.own_app
        started = []

        @app.task(name="take_turn", queue=BACKLOG, retries=0)
        async def take_turn(number: int) -> None:
            started.append(number)
            if len(started) == 1:
                await self.think(1)
                doomed.cancel()
                await asyncio.Event().wait()

        priorities = [self.rng.below(3) for _ in range(5)]
        tasks = [take_turn.using(priority=priority).task(number) for number, priority in enumerate(priorities)]
        await persistently(lambda: app.client.tasks.submit(tasks))
        doomed = asyncio.create_task(Worker(app, [BACKLOG], concurrency=1, prefetch=2).run())
        await asyncio.wait([doomed])
        with suppress(TaskFailed):
            await app.handle(tasks[started[0]].id).result()
        await Worker(app, [BACKLOG], concurrency=1, until_empty=True).run()
        is_ordered = [priorities[number] for number in started] == sorted(priorities, reverse=True)
        self.expect(is_ordered, f"tasks have not started by priority\n{priorities} in the order {started}")
