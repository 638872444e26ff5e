"""Builds the *message*, the kvstore task that carries a call of a Django task, for `enqueue` and for schedules.

Django's metadata, an `Enqueued`, travels as one more keyword argument. The payload of `report.enqueue(7, draft=True)`:

    [[7], {"draft": true, "django.tasks": {"backend": "default", "queue": "reports", ...}}]
"""

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final, Protocol

from django.core.exceptions import ImproperlyConfigured, SuspiciousOperation

from kvstore.client.durations import DURATION_SECONDS_MAX, InvalidOption
from kvstore.client.errors import InvalidRequest
from kvstore.contrib.django import records
from kvstore.contrib.django.api import InvalidTask, base, normalize_json
from kvstore.contrib.django.options import Options, check_json
from kvstore.contrib.django.records import Enqueued
from kvstore.contrib.errors import also_as
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.app import App
from kvstore.tasks.function import make_task

LATEST_START_TIME: Final = DURATION_SECONDS_MAX  # as a Unix time: 100 years after 1970


class Backend(Protocol):
    """What a message needs of `KvstoreBackend`."""

    @property
    def alias(self) -> str: ...
    @property
    def settings(self) -> Options: ...
    def validate_task(self, task: base.Task[..., Any]) -> None: ...


def build_message(
    backend: Backend,
    task: base.Task[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    enqueued_at: float | None,
) -> Task:
    """Build the message, or raise `InvalidTask`. That of a schedule has no `enqueued_at`."""
    backend.validate_task(task)
    task_options = backend.settings.task.copy()
    priority = int(task.priority)
    task_options["queue"] = task.queue_name
    task_options["priority"] = priority - base.TASK_MIN_PRIORITY  # Django's may be negative, and kvstore's start at 0

    run_after = _checked_run_after(task)
    if run_after is not None and run_after > time.time():
        task_options["start_time"] = math.ceil(1000 * run_after) / 1000  # rounded up, so it never starts early

    enqueued = Enqueued(
        backend=backend.alias,
        time=enqueued_at,
        queue=task.queue_name,
        priority=priority,
        run_after=run_after,
        retries=task_options.get("retries"),
    )
    args, kwargs = normalize_json(args), normalize_json(kwargs)
    payload_kwargs = {**kwargs, records.ENQUEUED: asdict(enqueued)}
    try:
        check_json([args, kwargs])
        records.check_numbers(task, args, kwargs)
        return make_task(task.module_path, args, payload_kwargs, task_options)
    except InvalidRequest as error:
        raise also_as(InvalidTask, error) from None


def _checked_run_after(task: base.Task[..., Any]) -> float | None:
    """Return the task's `run_after` as a Unix time, if it has one."""
    if task.run_after is None:
        return None
    run_after: float = task.run_after.timestamp()
    if run_after > LATEST_START_TIME:
        problem = f"run_after must be before December 2069, not {task.run_after}"
        raise also_as(InvalidTask, InvalidOption(problem))
    return run_after


def declare_schedules(backend: Backend, app: App) -> None:
    """Declare the backend's schedules on the app. Raises `ImproperlyConfigured` for an invalid one."""
    for name, entry in backend.settings.schedules.items():
        try:
            _declare_schedule(backend, app, name, dict(entry))
        except (ImportError, InvalidTask, SuspiciousOperation, TypeError, ValueError) as error:
            raise ImproperlyConfigured(
                f"TASKS[{backend.alias!r}]['OPTIONS']['schedules'][{name!r}]: {error}"
            ) from error


def _declare_schedule(backend: Backend, app: App, name: str, entry: dict[str, Any]) -> None:
    """Declare an entry such as `{"task": "shop.tasks.report", "args": ["sales"], "cron": "0 3 * * *"}`."""
    path = entry.pop("task", None)
    args = entry.pop("args", [])
    kwargs = dict(entry.pop("kwargs", {}))
    if not isinstance(path, str):
        raise TypeError("'task' must be the path of a task, such as 'shop.tasks.report'")
    if not isinstance(args, list | tuple):
        raise TypeError("'args' must be a list")
    if ("cron" in entry) == ("every" in entry):
        raise ValueError("give either 'cron' or 'every'")

    task = records.find_task(path, name_in_error=name)
    message = build_message(backend, task, args, kwargs, enqueued_at=None)
    app.declare_schedule(name, message, **entry)
