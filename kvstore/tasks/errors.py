"""The exceptions with which a task controls its retries, and those that report how a task or a transaction ended."""

import time
from dataclasses import dataclass
from datetime import datetime

from kvstore.client.durations import Duration, duration_ms, time_ms
from kvstore.client.errors import PreconditionFailed
from kvstore.pb.tasks_pb2 import Task


class Retry(Exception):
    """Raise this in a task to end the attempt and run the task again. It uses up one of the task's `retries`.

    message: the error that the task shows until its next attempt.
    after: the wait in seconds or as a `timedelta`, or the `datetime` of the next attempt. The default is the backoff.
    """

    def __init__(self, message: object = "", *, after: Duration | datetime | None = None) -> None:
        super().__init__(message)
        if isinstance(after, datetime):
            after = max(0.0, time_ms("after", after) / 1000 - time.time())
        self.after = None if after is None else duration_ms("after", after) / 1000  # in seconds


class NonRetryable(Exception):
    """Raise this, or a subclass, in a task to dead-letter the task at once, whatever `retries` it has left."""


class TimeLimitExceeded(BaseException):
    """Raised inside a plain task function that has exceeded its `run_timeout`. `except Exception` does not catch it.

    Only a function in a child process gets it, since an exception at any point of a thread could leave a lock held.
    Hooks and the steps of workflows never get it, and a `heartbeat_timeout` does not raise it.
    """


class NotCommitted(PreconditionFailed):
    """A transaction has changed nothing, because of a false condition or a duplicate task.

    `transaction(must_commit=False)` and `client.txn` never raise it: they report the outcome in `succeeded`.
    """


class LateWrite(RuntimeError):
    """A write, a task or a condition was added to a transaction or an attempt that is over, so it cannot commit.

    An attempt is over when the function of its task or step, and the task's `around_task` hooks, have returned or
    raised. Reads still work. A function that goes on after a cancellation or a timeout gets no such error: it sees
    `current().is_cancelled`. An `InlineAttempt` commits nothing and can be used again, so it is never over.
    """


class TaskFailed(Exception):
    """The task was dead-lettered. The message is the error of its last attempt."""


@dataclass(frozen=True, slots=True)
class FailedTask:
    """The dead-lettered task for which a failure handler runs. The handler finds it in `current().failure`."""

    id: str
    queue: str
    name: str
    error: str  # why the task was dead-lettered, usually a traceback
    attempts: int  # 0 if the task never started

    @staticmethod
    def of(handler: Task) -> FailedTask | None:
        """Return the task for which `handler` runs, or None if that is no failure handler."""
        if not handler.HasField("failure"):
            return None
        failed = handler.failure
        return FailedTask(failed.id, failed.queue, failed.name, failed.error, failed.attempts)


class TaskCancelled(Exception):
    """The task was cancelled."""
