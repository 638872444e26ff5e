"""Starts a `Job` for each attempt that the cluster assigns to a worker, and stops the jobs that must end early.

Each job has an asyncio task of its own, its *handler*, in which the `Executor` runs the function and reports the
outcome. `job.stop(outcome)` interrupts the function, and the handler then reports that outcome in place of a result.
"""

import asyncio
import time
from collections.abc import Sequence
from typing import Final, final

from kvstore.client.logs import Logger
from kvstore.client.recipes.session import Session
from kvstore.client.tasks.work import WorkStream, must_confirm
from kvstore.common.queues.task_rules import holds_key, runs_at_most_once
from kvstore.pb.tasks_pb2 import Task, TaskAttempt, TaskWorkResponse
from kvstore.tasks.app import App
from kvstore.tasks.attempt.outcome import STOPPED
from kvstore.tasks.worker.executor import Executor
from kvstore.tasks.worker.heartbeats import Heartbeats
from kvstore.tasks.worker.job import LOST_AT_STOP, NOT_STARTED, WORKER_STOPPING, Job, ReportLinger
from kvstore.tasks.worker.runner import CANCEL_SECONDS

log = Logger("kvstore.tasks.worker")

RELEASE_SECONDS: Final = CANCEL_SECONDS + 2  # the time to release unfinished tasks after the grace period
KEY_SECONDS: Final = 10.0  # that time if a task holds a key, which passes to the next task at the release
REPORT_SECONDS: Final = 3.0  # the further time to release those that have held their keys until then


@final
class Dispatcher:
    """Starts and stops the jobs of a worker."""

    def __init__(
        self, app: App, jobs: dict[int, Job], executor: Executor, heartbeats: Heartbeats, stopping: asyncio.Event
    ) -> None:
        self._app = app
        self._jobs = jobs  # by fencing token; the executor removes a job when it has ended
        self._executor = executor
        self._heartbeats = heartbeats
        self._stopping = stopping
        self._handlers: set[asyncio.Task[None]] = set()

    def dispatch(self, session: Session, stream: WorkStream, message: TaskWorkResponse) -> None:
        """Start a job for each new assignment in the message, and stop the jobs that it cancels."""
        self._executor.refresh_observers()
        self._start_jobs(session, stream, message.attempts)
        for token in message.cancelled:
            if token in self._jobs:
                self._stop_cancelled(self._jobs[token])
        # These need no slot, so a task that fits no worker does not wait for a busy one.
        if unfit := [attempt for attempt in message.refused if self._is_unfit(attempt.task)]:
            stream._report_unfit(unfit)

    def _is_unfit(self, task: Task) -> bool:
        functions = self._app.functions
        return task.name not in functions or functions[task.name]._refuses(task.payload)

    async def drain(self, grace_seconds: float) -> None:
        """Give the running jobs time to finish, and release those of the others that may run again."""
        for job in self._jobs.values():
            if not job.started_at:  # a job that has not started is released at once
                job.stop(WORKER_STOPPING)
        if self._handlers:
            log.info("waiting for running tasks to finish", tasks=len(self._handlers))
            await asyncio.wait(self._handlers, timeout=grace_seconds)

        for job in self._jobs.values():
            # A workflow run is handed over, and goes on from its journal.
            may_run_again = job.task.is_workflow or not (job.started_at and runs_at_most_once(job.task))
            job.stop(WORKER_STOPPING if may_run_again else LOST_AT_STOP)
        if self._handlers:
            has_keys = any(holds_key(job.task) for job in self._jobs.values())
            await asyncio.wait(self._handlers, timeout=KEY_SECONDS if has_keys else RELEASE_SECONDS)

        # A stop takes bounded time, so the remaining keys are freed although their functions still run.
        releases = [job.key_release for job in self._jobs.values() if job.key_release is not None]
        for release in releases:
            release.set_result(None)
        if releases:
            await asyncio.wait(self._handlers, timeout=REPORT_SECONDS)

    def cancel_without_reports(self) -> list[asyncio.Task[None]]:
        """Cancel all jobs because the worker's session is over. Return their handlers, for the caller to await."""
        for job in self._jobs.values():
            job.stop_outcome = None  # even a job that was stopped earlier has nothing to report now
        for handler in self._handlers:
            handler.cancel()
        return list(self._handlers)

    def _start_jobs(self, session: Session, stream: WorkStream, assignments: Sequence[TaskAttempt]) -> None:
        loop = asyncio.get_running_loop()
        stop_outcome = WORKER_STOPPING if self._stopping.is_set() else None
        linger = ReportLinger()  # lets these jobs wait briefly for each other, to send their reports in one request
        client = self._app.client

        for assignment in assignments:
            token = assignment.token
            if token in self._jobs:  # assignments are resent after a reconnect
                continue
            task = assignment.task
            function = self._app.functions.get(task.name)
            limits = None if function is None else function._fill_limits(task)
            job = Job(client, assignment, task, must_confirm(assignment, limits), limits, stop_outcome=stop_outcome)
            self._jobs[token] = job
            # If the cluster records a job's start, a crash before the report uses up a retry. So it must not linger.
            if not job.must_confirm_start:
                job.linger = linger
                linger.running += 1

            handler = loop.create_task(self._executor.handle(session, stream, job))
            self._handlers.add(handler)
            handler.add_done_callback(self._handlers.discard)
            if job.task.heartbeat_timeout_ms:
                self._heartbeats.send_extra(stream, job)

    def _stop_cancelled(self, job: Job) -> None:
        """Stop a job that the cluster has cancelled, which it also does at the job's `run_timeout`."""
        # The cluster's timer starts before ours, so its timeout arrives a little before our deadline.
        is_near_deadline = time.monotonic() > job.deadline - self._heartbeats.interval
        if is_near_deadline:
            job.time_out()
        elif job.started_at:
            job.stop(STOPPED)
        else:
            job.stop(NOT_STARTED)
