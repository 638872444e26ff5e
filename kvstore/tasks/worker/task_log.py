"""A worker's log lines about its attempts and about outages of the cluster.

A failed attempt is an error. A dead letter and an outcome that could not be reported are warnings. So is a task that
was put back or stopped, unless the cause is a stopping worker or a cancellation. All else is info. Each line has
`task`, `name`, `queue` and `attempt`, and after the start `seconds`.

`exception` has up to 100,000 characters of the traceback. The task's stored error leaves out the frames of kvstore and
asyncio. If it still exceeds 4,000 characters, `[...]` stands for whole frames in its middle.
"""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast, final

import structlog

from kvstore.client.errors import ClientError
from kvstore.client.logs import Logger
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.worker.job import Job

log = Logger("kvstore.tasks.worker")


@final
class TaskLog:
    """Writes one line for each event of an attempt.

    routine_logger: replaces the module's logger for starts, completions and other events that are so frequent that the
        logger's speed matters.
    """

    def __init__(self, routine_logger: Any = None) -> None:
        self._is_enabled = _level_check(routine_logger)
        self._routine_logger = log.bind() if routine_logger is None else routine_logger

    def started(self, job: Job) -> None:
        if self._is_enabled(logging.INFO):
            self._routine_logger.info("task started", **_fields(job))

    def completed(self, job: Job) -> None:
        if self._is_enabled(logging.INFO):
            self._routine_logger.info("task succeeded", **_fields(job))

    def failed(self, job: Job, failure: Failure) -> None:
        summary = failure.summary
        if failure.suspension is not None:
            self._routine_logger.info("workflow suspended", **_fields(job), waits_for=failure.suspension.reason)
        elif failure.is_cancelled:
            self._routine_logger.info("workflow cancelled", **_fields(job))
        elif failure.is_astray:
            log.warning("this worker cannot replay the workflow run", **_fields(job), error=summary)
        elif failure.is_leaving:
            log.info("task put back", **_fields(job), reason=summary)
        elif failure.is_released or failure.is_left_to_others(job.task_state):
            log.warning("task put back", **_fields(job), reason=summary)
        elif failure.is_requested:
            log.info("task asked for a retry", **_fields(job), error=summary, after=failure.delay)
        elif failure.traceback:
            log.error("task attempt failed", **_fields(job), error=summary, exception=failure.traceback)
        else:
            log.error("task attempt failed", **_fields(job), error=summary)

    def stopped(self, job: Job) -> None:
        write = log.info if job.task_state == "cancelled" else log.warning
        write("task stopped; it was cancelled, has timed out or was reassigned", **_fields(job))

    def dead_lettered(self, job: Job) -> None:
        log.warning("task dead-lettered", **_fields(job))

    def left_signals(self, job: Job, count: int) -> None:
        log.warning("workflow finished with unread signals", **_fields(job), count=count)

    def conflicted(self, job: Job) -> None:
        self._routine_logger.info("task conflicted with another write; running it again", **_fields(job))

    def not_reported(self, job: Job, reason: str) -> None:
        log.warning("could not report task outcome; retrying", **_fields(job), reason=reason)


@final
class OutageLog:
    def __init__(self) -> None:
        self._outage_since: float | None = None  # in monotonic time; None while the cluster is reachable

    def note(self, error: ClientError | None) -> None:
        """Log the start of an outage, or its end if `error` is None. Each is logged only once."""
        if error is not None and self._outage_since is None:
            self._outage_since = time.monotonic()
            log.warning("cluster is unreachable; retrying", reason=error.message)
        elif error is None and self._outage_since is not None:
            log.info("cluster is reachable again", seconds=round(time.monotonic() - self._outage_since, 1))
            self._outage_since = None


def _level_check(logger: Any) -> Callable[[int], bool]:
    """Return a test of whether a log level is enabled, which saves collecting the fields of a discarded line."""
    if logger is None and not structlog.is_configured():  # the lines go to the standard library's logging
        return logging.getLogger("kvstore.tasks.worker").isEnabledFor
    # Look at the class, because a generic structlog logger takes any attribute for a logging method.
    if logger is not None and hasattr(type(logger), "is_enabled_for"):
        with suppress(AttributeError):  # structlog's wrapper for `logging` raises this around any other logger
            logger.is_enabled_for(logging.INFO)
            return cast(Callable[[int], bool], logger.is_enabled_for)
    return lambda _level: True  # the logger cannot tell, so it gets every line


def _fields(job: Job) -> dict[str, Any]:
    task = job.task
    fields = {"task": task.id, "name": task.name, "queue": task.queue, "attempt": job.assignment.number}
    if job.started_at:
        fields["seconds"] = round(time.monotonic() - job.started_at, 4)
    return fields
