"""The low-level task API, `client.tasks`. `kvstore.tasks` is built on it.

Every call is idempotent and is retried until its deadline: the cluster deduplicates tasks by id and attempts by fencing
token.
"""

import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, final

from kvstore.client.calls import Calls
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.commits import require_features, txn_field, txn_result
from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.client.errors import NotFound, PreconditionFailed, Unimplemented
from kvstore.client.task_ids import is_generated, new_id, warn_if_reused
from kvstore.client.tasks.completions import CompletionBatcher
from kvstore.client.tasks.groups import PART_TASKS, submit_in_parts
from kvstore.client.tasks.work import WorkStream
from kvstore.client.types import TxnResult
from kvstore.common import levels
from kvstore.common.transactions import AnyTxn
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.tasks_pb2 import Task, TaskState

__all__ = [
    "Completed",
    "JournalEntry",
    "QueueInfo",
    "ScheduleInfo",
    "Submitted",
    "SubscriptionInfo",
    "TaskCalls",
    "TaskInfo",
    "WorkStream",
    "new_id",
    "state_name",
]


@dataclass(frozen=True, slots=True)
class Submitted:
    """The result of `TaskCalls.submit`."""

    ids: tuple[str, ...]  # empty if the transaction's comparisons failed
    repeated: bool  # the request was a duplicate
    txn: TxnResult | None
    duplicates: tuple[str, ...] = ()  # requested IDs of tasks skipped because their ID or unique key was taken


@dataclass(frozen=True, slots=True)
class Completed:
    """The result of `TaskCalls.complete`."""

    completed: bool  # False if the transaction's comparisons failed; the attempt is then still running
    txn: TxnResult | None
    duplicates: tuple[str, ...] = ()  # as in `Submitted`; empty after a retry or below feature level 4
    unread_signals: int = 0  # as in `TaskInfo`


@dataclass(frozen=True, slots=True)
class TaskInfo:
    """A task and its current state."""

    id: str
    queue: str
    name: str
    payload: bytes
    priority: int
    state: str  # "waiting", "delayed", "blocked", "running", "done", "failed" or "cancelled"
    attempt: int
    worker: int
    progress: str
    error: str
    result: bytes
    time_ms: int  # Unix time at which the task is due, or at which it finished
    then: str = ""  # the id of the final task of its group
    is_workflow: bool = False  # the task is a workflow run; while it is suspended, `progress` says what it waits for
    parent: str = ""  # the id of the workflow run that has started the task as its child
    status: bytes = b""  # what a workflow run has last passed to `set_status`, as JSON
    unread_signals: int = 0  # the signals that a workflow run had not received when it finished
    has_compensated: bool = False  # a workflow run that is failed or cancelled has compensated, or its child has

    @staticmethod
    def of(message: pb.TaskStatus) -> "TaskInfo":
        task = message.task
        return TaskInfo(
            id=task.id,
            queue=task.queue,
            name=task.name,
            payload=task.payload,
            priority=task.priority,
            state=state_name(message.state),
            attempt=message.attempt,
            worker=message.worker,
            progress=message.progress,
            error=message.error,
            result=message.result,
            time_ms=message.time_ms,
            then=task.then,
            is_workflow=task.is_workflow,
            parent=task.parent.id,
            status=message.status,
            unread_signals=message.unread_signals,
            has_compensated=message.has_compensated,
        )


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """One event of a workflow run. The workflow reference explains each kind."""

    number: int  # the position in the journal, from 1
    time_ms: int  # Unix time
    kind: str  # such as "step", "retry", "sleep", "wait", "signal", "child" or "child_end"
    key: str  # the same in all entries of one operation
    name: str  # the name of the step, signal or child
    data: bytes  # a result or a signal's value as JSON, or a child's id
    error: str
    wait: float | None  # the seconds of a sleep, a timeout or a backoff
    took: float  # the seconds for which a step has run
    state: str  # how a child has finished
    user: str  # who has sent a signal, or has cancelled or resumed the run

    @staticmethod
    def of(entry: pb.JournalEntry, offset_ms: int) -> "JournalEntry":
        return JournalEntry(
            number=entry.number,
            time_ms=entry.time_ms - offset_ms,
            kind=pb.JournalEntry.Kind.Name(entry.kind).lower(),
            key=entry.key,
            name=entry.name,
            data=entry.data,
            error=entry.error,
            wait=entry.wait_ms / 1000 if entry.HasField("wait_ms") else None,
            took=entry.took_ms / 1000,
            state=state_name(entry.state) if entry.state else "",
            user=entry.user,
        )


@dataclass(frozen=True, slots=True)
class QueueInfo:
    """A queue's limits and task counts. `dead` is the number of dead-lettered tasks."""

    name: str
    paused: bool
    concurrency: int  # the maximum number of running tasks, or 0 for no limit
    rate: float  # the maximum number of starts per second, or 0 for no limit
    waiting: int
    delayed: int
    running: int
    dead: int
    workers: int


@dataclass(frozen=True, slots=True)
class ScheduleInfo:
    """A schedule, which creates a recurring task."""

    name: str
    cron: str  # empty if the schedule has an interval
    every: float  # the interval in seconds, or 0 if the schedule has a cron expression
    time_zone: str
    queue: str
    task: str  # the task's name
    payload: bytes
    paused: bool
    may_overlap: bool
    next_ms: int  # Unix time of the next run, or 0 while the schedule is paused
    last_id: str  # the id of the most recent task
    skipped: int  # runs skipped because the previous task had not finished
    owner: str = ""  # the name of the app that has declared the schedule

    @staticmethod
    def of(message: pb.TaskSchedule) -> "ScheduleInfo":
        return ScheduleInfo(
            name=message.name,
            cron=message.cron,
            every=message.every_ms / 1000,
            time_zone=message.time_zone,
            queue=message.task.queue,
            task=message.task.name,
            payload=message.task.payload,
            paused=message.paused,
            may_overlap=message.may_overlap,
            next_ms=message.next_ms,
            last_id=message.last_id,
            skipped=message.skipped,
            owner=message.owner,
        )


@dataclass(frozen=True, slots=True)
class SubscriptionInfo:
    """A consumer group or an ordered subscription, and its backlog."""

    name: str
    topic: str  # a name or pattern; empty if the group reads the keys from `key` to `range_end`
    key: bytes
    range_end: bytes
    waiting: int  # unassigned messages; counts at most 1,000 queued plus 10,000 not yet queued
    running: int  # messages assigned to consumers
    delayed: int  # failed messages that wait for a retry
    parked: int  # the former name of `dead_letters`
    readers: int  # the former name of `consumers`
    revision: int  # the offset: messages up to this revision are processed or in the group's queue
    missed_revision: int  # unread messages before this revision were pruned; 0 if none were
    is_ordered: bool = False  # if True and only older clients have used it, its key range and `waiting` are unknown
    active_consumer: str = ""  # an ordered subscription's active subscriber: its host and process id, or its lease
    retries: int | None = None  # this field, `backoff` and `run_timeout` are None if they are not set
    backoff: float | None = None  # seconds
    run_timeout: float | None = None  # seconds

    @property
    def dead_letters(self) -> int:
        """The number of dead-lettered messages."""
        return self.parked

    @property
    def consumers(self) -> int:
        """The number of consumers in the group."""
        return self.readers

    @staticmethod
    def of(message: pb.Subscription) -> "SubscriptionInfo":
        queue = message.queue
        return SubscriptionInfo(
            name=message.name,
            topic=message.pattern,
            key=message.key,
            range_end=message.range_end,
            waiting=queue.waiting + message.unread,
            running=queue.running,
            delayed=queue.delayed,
            parked=queue.dead,
            readers=queue.workers,
            revision=message.place.revision,
            missed_revision=message.missed_revision,
            is_ordered=message.is_ordered,
            active_consumer=message.active_consumer,
            retries=message.retries if message.HasField("retries") else None,
            backoff=message.backoff_ms / 1000 or None,
            run_timeout=message.run_timeout_ms / 1000 or None,
        )


_COMPLETED: Final = Completed(True, None)
_PAUSE_TRIES: Final = 10  # attempts of `pause_schedule`, whose write fails if the schedule has changed or run


def state_name(state: "TaskState.ValueType") -> str:
    return TaskState.Name(state).lower()


def _first_entry(journal: Sequence[JournalEntry], step: str | int) -> int:
    """Return the number of the first entry of a step or a child, given its name or the number of any of its entries."""
    steps = [one for one in journal if one.kind in ("step", "retry", "child")]
    first = {one.key: one.number for one in reversed(steps)}
    found = sorted({first[one.key] for one in steps if step in (one.name, one.number)})
    if len(found) != 1:
        problem = f"several such steps; give one of the numbers {found[:20]}" if found else "no such step"
        raise InvalidOption(f"from_step is {step!r}, but the run's journal has {problem}")
    return found[0]


@final
class TaskCalls:
    """The low-level calls for tasks, queues, schedules and consumer groups, available as `client.tasks`."""

    def __init__(self, calls: Calls, pool: EndpointPool) -> None:
        self._calls = calls
        self._read = calls.read
        self._write = calls.repeat
        self._write_without_key = calls.repeat_without_key
        self._pool = pool
        self._completions = CompletionBatcher(calls)

    async def submit(
        self,
        tasks: Sequence[Task],
        txn: AnyTxn | None = None,
        *,
        timeout: float | None = None,
    ) -> Submitted:
        """Submit up to 1,000 tasks, atomically with `txn` if one is given. Tasks without an id are given one.

        A task whose id already exists is skipped. If all ids exist, the request counts as a retry and `txn` does not
        run. Nor does `txn` run if a task's unique key is taken.
        """
        await require_features(self._calls, tasks, txn, timeout)
        write = self._write_without_key if txn is None else self._write
        for task in tasks:
            if not task.id:
                task.id = new_id()
            # For these tasks the ID does not reliably identify a retry: the cluster may already have forgotten the ID,
            # or may report the retry as a duplicate task. So send an idempotency key.
            if task.unique_key or task.keep_ms or not is_generated(task.id):
                write = self._write
        request = pb.TaskSubmitRequest(tasks=tasks, **await self._field(txn, timeout))
        response = await write(lambda e: e.tasks.Submit, request, timeout)
        ids = tuple(response.ids[:])
        # Below feature level 4, the response does not list the duplicates.
        duplicates = [tasks[at].id for at in response.duplicates] or [
            task.id for task, id_ in zip(tasks, ids, strict=False) if response.repeated or not id_.endswith(task.id)
        ]
        return Submitted(ids, response.repeated, None if txn is None else txn_result(response), tuple(duplicates))

    async def _field(self, txn: AnyTxn | None, timeout: float | None) -> dict[str, Any]:
        if isinstance(txn, KeysTxnRequest):
            await self._calls.require_level(levels.TRANSACTIONS, "TTLs and increments together with tasks", timeout)
        return txn_field(txn)

    async def submit_group(
        self, tasks: Sequence[Task], last: Task, *, part_tasks: int = PART_TASKS, timeout: float | None = None
    ) -> str:
        """Submit a group atomically: `tasks`, and the final task `last`, which waits for them. Returns its id.

        part_tasks: the maximum number of tasks in one request. `timeout` applies to each request.
        """
        return (await self._submit_group(tasks, last, part_tasks, timeout))[0]

    async def _submit_group(
        self, tasks: Sequence[Task], last: Task, part_tasks: int, timeout: float | None
    ) -> tuple[str, bool]:
        if any(task.unique_key for task in (last, *tasks)):
            raise InvalidOption("a task of a group cannot have a unique key: if it were skipped, the group would hang")
        last.id, last.waits_for = last.id or new_id(), len(tasks)
        last.allow_failures &= bool(tasks)  # the final task of an empty group is an ordinary task
        for task in tasks:
            task.id, task.then = task.id or new_id(), last.id
        if len({task.id for task in (last, *tasks)}) <= len(tasks):
            raise InvalidOption("two tasks of the group have the same id")
        await require_features(self._calls, (last, *tasks), None, timeout)
        send = partial(self._write, lambda e: e.tasks.Submit, timeout=timeout)
        return await submit_in_parts(send, [last, *tasks], part_tasks)

    async def complete(
        self,
        id_: str,
        token: int,
        result: bytes = b"",
        txn: AnyTxn | None = None,
        tasks: Sequence[Task] = (),
        *,
        received_signals: int | None = None,
        took_ms: int | None = None,
        timeout: float | None = None,
    ) -> Completed:
        """Complete an attempt, atomically with its writes (`txn`) and follow-up `tasks`.

        Raises `StaleAttempt` if `token` is no longer the task's current fencing token.

        received_signals: for workflow runs, as in `TaskCompleteRequest`.
        took_ms: how long the attempt has run. By default, its time counts from its assignment.
        """
        if txn is None and not tasks:
            request = pb.TaskCompleteRequest(
                id=id_, token=token, result=result, received_signals=received_signals, took_ms=took_ms
            )
            unread = (await self._completions.complete(request, timeout)).unread_signals
            return Completed(True, None, (), unread) if unread else _COMPLETED  # no comparison can have failed
        await require_features(self._calls, tasks, txn, timeout)
        for task in tasks:
            task.id = task.id or new_id()
        request = pb.TaskCompleteRequest(
            id=id_,
            token=token,
            result=result,
            tasks=tasks,
            received_signals=received_signals,
            took_ms=took_ms,
            **await self._field(txn, timeout),
        )
        # A transaction with a failure branch needs an idempotency key. That branch does not complete the attempt, so a
        # retry would still be accepted, and would run the branch again.
        if txn is not None and txn.failure:
            response = await self._write(lambda e: e.tasks.Complete, request, timeout)
        else:
            response = await self._completions.complete(request, timeout)
        duplicates = [tasks[at] for at in response.duplicates]
        warn_if_reused(duplicates)
        ids = tuple(task.id for task in duplicates)
        return Completed(response.completed, txn_result(response), ids, response.unread_signals)

    async def complete_many(self, attempts: Sequence[tuple[str, int]]) -> None:
        """Complete up to 1,000 attempts without writes, given as (id, token). Stale attempts are skipped."""
        request = pb.TaskCompleteManyRequest(is_ack=True)
        for id_, token in attempts:
            request.attempts.add(id=id_, token=token)
        with suppress(Unimplemented):  # the member predates CompleteMany
            response = await self._write_without_key(lambda e: e.tasks.CompleteMany, request, None)
            attempts = [one for one, found in zip(attempts, response.attempts, strict=False) if found.code]
        for id_, token in attempts:
            with suppress(PreconditionFailed):
                await self.complete(id_, token)

    async def fail(
        self,
        id_: str,
        token: int,
        error: str = "",
        *,
        is_final: bool = False,
        is_released: bool = False,
        is_leaving: bool = False,
        delay: float | None = None,
        is_cancelled: bool = False,
        suspension: pb.Suspension | None = None,
        took_ms: int | None = None,
        timeout: float | None = None,
    ) -> str:
        """Report a failed attempt and return the task's new state.

        is_final: dead-letter the task without further retries.
        is_released: return the task to its queue without counting the attempt.
        is_leaving: assign no more tasks to this worker.
        delay: the seconds until the next attempt, instead of the backoff. A released task then shows `error`.
        is_cancelled, suspension: for workflow runs, as in `TaskFailRequest`.
        took_ms: as in `complete`.
        """
        request = pb.TaskFailRequest(id=id_, token=token, error=error, suspension=suspension, is_cancelled=is_cancelled)
        request.is_final, request.is_released, request.is_leaving = is_final, is_released, is_leaving
        if took_ms is not None:
            request.took_ms = took_ms
        if delay is not None:
            request.delay_ms = max(round(delay * 1000), 0)
        return state_name((await self._write(lambda e: e.tasks.Fail, request, timeout)).state)

    async def cancel(self, id_: str, *, force: bool = False, timeout: float | None = None) -> str:
        """Cancel a task and return its state, which stays "running" until its worker has stopped it.

        force: stop a workflow run without letting it compensate or cancel its children.
        """
        request = pb.TaskCancelRequest(id=id_, force=force)
        return state_name((await self._write(lambda e: e.tasks.Cancel, request, timeout)).state)

    async def journal(self, id_: str, *, timeout: float | None = None) -> list[JournalEntry]:
        """Return the journal of a workflow run: its steps, waits, signals and children, in order."""
        found: list[JournalEntry] = []
        more = True
        while more:
            page = await self._journal_page(id_, found[-1].number if found else 0, timeout)
            found += [JournalEntry.of(entry, page.offset_ms) for entry in page.entries]
            more = page.more
        return found

    async def _journal_page(self, id_: str, after: int, timeout: float | None = None) -> pb.TaskJournalResponse:
        return await self._read(lambda e: e.tasks.Journal, pb.TaskJournalRequest(id=id_, after=after), timeout)

    async def _checkpoint(self, request: pb.TaskCompleteRequest) -> pb.TaskCompleteResponse:
        if request.checkpoint.is_status:
            await self._calls.require_level(levels.RUN_STATUS, "set_status", None)
        if request.checkpoint.drop:
            return await self._write_without_key(lambda e: e.tasks.Complete, request, None)
        return await self._completions.complete(request, None)

    async def dismiss(self, id_: str, *, timeout: float | None = None) -> None:
        """Delete a failed or cancelled task. Raises `PreconditionFailed` for a task in any other state.

        If the task belongs to an unfinished group, it is marked as "cancelled" instead of being deleted.
        """
        await self._calls.require_level(levels.TRANSACTIONS, "dismiss", timeout)
        await self._write(lambda e: e.tasks.Cancel, pb.TaskCancelRequest(id=id_, dismiss=True), timeout)

    async def retry(
        self, id_: str, *, from_step: str | int | None = None, confirmed: bool = False, timeout: float | None = None
    ) -> None:
        """Requeue a failed or cancelled task. A workflow run resumes from the step at which it failed.

        from_step: the name or the journal number of a step or a child. It runs again, and so does all that the workflow
            run has begun after it. The run may also be done.
        confirmed: do not warn if the run has compensated. Resuming a run does not undo its compensation.
        """
        request = pb.TaskRetryRequest(id=id_)
        if from_step is not None:
            await self._calls.require_level(levels.RUN_STATUS, "from_step", timeout)
            request.from_entry = _first_entry(await self.journal(id_, timeout=timeout), from_step)
        if (await self._write(lambda e: e.tasks.Retry, request, timeout)).has_compensated and not confirmed:
            warnings.warn(f"the run {id_} was resumed although it has compensated; that is not undone", stacklevel=2)

    async def get(self, id_: str, *, wait: bool = False, timeout: float | None = None) -> TaskInfo:
        """Return a task. With `wait`, first wait up to ten seconds for it to finish."""
        request = pb.TaskGetRequest(id=id_, wait=wait)
        return TaskInfo.of((await self._read(lambda e: e.tasks.Get, request, timeout)).status)

    async def _definition(self, id_: str) -> Task:
        response: pb.TaskGetResponse = await self._read(lambda e: e.tasks.Get, pb.TaskGetRequest(id=id_), None)
        return response.status.task

    async def find(
        self,
        queue: str = "",
        state: str = "",
        *,
        prefix: str = "",
        limit: int = 100,
        after: str = "",
        timeout: float | None = None,
    ) -> tuple[list[TaskInfo], str]:
        """Return a page of tasks in id order, and the `after` value for the next page ("" after the last page).

        queue, state: return only tasks in this queue or state.
        prefix: return only tasks whose id starts with this text.
        """
        # "dead" is accepted to match `QueueInfo.dead`.
        name = "FAILED" if state == "dead" else (state or "unknown").upper()
        if name not in TaskState.keys():  # noqa: SIM118 (it is not a dictionary)
            raise InvalidOption(f"state must be one of {', '.join(TaskState.keys()[1:]).lower()}, not {state!r}")
        wanted = TaskState.Value(name)
        request = pb.TaskListRequest(queue=queue, state=wanted, after=after, limit=limit, prefix=prefix)
        response = await self._read(lambda e: e.tasks.List, request, timeout)
        return [TaskInfo.of(one) for one in response.tasks], response.after if response.more else ""

    async def queues(self, *names: str, timeout: float | None = None) -> list[QueueInfo]:
        """Return all queues, or those of `names` that exist, with their limits and task counts."""
        response = await self._read(lambda e: e.tasks.Queues, pb.TaskQueuesRequest(names=names), timeout)
        return [
            QueueInfo(
                name=one.name,
                paused=one.paused,
                concurrency=one.concurrency,
                rate=one.rate,
                waiting=one.waiting,
                delayed=one.delayed,
                running=one.running,
                dead=one.dead,
                workers=one.workers,
            )
            for one in response.queues
            if not names or one.name in names  # an older member ignores `names` and returns all queues
        ]

    async def set_queue(
        self,
        name: str,
        *,
        paused: bool | None = None,
        concurrency: int | None = None,
        rate: float | None = None,
        timeout: float | None = None,
    ) -> None:
        """Pause a queue or change its limits. A limit of 0 means no limit, and omitted settings are unchanged."""
        if concurrency is not None and not (isinstance(concurrency, int) and 0 <= concurrency < 2**32):
            raise InvalidOption(f"concurrency must be a whole number of tasks, or 0 for no limit, not {concurrency!r}")
        if isinstance(rate, str):
            raise InvalidOption(f"rate must be a number of starts per second, not {rate!r}")
        request = pb.TaskSetQueueRequest(name=name, paused=paused, concurrency=concurrency, rate=rate)
        await self._write(lambda e: e.tasks.SetQueue, request, timeout)

    async def schedules(self, *, name: str = "", owner: str = "", timeout: float | None = None) -> list[ScheduleInfo]:
        """Return all schedules, the one with this `name`, or those that the app named `owner` has declared."""
        return [ScheduleInfo.of(one) for one in await self._schedules(name, owner, timeout)]

    async def _schedules(self, name: str, owner: str, timeout: float | None) -> list[pb.TaskSchedule]:
        await self._require_owners(owner, timeout)
        found: list[pb.TaskSchedule] = []
        more = True
        while more:
            request = pb.TaskSchedulesRequest(after=found[-1].name if found else "", name=name, owner=owner)
            response = await self._read(lambda e: e.tasks.Schedules, request, timeout)
            found += response.schedules
            more = response.more
        return [one for one in found if name in ("", one.name)]  # an older member ignores `name`

    async def _require_owners(self, owner: str, timeout: float | None) -> None:
        if owner:
            await self._calls.require_level(levels.TRANSACTIONS, "declared schedules", timeout)

    async def pause_schedule(self, name: str, paused: bool = True, *, timeout: float | None = None) -> None:
        """Pause or resume a schedule, and change nothing else. Raises `NotFound` if it does not exist."""
        await self._calls.require_level(levels.TRANSACTIONS, "pause_schedule", timeout)
        for tries_left in reversed(range(_PAUSE_TRIES)):
            schedule = next((one for one in await self._schedules(name, "", timeout) if one.name == name), None)
            if schedule is None:
                raise NotFound("kvstore: there is no such schedule")
            schedule.paused = paused
            request = pb.TaskSetScheduleRequest(schedule=schedule, if_timer=schedule.timer)
            try:
                await self._write(lambda e: e.tasks.SetSchedule, request, timeout)
                return
            except PreconditionFailed:
                if not tries_left:
                    raise

    async def set_schedule(
        self,
        name: str,
        task: Task,
        *,
        cron: str = "",
        every: Duration = 0,
        time_zone: str = "",
        paused: bool = False,
        may_overlap: bool = False,
        owner: str = "",
        timeout: float | None = None,
    ) -> None:
        """Create or replace a schedule that submits `task` repeatedly. An unchanged schedule keeps its next time.

        cron, time_zone: a cron expression (minute hour day month weekday) and its time zone, by default UTC.
        every: an interval in seconds or as a `timedelta`, instead of `cron`.
        may_overlap: submit the task even if the previous run has not finished.
        owner: the app that declares the schedule. An existing schedule must have this owner, and stays paused
            if it is paused.
        """
        if not isinstance(task, Task):
            raise InvalidOption(f"task must be a Task, such as report.task('sales'), not {task!r:.200}")
        for option, text in (("name", name), ("cron", cron), ("time_zone", time_zone)):
            if not isinstance(text, str | None):
                raise InvalidOption(f"{option} must be text, not {text!r}")
        for option, flag in (("paused", paused), ("may_overlap", may_overlap)):
            if flag not in (True, False, None):
                raise InvalidOption(f"{option} must be True or False, not {flag!r}")
        schedule = pb.TaskSchedule(
            name=name,
            cron=cron,
            every_ms=duration_ms("every", every),
            time_zone=time_zone,
            task=task,
            paused=paused,
            may_overlap=may_overlap,
        )
        schedule.task.id = ""  # each run gets its own id
        await require_features(self._calls, [task], None, timeout)
        await self._require_owners(owner, timeout)
        request = pb.TaskSetScheduleRequest(schedule=schedule, owner=owner)
        await self._write(lambda e: e.tasks.SetSchedule, request, timeout)

    async def delete_schedule(self, name: str, *, owner: str = "", timeout: float | None = None) -> None:
        """Delete a schedule, but not the tasks that it has created. Raises `NotFound` if it does not exist.

        owner: raise `PreconditionFailed` unless the app of this name has declared the schedule.
        """
        await self._require_owners(owner, timeout)
        request = pb.TaskDeleteScheduleRequest(name=name, owner=owner)
        await self._write(lambda e: e.tasks.DeleteSchedule, request, timeout)

    async def subscriptions(self, *, timeout: float | None = None) -> list[SubscriptionInfo]:
        """Return all consumer groups and ordered subscriptions."""
        found: list[SubscriptionInfo] = []
        more = True
        while more:
            request = pb.TaskSubscriptionsRequest(after=found[-1].name if found else "")
            response = await self._read(lambda e: e.tasks.Subscriptions, request, timeout)
            found += map(SubscriptionInfo.of, response.subscriptions)
            more = response.more
        return found

    async def set_subscription(self, request: pb.TaskSetSubscriptionRequest, *, timeout: float | None = None) -> None:
        """Send the request behind `Client.consume` and `Client.set_subscription`.

        Raises `PreconditionFailed` if the request has `keep` set and the existing subscription reads other keys.
        """
        await self._write(lambda e: e.tasks.SetSubscription, request, timeout)

    async def delete_subscription(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a subscription with its backlog and dead letters. The messages stay in their topic.

        Raises `NotFound` if the subscription does not exist.
        """
        await self._write(lambda e: e.tasks.DeleteSubscription, pb.TaskDeleteSubscriptionRequest(name=name), timeout)

    def work(self, worker: int, queues: Sequence[str], capacity: int, *, reports_starts: bool = False) -> WorkStream:
        """Return a stream of attempts for a worker. `worker` is the id of a lease that the caller keeps alive.

        reports_starts: the caller calls `WorkStream.start` before each attempt. Timeouts then count from that call.
            If the worker is lost, only the attempts whose start the cluster has stored count against their retries.
        """
        return WorkStream(self._pool, worker, queues, capacity, reports_starts=reports_starts)
