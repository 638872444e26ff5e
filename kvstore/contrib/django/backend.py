"""The task backend, which enqueues tasks and reads their results."""

import json
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import timedelta
from functools import cached_property
from typing import Any, Final, TypeVar

from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured, SuspiciousOperation
from django.utils import timezone

from kvstore.client.blocking import loop_thread
from kvstore.client.durations import DURATION_SECONDS_MAX, InvalidOption
from kvstore.client.errors import InvalidRequest, NotFound, RequestTooLarge
from kvstore.client.tasks import TaskInfo
from kvstore.client.tasks.deleting import django_prefix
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
from kvstore.contrib.errors import also_as
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.errors import TaskCancelled, TaskFailed
from kvstore.tasks.function import make_task
from kvstore.tasks.options import task_template

T = TypeVar("T")

APP: Final = "kvstore.contrib.django"
FINISHED: Final = {"done": "SUCCESSFUL", "failed": "FAILED", "cancelled": "FAILED"}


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
        message = self._message(task := _with_absolute_time(task), args, kwargs)
        result = self._ready(task, loop_thread().run(self._submit(message)), message)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    async def aenqueue(
        self, task: "base.Task[..., T]", args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> "base.TaskResult[T]":
        message = self._message(task := _with_absolute_time(task), args, kwargs)
        result = self._ready(task, await loop_thread().run_async(self._submit(message)), message)
        await signals.task_enqueued.asend(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> "base.TaskResult[Any]":
        return self._result(*loop_thread().run(self._read(str(result_id))))

    async def aget_result(self, result_id: str) -> "base.TaskResult[Any]":
        return self._result(*await loop_thread().run_async(self._read(str(result_id))))

    def check(self, **kwargs: Any) -> list[Any]:
        """Report mistakes in the settings, without connecting to the cluster."""
        found = []
        if not apps.is_installed(APP):
            hint = f"Add {APP!r} to INSTALLED_APPS."
            found.append(checks.Error("The command kvstore_worker is not installed.", hint=hint, id="kvstore.E001"))
        try:
            own = Options(self.alias, self.options)
            for other in task_backends.all():
                shares_queues = not (self.queues and other.queues) or set(self.queues) & set(other.queues)
                if isinstance(other, KvstoreBackend) and shares_queues and own.conflicts_with(other.settings):
                    text = f"TASKS[{self.alias!r}] and TASKS[{other.alias!r}] share queues, but not their 'prefix'."
                    found.append(checks.Warning(text, hint="Results would lack their errors.", id="kvstore.W001"))
        except ImproperlyConfigured as error:
            found.append(checks.Error(str(error), id="kvstore.E002"))
        for queue in self.queues:
            try:
                task_template("", {"queue": queue})
            except InvalidOption as error:
                found.append(checks.Error(f"TASKS[{self.alias!r}]['QUEUES']: {error}", id="kvstore.E003"))
        return found

    def _message(self, task: "base.Task[..., Any]", args: Sequence[Any], kwargs: Mapping[str, Any]) -> Task:
        self.validate_task(task)
        options, priority = self.settings.task.copy(), int(task.priority)
        options["queue"], options["priority"] = task.queue_name, priority - base.TASK_MIN_PRIORITY
        run_after = None if task.run_after is None else task.run_after.timestamp()
        if run_after is not None and run_after > DURATION_SECONDS_MAX:
            raise also_as(InvalidTask, InvalidOption(f"run_after must be before December 2069, not {task.run_after}"))
        if run_after is not None and run_after > time.time():
            options["start_time"] = math.ceil(1000 * run_after) / 1000
        enqueued = Enqueued(self.alias, time.time(), task.queue_name, priority, run_after, options.get("retries"))
        keywords = {**normalize_json(kwargs), records.ENQUEUED: asdict(enqueued)}
        try:
            return make_task(task.module_path, normalize_json(args), keywords, options)
        except InvalidRequest as error:
            raise also_as(InvalidTask, error) from None

    async def _submit(self, message: Task) -> str:
        try:
            return (await self.settings.client.tasks.submit([message])).ids[0]
        except RequestTooLarge as error:
            raise also_as(InvalidTask, error) from None

    def _ready(self, task: "base.Task[..., T]", id_: str, message: Task) -> "base.TaskResult[T]":
        args, keywords = json.loads(message.payload)
        enqueued, kwargs = records.split(self.alias, keywords)
        return records.task_result(task, id_, enqueued, args, kwargs)

    async def _read(self, id_: str) -> tuple[TaskInfo, list[Run]]:
        client, runs = self.settings.client, []
        try:
            info = await client.tasks.get(id_)
            if info.state != "done":
                runs = records.read_runs(await client.get(django_prefix(id_, self.settings.prefix), prefix=True))
                if info.attempt and not runs and (again := await client.tasks.get(id_)).state == "done":
                    info = again  # the task completed between the two reads, which deleted its attempt records
        except (NotFound, InvalidRequest, UnicodeError):
            raise exceptions.TaskResultDoesNotExist(id_) from None
        return info, runs

    def _result(self, info: TaskInfo, runs: list[Run]) -> "base.TaskResult[Any]":
        try:
            task = records.find_task(info.name, info.id)
            args, keywords = json.loads(info.payload or b"[[], {}]")
        except (ImportError, SuspiciousOperation, TypeError, ValueError) as error:
            if f'"{records.ENQUEUED}":'.encode() in info.payload:
                raise  # the task exists but its code is missing, so "does not exist" would mislead
            raise also_as(exceptions.TaskResultDoesNotExist, error) from error
        enqueued, kwargs = records.split(self.alias, keywords)
        value = None
        if info.state == "done":
            stored = json.loads(info.result)
            value, runs = stored["value"], [Run(**run) for run in stored["runs"]]
        # A task that is assigned to a worker counts as READY until its function starts.
        status = FINISHED.get(info.state, "RUNNING" if info.state == "running" and runs else "READY")
        finished = info.time_ms / 1000 if info.state in FINISHED else None
        task = records.as_enqueued(task, enqueued)
        result = records.task_result(task, info.id, enqueued, args, kwargs, runs, status, finished, value)
        if info.state == "cancelled":
            result.errors.append(_error(TaskCancelled, "the task was cancelled"))
        # A failure without an exception, such as a timeout.
        elif info.state == "failed" and not (runs and runs[-1].exception_class):
            result.errors.append(_error(TaskFailed, info.error))
        return result


def _error(kind: type[Exception], text: str) -> "base.TaskError":
    return base.TaskError(exception_class_path=records.class_path(kind), traceback=text)


def _with_absolute_time(task: "base.Task[..., T]") -> "base.Task[..., T]":
    run_after: object = task.run_after
    return task.using(run_after=timezone.now() + run_after) if isinstance(run_after, timedelta) else task
