"""Takes each attempt that the cluster assigns to a worker from its assignment to its report.

The attempt becomes a `Job` with an asyncio task of its own, the *handler*. The handler has the `Runner` call the
function, has the `Reporter` send the outcome, and then calls the outcome hooks.
"""

import asyncio
import math
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, final

from kvstore.client import tracing
from kvstore.client.logs import Logger
from kvstore.client.recipes.session import Session
from kvstore.client.tasks.work import WorkStream, must_confirm
from kvstore.pb.tasks_pb2 import TaskAttempt, TaskWorkResponse
from kvstore.tasks.app import App
from kvstore.tasks.attempt.outcome import STOPPED, Outcome
from kvstore.tasks.hooks import Hook
from kvstore.tasks.worker.heartbeats import Heartbeats
from kvstore.tasks.worker.job import NOT_STARTED, WORKER_STOPPING, Job, ReportLinger
from kvstore.tasks.worker.observers import notify
from kvstore.tasks.worker.reporter import Reporter
from kvstore.tasks.worker.reruns import put_back
from kvstore.tasks.worker.runner import CANCEL_SECONDS, Runner

if TYPE_CHECKING:
    from kvstore.tasks.worker.metrics import Metrics

log = Logger("kvstore.tasks.worker")

RELEASE_SECONDS: Final = CANCEL_SECONDS + 2  # the time to release unfinished tasks after the grace period
# If a report takes longer than this, the worker asks the cluster not to enforce the attempt's `run_timeout`.
SLOW_REPORT_SECONDS: Final = 0.05


@final
class Dispatcher:
    """Starts and stops the jobs of a worker."""

    def __init__(
        self,
        app: App,
        jobs: dict[int, Job],
        runner: Runner,
        reporter: Reporter,
        heartbeats: Heartbeats,
        metrics: "Metrics | None",
        stopping: asyncio.Event,
    ) -> None:
        self._app = app
        self._jobs = jobs  # by fencing token
        self._runner = runner
        self._reporter = reporter
        self._heartbeats = heartbeats
        self._metrics = metrics
        self._stopping = stopping
        self._handlers: set[asyncio.Task[None]] = set()
        self._outcome_hooks: list[Hook] = []

    def dispatch(self, session: Session, stream: WorkStream, message: TaskWorkResponse) -> None:
        """Start a job for each new assignment in the message, and stop the jobs that it cancels."""
        # A program may set a tracer provider or add a hook at any time. Looking once per batch keeps short tasks cheap.
        self._runner.is_tracing = tracing.tracer() is not None
        self._outcome_hooks = [*self._app.hooks.outcome]
        if self._metrics is not None:
            self._outcome_hooks.append(self._metrics.observe)

        self._start_jobs(session, stream, message.attempts)
        for token in message.cancelled:
            if token in self._jobs:
                self._stop_cancelled(self._jobs[token])

    async def drain(self, grace_seconds: float) -> None:
        """Give the running jobs time to finish, and release the others to the cluster."""
        for job in self._jobs.values():
            if not job.started_at:
                job.stop(WORKER_STOPPING)
        if self._handlers:
            log.info("waiting for running tasks to finish", tasks=len(self._handlers))
            await asyncio.wait(self._handlers, timeout=grace_seconds)

        for job in self._jobs.values():
            job.stop(WORKER_STOPPING)
        if self._handlers:
            await asyncio.wait(self._handlers, timeout=RELEASE_SECONDS)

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
            job = Job(client, assignment, assignment.task, must_confirm(assignment), stop_outcome=stop_outcome)
            self._jobs[token] = job
            # Some attempts have the cluster confirm their start, after which a crash uses up a retry. Their reports
            # must not be delayed.
            if not job.must_confirm_start:
                job.linger = linger
                linger.running += 1

            handler = loop.create_task(self._handle(session, stream, job))
            self._handlers.add(handler)
            handler.add_done_callback(self._handlers.discard)
            if job.task.heartbeat_timeout_ms:
                self._heartbeats.send_extra(stream, job)

    def _stop_cancelled(self, job: Job) -> None:
        # The cluster's timer starts before ours, so treat a cancellation near the deadline as a run timeout.
        if time.monotonic() > job.deadline - self._heartbeats.interval:
            job.time_out()
        elif job.started_at:
            job.stop(STOPPED)
        else:
            job.stop(NOT_STARTED)

    async def _handle(self, session: Session, stream: WorkStream, job: Job) -> None:
        """Run a job, report its outcome, and notify the outcome hooks."""
        slow_report_timer = None
        if job.task.run_timeout_ms:
            job.waive_timeout = partial(_waive_timeout, asyncio.get_running_loop(), stream, job.assignment.token)
        try:
            # A job that was stopped before its handler began does not run at all.
            outcome = job.stop_outcome or await self._execute(session, stream, job)
            if job.linger is not None:
                await job.linger.finished()

            has_deadline = job.deadline < math.inf  # it has started, and has a `run_timeout`
            if has_deadline:
                job.is_reporting = True
                slow_report_timer = asyncio.get_running_loop().call_later(SLOW_REPORT_SECONDS, job.waive_timeout)
            await self._reporter.report(session, job, outcome)
        finally:
            if slow_report_timer is not None:
                slow_report_timer.cancel()
            del self._jobs[job.assignment.token]
            if self._outcome_hooks or job.span is not None:
                notify(self._outcome_hooks, job)
            # The call refers back to the job, and that cycle would keep the payload until a garbage collection.
            job.call = None

    async def _execute(self, session: Session, stream: WorkStream, job: Job) -> Outcome:
        """Run the job's function. Meanwhile, `Job.stop` can cancel this call."""
        name = job.task.name
        functions = self._app.functions
        if name not in functions:
            known = ", ".join(sorted(functions))
            return put_back(job, f"this worker has no task named {name!r}; registered tasks: {known}")

        task = asyncio.current_task()
        assert task is not None
        job.asyncio_task = task
        try:
            if job.assignment.is_suspect:
                return await self._runner.run_suspect(job, functions[name], session, stream)
            return await self._runner.run(job, functions[name], session, stream)
        except asyncio.CancelledError:
            if job.stop_outcome is None:  # see `cancel_without_reports`
                raise
            return job.stop_outcome
        except Exception as error:  # for example, the system cannot start another thread or process
            return put_back(job, f"the worker could not run the attempt: {error!r}")
        finally:
            job.asyncio_task = None
            task.uncancel()  # `Job.stop` may have cancelled this task, which must still send the report


def _waive_timeout(loop: asyncio.AbstractEventLoop, stream: WorkStream, token: int) -> None:
    """Send a heartbeat that asks the cluster not to enforce an attempt's `run_timeout`. Any thread may call this."""
    no_progress: dict[int, str] = {}
    loop.call_soon_threadsafe(stream.beat, no_progress, [token])
