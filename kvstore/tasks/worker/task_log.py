"""The log lines of an attempt."""

import logging
import time
from collections.abc import Callable
from typing import Any, final

import structlog

from kvstore.client.logs import Logger
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.worker.job import Job

log = Logger("kvstore.tasks.worker")


@final
class TaskLog:
    def __init__(self, routine: Any = None) -> None:
        """`routine` is the logger for starts and completions, which are so frequent that its speed matters."""
        # Returns whether a log level is enabled. Checking first avoids collecting the fields of a discarded line.
        self._is_enabled: Callable[[int], bool] = lambda _: True
        if routine is None and not structlog.is_configured():
            self._is_enabled = logging.getLogger("kvstore.tasks.worker").isEnabledFor
        elif hasattr(type(routine), "is_enabled_for"):
            self._is_enabled = routine.is_enabled_for
        self._routine = log.bind() if routine is None else routine

    def started(self, job: Job) -> None:
        if self._is_enabled(logging.INFO):
            self._routine.info("task started", **_fields(job))

    def completed(self, job: Job) -> None:
        if self._is_enabled(logging.INFO):
            self._routine.info("task succeeded", **_fields(job))

    def failed(self, job: Job, failure: Failure) -> None:
        summary = failure.summary
        if failure.suspension is not None:
            self._routine.info("workflow suspended", **_fields(job), waits_for=failure.suspension.reason)
        elif failure.is_cancelled:
            self._routine.info("workflow cancelled", **_fields(job))
        elif failure.is_leaving:
            log.info("task put back", **_fields(job), reason=summary)
        elif failure.is_released:
            log.warning("task put back", **_fields(job), reason=summary)
        elif failure.is_requested:
            log.info("task asked for a retry", **_fields(job), error=summary, after=failure.delay)
        elif failure.traceback:
            log.error("task attempt failed", **_fields(job), error=summary, exception=failure.traceback)
        else:
            log.error("task attempt failed", **_fields(job), error=summary)

    def stopped(self, job: Job) -> None:
        write = log.info if job.state == "cancelled" else log.warning
        write("task stopped; it was cancelled, has timed out or was reassigned", **_fields(job))

    def dead_lettered(self, job: Job) -> None:
        log.warning("task dead-lettered", **_fields(job))

    def left_signals(self, job: Job, count: int) -> None:
        log.warning("workflow finished with unread signals", **_fields(job), count=count)

    def conflicted(self, job: Job) -> None:
        self._routine.info("task conflicted with another write; running it again", **_fields(job))

    def not_reported(self, job: Job, reason: str) -> None:
        log.warning("could not report task outcome; retrying", **_fields(job), reason=reason)


def _fields(job: Job) -> dict[str, Any]:
    task = job.task
    fields = {"task": task.id, "name": task.name, "queue": task.queue, "attempt": job.assigned.number}
    if job.started_at:
        fields["seconds"] = round(time.monotonic() - job.started_at, 4)
    return fields
