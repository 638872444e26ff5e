"""Takes one job through its three phases: run the function, report the outcome, and call the outcome hooks.

The cluster enforces a task's `run_timeout` until it has the report. A job must not time out merely because it waits for
the cluster, so in that case the worker asks the cluster to *waive* the timeout. That happens if the function meets an
outage, or if the report is slow.

A job that this worker cannot run is *released*: its task is assigned again later, without using up a retry.
"""

import asyncio
import math
from functools import partial
from typing import TYPE_CHECKING, Final, final

from kvstore.client import tracing
from kvstore.client.recipes.session import Session
from kvstore.client.tasks.work import WorkStream
from kvstore.tasks.app import App
from kvstore.tasks.attempt.outcome import Failure, Outcome
from kvstore.tasks.hooks import Hook
from kvstore.tasks.worker.job import Job
from kvstore.tasks.worker.leftovers import wait_for_leftovers
from kvstore.tasks.worker.observers import notify
from kvstore.tasks.worker.reporter import Reporter
from kvstore.tasks.worker.reruns import released_outcome
from kvstore.tasks.worker.runner import Runner

if TYPE_CHECKING:
    from kvstore.tasks.worker.metrics import Metrics

SLOW_REPORT_SECONDS: Final = 0.05  # if a report takes longer, the job's timeout is waived


@final
class Executor:
    """Handles the jobs of a worker. Each call of `handle` has an asyncio task of its own."""

    def __init__(
        self, app: App, jobs: dict[int, Job], runner: Runner, reporter: Reporter, metrics: Metrics | None
    ) -> None:
        self._app = app
        self._jobs = jobs  # by fencing token
        self._runner = runner
        self._reporter = reporter
        self._metrics = metrics
        self._outcome_hooks: list[Hook] = []

    def refresh_observers(self) -> None:
        """Pick up a tracer or a hook that the program has added. Doing this once per batch keeps short tasks cheap."""
        self._runner.is_tracing = tracing.tracer() is not None
        self._outcome_hooks = [*self._app.hooks.outcome]
        if self._metrics is not None:
            self._outcome_hooks.append(self._metrics.observe)

    async def handle(self, session: Session, stream: WorkStream, job: Job) -> None:
        """Run a job, report its outcome, and notify the outcome hooks."""
        slow_report_timer = None
        if job.task.run_timeout_ms:  # the job itself calls `waive_timeout` if its function meets an outage
            job.waive_timeout = partial(_waive_timeout, asyncio.get_running_loop(), stream, job.assignment.token)
        try:
            # A job that was stopped before its handler began does not run at all.
            outcome = job.stop_outcome or await self._run(session, stream, job)
            if job.linger is not None:
                await job.linger.finished()  # waits briefly for other jobs, to report them in one request
            if job.call is not None and job.call.attempt._leftovers and isinstance(outcome, Failure):
                await wait_for_leftovers(job, job.call.attempt)

            can_time_out = job.deadline < math.inf  # it has a `run_timeout`, and its function was called
            if can_time_out:
                job.is_reporting = True  # makes the regular heartbeats repeat the waiver
                slow_report_timer = asyncio.get_running_loop().call_later(SLOW_REPORT_SECONDS, job.waive_timeout)
            await self._reporter.report(session, job, outcome)
        finally:
            if slow_report_timer is not None:
                slow_report_timer.cancel()

            del self._jobs[job.assignment.token]
            if self._outcome_hooks or job.span is not None:
                notify(self._outcome_hooks, job)

            # `job.call` holds the function's arguments, and refers back to the job. Breaking that cycle frees them now.
            job.call = None

    async def _run(self, session: Session, stream: WorkStream, job: Job) -> Outcome:
        """Run the job's function. Meanwhile, `Job.stop` can cancel this call."""
        name = job.task.name
        functions = self._app.functions
        if name not in functions:
            known = ", ".join(sorted(functions))
            reason = f"this worker has no task named {name!r}; registered tasks: {known}"
            return released_outcome(job, reason, is_unfit=True)

        task = asyncio.current_task()
        assert task is not None
        job.asyncio_task = task
        try:
            mismatch = functions[name]._mismatch
            if mismatch and job.assignment.has_untried_workers and (reason := mismatch(job.task.payload)):
                return Failure.refusal(reason)
            if job.assignment.is_suspect:  # the task may have killed an earlier worker
                return await self._runner.run_suspect(job, functions[name], session, stream)
            return await self._runner.run(job, functions[name], session, stream)
        except asyncio.CancelledError:
            if job.stop_outcome is None:  # the worker's session is over, so nothing can be reported
                raise
            return job.stop_outcome
        except Exception as error:  # for example, the system cannot start another thread or process
            return released_outcome(job, f"the worker could not run the attempt: {error!r}")
        finally:
            job.asyncio_task = None
            task.uncancel()  # `Job.stop` may have cancelled this task, which must still send the report


def _waive_timeout(loop: asyncio.AbstractEventLoop, stream: WorkStream, token: int) -> None:
    """Send a heartbeat that asks the cluster not to enforce an attempt's `run_timeout`. Any thread may call this."""
    no_progress: dict[int, str] = {}
    waived_tokens = [token]
    loop.call_soon_threadsafe(stream.beat, no_progress, waived_tokens)
