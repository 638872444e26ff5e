"""Reads a task from the cluster, and presents it as Django's `TaskResult`.

A `Run` is the record of one attempt. Each has a key of its own until the task is done. From then on they are in the
task's result, which is `{"value": RETURN_VALUE, "runs": [RUN, ...]}`.
"""

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from django.core.exceptions import SuspiciousOperation

from kvstore.client.errors import InvalidRequest, NotFound
from kvstore.client.tasks import TaskInfo
from kvstore.client.tasks.django_errors import django_prefix
from kvstore.contrib.django import records
from kvstore.contrib.django.api import base, exceptions
from kvstore.contrib.django.options import Options
from kvstore.contrib.django.records import Run
from kvstore.contrib.errors import also_as
from kvstore.tasks.errors import TaskCancelled, TaskFailed

FINISHED: Final = {"done": "SUCCESSFUL", "failed": "FAILED", "cancelled": "FAILED"}  # Django's status for each state


class StoredTask(NamedTuple):
    info: TaskInfo
    runs: list[Run]  # those that have keys of their own


async def read_task(options: Options, id_: str) -> StoredTask:
    """Read a task and the records of its attempts, or raise Django's `TaskResultDoesNotExist`."""
    client = options.client
    try:
        info = await client.tasks.get(id_)
        if info.state == "done":
            return StoredTask(info, runs=[])

        stored_runs = await client.get(django_prefix(id_, options.prefix), prefix=True)
        runs = records.read_runs(stored_runs)
        if runs or not info.attempt:
            return StoredTask(info, runs)

        # There was an attempt, but it has no record. The task may have completed between the two reads.
        newer = await client.tasks.get(id_)
        return StoredTask(newer if newer.state == "done" else info, runs=[])
    except NotFound, InvalidRequest, UnicodeError:
        raise exceptions.TaskResultDoesNotExist(id_) from None


def build_result(alias: str, stored: StoredTask) -> base.TaskResult[Any]:
    """Import the task's code, and decode its arguments and outcome. `alias` names the backend that has read it."""
    info = stored.info
    try:
        task = records.find_task(info.name, name_in_error=info.id)
        args, payload_kwargs = json.loads(info.payload or b"[[], {}]")
    except (ImportError, SuspiciousOperation, TypeError, ValueError) as error:
        if _is_from_django(info):
            raise  # the task exists but its code is missing, so "does not exist" would mislead
        raise also_as(exceptions.TaskResultDoesNotExist, error) from error

    enqueued, kwargs = records.extract_enqueued(alias, payload_kwargs)
    value, runs = _value_and_runs(stored)
    result = records.task_result(
        records.as_enqueued(task, enqueued),
        id_=info.id,
        enqueued=enqueued,
        args=args,
        kwargs=kwargs,
        runs=runs,
        status=_status(info, runs),
        finished=info.time_ms / 1000 if info.state in FINISHED else None,
        value=value,
    )
    result.errors.extend(_unrecorded_errors(info, runs))
    return result


def _is_from_django(info: TaskInfo) -> bool:
    """Search the payload for the argument that Django adds. Another program's payload may not even be JSON."""
    return f'"{records.ENQUEUED}":'.encode() in info.payload


def _value_and_runs(stored: StoredTask) -> tuple[object, list[Run]]:
    if stored.info.state != "done":
        return None, stored.runs
    result = json.loads(stored.info.result)
    return result["value"], [Run(**run) for run in result["runs"]]


def _unrecorded_errors(info: TaskInfo, runs: Sequence[Run]) -> list[base.TaskError]:
    """Return the error of a task that has ended without raising an exception, as after a timeout."""
    if info.state == "cancelled":
        return [_error(TaskCancelled, "the task was cancelled")]
    has_exception = runs and runs[-1].exception_class
    if info.state == "failed" and not has_exception:
        return [_error(TaskFailed, info.error)]
    return []


def _status(info: TaskInfo, runs: Sequence[Run]) -> str:
    """Return Django's status. A task that is assigned to a worker counts as READY until its function starts."""
    if info.state == "running" and runs:
        return "RUNNING"
    return FINISHED.get(info.state, "READY")


def _error(kind: type[Exception], text: str) -> base.TaskError:
    return base.TaskError(exception_class_path=records.class_path(kind), traceback=text)
