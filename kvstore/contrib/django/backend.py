"""The task backend, which enqueues tasks and reads their results.

Here a `task` is Django's object, a `message` is the kvstore task that carries it, and a `Run` records one attempt.
"""

import json
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, Final, TypeVar

from asgiref.sync import sync_to_async
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured, SuspiciousOperation
from django.utils import timezone

from kvstore.client.blocking import loop_thread
from kvstore.client.durations import DURATION_SECONDS_MAX, InvalidOption
from kvstore.client.errors import ClientError, InvalidRequest, NotFound, RequestTooLarge
from kvstore.client.tasks import TaskInfo
from kvstore.client.tasks.django_errors import django_prefix
from kvstore.contrib.django import records
from kvstore.contrib.django.api import (
    BaseTaskBackend,
    InvalidTask,
    base,
    exceptions,
    normalize_json,
    signals,
    task_backends,
)
from kvstore.contrib.django.options import Options
from kvstore.contrib.django.records import Enqueued, Run
from kvstore.contrib.django.transactions import defer_until_commit
from kvstore.contrib.errors import also_as
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.app import App
from kvstore.tasks.errors import TaskCancelled, TaskFailed
from kvstore.tasks.function import make_task
from kvstore.tasks.options import task_template

T = TypeVar("T")

APP: Final = "kvstore.contrib.django"
FINISHED: Final = {"done": "SUCCESSFUL", "failed": "FAILED", "cancelled": "FAILED"}  # Django's status for each state


class KvstoreBackend(BaseTaskBackend):
    """Stores Django's tasks in kvstore's queues. `manage.py kvstore_worker` runs them.

    Even the asynchronous methods run on the client's background event loop. The caller's loop would need a new
    connection each time, because under WSGI each asynchronous view gets a new loop.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @cached_property
    def settings(self) -> Options:
        """The checked OPTIONS. They are read on first use, so that `check` can report a mistake in them."""
        return Options(self.alias, self.options)

    def validate_task(self, task: "base.Task[..., Any]") -> None:
        # Django documents that `run_after` may be a timedelta, but its own validation fails on one.
        super().validate_task(_with_absolute_time(task))

    def enqueue(
        self, task: "base.Task[..., T]", args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> "base.TaskResult[T]":
        message, result = self._prepare(task, args, kwargs)
        send = partial(self._send, message, result)
        is_deferred = self.settings.enqueue_on_commit and defer_until_commit(send)
        if not is_deferred:
            send()
        return result

    async def aenqueue(
        self, task: "base.Task[..., T]", args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> "base.TaskResult[T]":
        message, result = self._prepare(task, args, kwargs)
        send = partial(self._send, message, result)
        # A transaction belongs to the thread that runs this coroutine's queries.
        if self.settings.enqueue_on_commit and await sync_to_async(defer_until_commit)(send):
            return result
        await loop_thread().run_async(self._submit(message))
        await signals.task_enqueued.asend(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> "base.TaskResult[Any]":
        return self._build_result(*loop_thread().run(self._read(str(result_id))))

    async def aget_result(self, result_id: str) -> "base.TaskResult[Any]":
        return self._build_result(*await loop_thread().run_async(self._read(str(result_id))))

    def check(self, **kwargs: Any) -> list[Any]:
        """Report mistakes in the settings, without connecting to the cluster."""
        problems = []
        if not apps.is_installed(APP):
            hint = f"Add {APP!r} to INSTALLED_APPS."
            problems.append(checks.Error("The command kvstore_worker is not installed.", hint=hint, id="kvstore.E001"))
        try:
            options = Options(self.alias, self.options)
            self._declare_schedules(options.new_app())  # only to validate them
            for other in task_backends.all():
                if not isinstance(other, KvstoreBackend):
                    continue
                if self._shares_queues_with(other) and options.conflicts_with(other.settings):
                    text = f"TASKS[{self.alias!r}] and TASKS[{other.alias!r}] share queues, but not their 'prefix'."
                    problems.append(checks.Warning(text, hint="Results would lack their errors.", id="kvstore.W001"))
        except ImproperlyConfigured as error:
            problems.append(checks.Error(str(error), id="kvstore.E002"))
        for queue in self.queues:
            try:
                task_template("", {"queue": queue})  # validates the name
            except InvalidOption as error:
                problems.append(checks.Error(f"TASKS[{self.alias!r}]['QUEUES']: {error}", id="kvstore.E003"))
        return problems

    def _shares_queues_with(self, other: "KvstoreBackend") -> bool:
        if not self.queues or not other.queues:  # a backend without QUEUES accepts every queue
            return True
        return not set(self.queues).isdisjoint(other.queues)

    def _declare_schedules(self, app: App) -> None:
        for name, entry in self.settings.schedules.items():
            try:
                self._declare_schedule(app, name, dict(entry))
            except (ImportError, InvalidTask, SuspiciousOperation, TypeError, ValueError) as error:
                raise ImproperlyConfigured(
                    f"TASKS[{self.alias!r}]['OPTIONS']['schedules'][{name!r}]: {error}"
                ) from error

    def _declare_schedule(self, app: App, name: str, entry: dict[str, Any]) -> None:
        path = entry.pop("task", None)
        args = entry.pop("args", [])
        kwargs = dict(entry.pop("kwargs", {}))
        if not isinstance(path, str):
            raise TypeError("'task' must be the path of a task, such as 'shop.tasks.report'")
        if not isinstance(args, list | tuple):
            raise TypeError("'args' must be a list")
        if ("cron" in entry) == ("every" in entry):
            raise ValueError("give either 'cron' or 'every'")
        message = self._build_message(records.find_task(path, name), args, kwargs, enqueued_at=None)
        app.declare_schedule(name, message, **entry)

    def _prepare(
        self, task: "base.Task[..., T]", args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> "tuple[Task, base.TaskResult[T]]":
        """Return the message to submit, and a result that shows the arguments as a worker will decode them."""
        task = _with_absolute_time(task)
        message = self._build_message(task, args, kwargs, enqueued_at=time.time())
        stored_args, keywords = json.loads(message.payload)
        enqueued, stored_kwargs = records.split(self.alias, keywords)
        return message, records.task_result(task, message.id, enqueued, stored_args, stored_kwargs)

    def _build_message(
        self, task: "base.Task[..., Any]", args: Sequence[Any], kwargs: Mapping[str, Any], enqueued_at: float | None
    ) -> Task:
        self.validate_task(task)
        options = self.settings.task.copy()
        priority = int(task.priority)
        options["queue"] = task.queue_name
        options["priority"] = priority - base.TASK_MIN_PRIORITY  # Django's may be negative, and kvstore's start at 0

        run_after = None
        if task.run_after is not None:
            run_after = task.run_after.timestamp()
            if run_after > DURATION_SECONDS_MAX:
                problem = f"run_after must be before December 2069, not {task.run_after}"
                raise also_as(InvalidTask, InvalidOption(problem))
            if run_after > time.time():
                options["start_time"] = math.ceil(1000 * run_after) / 1000  # rounded up, so it never starts early

        enqueued = Enqueued(self.alias, enqueued_at, task.queue_name, priority, run_after, options.get("retries"))
        keywords = {**normalize_json(kwargs), records.ENQUEUED: asdict(enqueued)}
        try:
            return make_task(task.module_path, normalize_json(args), keywords, options)
        except InvalidRequest as error:
            raise also_as(InvalidTask, error) from None

    def _send(self, message: Task, result: "base.TaskResult[Any]") -> None:
        try:
            loop_thread().run(self._submit(message))
        except ClientError as error:  # after a commit, the traceback does not lead to the call of `enqueue`
            error.add_note(f"while enqueuing the task {message.name} with the id {message.id}")
            raise
        signals.task_enqueued.send(type(self), task_result=result)

    async def _submit(self, message: Task) -> None:
        try:
            await self.settings.client.tasks.submit([message])
        except RequestTooLarge as error:
            raise also_as(InvalidTask, error) from None

    async def _read(self, id_: str) -> tuple[TaskInfo, list[Run]]:
        """Return a task and the records of its attempts. A completed task has these records in its result instead."""
        client = self.settings.client
        runs = []
        try:
            info = await client.tasks.get(id_)
            if info.state != "done":
                runs = records.read_runs(await client.get(django_prefix(id_, self.settings.prefix), prefix=True))
                if info.attempt and not runs:  # completing between the two reads deletes the records of the attempts
                    newer = await client.tasks.get(id_)
                    if newer.state == "done":
                        info = newer
        except (NotFound, InvalidRequest, UnicodeError):
            raise exceptions.TaskResultDoesNotExist(id_) from None
        return info, runs

    def _build_result(self, info: TaskInfo, runs: list[Run]) -> "base.TaskResult[Any]":
        try:
            task = records.find_task(info.name, info.id)
            args, keywords = json.loads(info.payload or b"[[], {}]")
        except (ImportError, SuspiciousOperation, TypeError, ValueError) as error:
            if f'"{records.ENQUEUED}":'.encode() in info.payload:  # Django has enqueued it
                raise  # the task exists but its code is missing, so "does not exist" would mislead
            raise also_as(exceptions.TaskResultDoesNotExist, error) from error
        enqueued, kwargs = records.split(self.alias, keywords)
        value = None
        if info.state == "done":
            stored = json.loads(info.result)
            value = stored["value"]
            runs = [Run(**run) for run in stored["runs"]]

        status = _status(info, runs)
        finished = info.time_ms / 1000 if info.state in FINISHED else None
        task = records.as_enqueued(task, enqueued)
        result = records.task_result(task, info.id, enqueued, args, kwargs, runs, status, finished, value)

        has_exception = runs and runs[-1].exception_class  # an attempt that timed out, for example, has recorded none
        if info.state == "cancelled":
            result.errors.append(_error(TaskCancelled, "the task was cancelled"))
        elif info.state == "failed" and not has_exception:
            result.errors.append(_error(TaskFailed, info.error))
        return result


def _status(info: TaskInfo, runs: Sequence[Run]) -> str:
    """Return Django's status. A task that is assigned to a worker counts as READY until its function starts."""
    if info.state == "running" and runs:
        return "RUNNING"
    return FINISHED.get(info.state, "READY")


def _error(kind: type[Exception], text: str) -> "base.TaskError":
    return base.TaskError(exception_class_path=records.class_path(kind), traceback=text)


def _with_absolute_time(task: "base.Task[..., T]") -> "base.Task[..., T]":
    run_after: object = task.run_after
    return task.using(run_after=timezone.now() + run_after) if isinstance(run_after, timedelta) else task
