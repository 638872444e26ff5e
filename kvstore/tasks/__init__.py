"""Task queues: functions that run on workers, with writes that commit together with the task's completion.

    app = App()

    @app.task(queue="images", retries=5)
    def thumbnail(name: str) -> int:
        data = make_thumbnail(name)
        current().put(f"thumbnails/{name}", data)
        return len(data)

    handle = await app.submit(thumbnail, "cat.png")
    print(await handle.result())

`kvstore worker module:app` runs the tasks. Execution is at-least-once, so side effects must be idempotent. The writes
made through `current()` are committed exactly once.
"""

import sys

from kvstore.client.durations import InvalidOption
from kvstore.tasks.app import App
from kvstore.tasks.change import Attempt, Change, current
from kvstore.tasks.errors import (
    FailedTask,
    LateWrite,
    NonRetryable,
    NotCommitted,
    Retry,
    TaskCancelled,
    TaskFailed,
    TimeLimitExceeded,
)
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.handle import Handle
from kvstore.tasks.hooks import AttemptOutcome
from kvstore.tasks.inline import InlineAttempt
from kvstore.tasks.sync import SyncApp

if sys.platform != "win32":
    from kvstore.tasks.worker import Worker
else:

    class Worker:
        def __init__(self, *arguments: object, **options: object) -> None:
            raise RuntimeError("a worker needs Unix signals, so it does not run on Windows; use WSL or a container")


__all__ = [
    "App",
    "Attempt",
    "AttemptOutcome",
    "Change",
    "FailedTask",
    "Handle",
    "InlineAttempt",
    "InvalidOption",
    "LateWrite",
    "NonRetryable",
    "NotCommitted",
    "Retry",
    "SyncApp",
    "TaskCancelled",
    "TaskFailed",
    "TaskFunction",
    "TimeLimitExceeded",
    "Worker",
    "current",
]
