"""Stores the data that Django's `TaskResult` needs but a kvstore task does not have.

The task's payload contains an `Enqueued`. Each attempt writes a `Run` to a key of its own, so that an attempt on a lost
worker cannot overwrite a later one. When the task completes, the runs are moved from those keys into its result.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import SuspiciousOperation
from django.utils.module_loading import import_string

from kvstore.client import txn
from kvstore.client.types import GetResult
from kvstore.contrib.django.api import base
from kvstore.tasks.parameters import Parameters

# The name of the keyword argument that carries `Enqueued`. Otherwise the payload has kvstore's usual format, so kvctl
# and schedules can submit Django's tasks too.
ENQUEUED: Final = "django.tasks"
TRACEBACKS_MAX: Final = 20  # maximum number of tracebacks in a result, which must fit in one request


@dataclass(frozen=True, slots=True)
class Enqueued:
    """How Django enqueued a task. Times are Unix times. A field is None if the task function's default applies."""

    backend: str
    time: float | None = None
    queue: str | None = None
    priority: int | None = None
    run_after: float | None = None
    retries: float | None = None


@dataclass(frozen=True, slots=True)
class Run:
    """One attempt of a task. The last two fields are empty unless it has failed."""

    worker: str
    time: float
    exception_class: str = ""
    traceback: str = ""


def extract_enqueued(alias: str, payload_kwargs: Mapping[str, Any]) -> tuple[Enqueued, dict[str, Any]]:
    """Split keyword arguments into `Enqueued` and the task's own. `alias` is the backend if `Enqueued` is absent."""
    kwargs = dict(payload_kwargs)
    return Enqueued(**kwargs.pop(ENQUEUED, {"backend": alias})), kwargs


def find_task(path: str, *, name_in_error: str) -> base.Task[..., Any]:
    """Import a task. Anything but a `Task` is rejected, so that queue writers cannot run arbitrary functions."""
    task = import_string(path)
    if not isinstance(task, base.Task):
        raise SuspiciousOperation(f"Task {name_in_error} does not point to a Task ({path})")
    return task


def check_numbers(task: base.Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise `ChangedData` if an argument has text where the task's function declares a number or a container."""
    context = [None] if task.takes_context else []
    if problem := parameters_of(task.func).misplaced_text(task.module_path, [*context, *args], kwargs):
        txn._refuse_changed_data(problem)


@lru_cache(maxsize=1024)
def parameters_of(function: Callable[..., Any]) -> Parameters:
    return Parameters(function)


def read_runs(stored: GetResult) -> list[Run]:
    return [Run(**json.loads(kv.value)) for kv in stored.kvs]


def shortened(runs: Sequence[Run]) -> list[Run]:
    """Replace the tracebacks of all but the last `TRACEBACKS_MAX` runs with a note."""
    kept = list(runs)
    for index, run in enumerate(runs[:-TRACEBACKS_MAX]):
        if run.traceback:
            kept[index] = replace(run, traceback="(traceback not kept)")
    return kept


def as_enqueued(task: base.Task[..., Any], enqueued: Enqueued) -> base.Task[..., Any]:
    return task.using(
        backend=enqueued.backend,
        queue_name=enqueued.queue,
        priority=enqueued.priority,
        run_after=to_datetime(enqueued.run_after),
    )


def task_result(
    task: base.Task[..., Any],
    *,
    id_: str,
    enqueued: Enqueued,
    args: Sequence[Any],
    kwargs: dict[str, Any],
    runs: Sequence[Run] = (),
    status: str = "READY",
    finished: float | None = None,
    value: object = None,
) -> base.TaskResult[Any]:
    # The times of enqueuing, starting and finishing come from different machines' clocks. Keep them in order by raising
    # each to at least the previous one.
    times = [max(run.time, enqueued.time or 0) for run in runs]
    if finished is not None:
        finished = max([finished, *times])

    result: base.TaskResult[Any] = base.TaskResult(
        task=task,
        id=id_,
        status=base.TaskResultStatus(status),
        enqueued_at=to_datetime(enqueued.time),
        started_at=to_datetime(times[0]) if runs else None,
        last_attempted_at=to_datetime(max(times, default=None)),
        finished_at=to_datetime(finished),
        args=list(args),
        kwargs=kwargs,
        backend=enqueued.backend,
        errors=[
            base.TaskError(exception_class_path=run.exception_class, traceback=run.traceback)
            for run in runs
            if run.exception_class
        ],
        worker_ids=[run.worker for run in runs],
    )
    object.__setattr__(result, "_return_value", value)  # as Django's own backends do
    return result


def class_path(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def to_datetime(seconds: float | None) -> datetime | None:
    if seconds is None:
        return None
    zone = UTC if settings.USE_TZ else None
    return datetime.fromtimestamp(seconds, zone)
