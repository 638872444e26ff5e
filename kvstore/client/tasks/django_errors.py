"""The keys in which the Django backend records a task's attempts. They are deleted together with the task."""

import re
from contextlib import suppress
from typing import Final
from urllib.parse import quote

from kvstore.client import txn as ops
from kvstore.client.calls import Calls
from kvstore.client.errors import PermissionDenied
from kvstore.client.logs import warn
from kvstore.client.tasks.records import TaskInfo
from kvstore.common.reserved import DJANGO_KEYS

_DJANGO_ATTEMPT_SUFFIX: Final = re.compile(rb"[0-9a-f]{16}")  # a fencing token, such as 00000000000004d2


def django_prefix(id_: str, root: str = DJANGO_KEYS) -> str:
    """Return the prefix under which the Django backend stores a key for each attempt of this task."""
    return f"{root}{quote(id_, safe='')}/"


def is_django_attempt(key: bytes, prefix: str) -> bool:
    return bool(_DJANGO_ATTEMPT_SUFFIX.fullmatch(key, pos=len(prefix)))


async def delete_django_errors(calls: Calls, task: TaskInfo, timeout: float | None) -> None:
    """Delete the keys in which the Django backend keeps the attempts of a task that has not succeeded."""
    has_failed_attempts = task.attempt > 0 and task.state != "done"
    may_be_django_task = "." in task.name and not task.is_workflow  # Django names a task by its import path
    if not (has_failed_attempts and may_be_django_task):
        return

    prefix = django_prefix(task.id)
    has_deleted = False
    # The task may not be Django's at all, so a user without access to Django's keys must get no error.
    with suppress(PermissionDenied):
        request = ops.get(prefix, prefix=True, keys_only=True)
        response = await calls.read(lambda e: e.kv.Range, request, timeout)
        for kv in response.kvs:
            if is_django_attempt(kv.key, prefix):
                await calls.mutate(lambda e: e.kv.DeleteRange, ops.delete(kv.key), timeout)
                has_deleted = True

    is_surely_django_task = b'"django.tasks":' in task.payload
    if is_surely_django_task and not has_deleted:
        where = f"under a `prefix` of its own, or the user may not delete {DJANGO_KEYS}"
        warn(f"the errors of a deleted Django task stay: they are {where}")
