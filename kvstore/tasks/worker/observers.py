"""Tells an attempt's outcome to the app's hooks, to the worker's metrics and to the attempt's span."""

from collections.abc import Sequence

from kvstore.client import tracing
from kvstore.client.calls.context import on_rate_limit
from kvstore.client.logs import Logger
from kvstore.tasks.attempt.outcome import STOPPED, Failure
from kvstore.tasks.change import running
from kvstore.tasks.hooks import AttemptOutcome, Hook, OutcomeKind
from kvstore.tasks.worker.job import LEASE_LOST, NOT_STARTED, Job

log = Logger("kvstore.tasks.worker")


def start_span(job: Job) -> None:
    """Start the attempt's span. It is current in the job's asyncio task, and so in the function and in the report."""
    task = job.task
    attributes = {
        "messaging.message.id": task.id,
        "kvstore.task.name": task.name,
        "kvstore.attempt": job.assigned.number,
    }
    headers = {header.name: header.value for header in task.trace_context}
    job.span = tracing.start_processing(task.name, task.queue, headers, attributes)


def notify(hooks: Sequence[Hook], job: Job) -> None:
    task = job.task
    failure = job.failure
    if failure is LEASE_LOST and not job.started_at:
        failure = NOT_STARTED
    outcome = AttemptOutcome(
        id=task.id,
        name=task.name,
        queue=task.queue,
        number=job.assigned.number,
        headers={header.name: header.value for header in task.headers},
        kind="completed" if failure is None else _kind(job, failure),
        state=job.state,
        seconds=job.seconds,
        error="" if failure is None else failure.step_error or failure.error,
        exception=None if failure is None else failure.exception,
    )
    if job.call is not None and job.call.context is not None:
        for variable, value in job.call.context.items():  # this changes only the job's asyncio task, which ends here
            if variable not in (running, on_rate_limit):  # the attempt is over, so `current()` must fail
                variable.set(value)
    for hook in hooks:
        try:
            hook(outcome)
        except (Exception, SystemExit):
            log.exception("outcome hook failed", task=task.id, name=task.name)
    if job.span is not None:
        job.span.set_attribute("kvstore.outcome", outcome.kind)
        if failure is not None and failure.suspension is not None:
            job.span.set_attribute("kvstore.waits_for", failure.suspension.reason)
        if outcome.is_failure:
            tracing.set_error(job.span, outcome.exception or outcome.error, outcome.kind)
        job.span.end()


def _kind(job: Job, failure: Failure) -> OutcomeKind:
    if job.state == "cancelled" or failure.is_cancelled:
        return "cancelled"
    if failure.is_released:
        return "released" if failure.suspension is None else "step_failed" if failure.step_error else "suspended"
    if failure.kind is not None:
        return failure.kind
    if job.started_at + job.seconds > job.deadline:  # the function blocked the event loop, and was interrupted
        return "timed_out"
    if failure.error == STOPPED.error:
        return "lost"
    return "retry" if failure.is_requested and job.state != "failed" else "raised"
