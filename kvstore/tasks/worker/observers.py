"""Passes an attempt's outcome to the app's hooks, to the worker's metrics and to the attempt's span."""

from collections.abc import Sequence
from contextvars import Context

from kvstore.client import tracing
from kvstore.client.calls.context import on_rate_limit
from kvstore.client.logs import Logger
from kvstore.tasks.attempt.outcome import STOPPED, Failure
from kvstore.tasks.change import running
from kvstore.tasks.hooks import AttemptOutcome, Hook, OutcomeKind, around, sentry_hooks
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
    """Call the outcome hooks, and end the attempt's span."""
    outcome = _outcome(job)
    if job.call is not None and job.call.context is not None:
        _adopt_variables(job.call.context)
        _call_hooks(hooks, outcome)
    elif own_scope := sentry_hooks():  # the function has run in a child process, or not at all
        with around(own_scope):
            _call_hooks(hooks, outcome)
    else:
        _call_hooks(hooks, outcome)

    if job.span is not None:
        _end_span(job, outcome)


def _call_hooks(hooks: Sequence[Hook], outcome: AttemptOutcome) -> None:
    for hook in hooks:
        try:
            hook(outcome)
        except (Exception, SystemExit):
            log.exception("outcome hook failed", task=outcome.id, name=outcome.name)


def _adopt_variables(context: Context) -> None:
    """Let the outcome hooks see what the task hooks have set. This changes only the job's own asyncio task."""
    for variable, value in context.items():
        if variable not in (running, on_rate_limit):  # the attempt is over, so `current()` must fail
            variable.set(value)


def _end_span(job: Job, outcome: AttemptOutcome) -> None:
    span = job.span
    span.set_attribute("kvstore.outcome", outcome.kind)
    if job.failure is not None and job.failure.suspension is not None:
        span.set_attribute("kvstore.waits_for", job.failure.suspension.reason)
    if outcome.is_failure:
        tracing.set_error(span, outcome.exception or outcome.error, outcome.kind)
    span.end()


def _outcome(job: Job) -> AttemptOutcome:
    failure = job.failure
    if failure is LEASE_LOST and not job.started_at:  # a task that was only prefetched has not failed
        failure = NOT_STARTED

    kind: OutcomeKind = "completed"
    error = ""
    exception = None
    if failure is not None:
        kind = _kind(job, failure)
        error = failure.step_error or failure.error
        exception = failure.exception

    task = job.task
    return AttemptOutcome(
        id=task.id,
        name=task.name,
        queue=task.queue,
        number=job.assigned.number,
        headers={header.name: header.value for header in task.headers},
        kind=kind,
        state=job.state,
        seconds=job.seconds,
        error=error,
        exception=exception,
    )


def _kind(job: Job, failure: Failure) -> OutcomeKind:
    if job.state == "cancelled" or failure.is_cancelled:
        return "cancelled"
    if failure.is_released:
        return _released_kind(failure)
    if failure.kind is not None:
        return failure.kind
    if job.started_at + job.seconds > job.deadline:  # the function blocked the event loop, and was interrupted
        return "timed_out"
    if failure.error == STOPPED.error:  # the cluster has taken the attempt away, although nobody cancelled it
        return "lost"
    is_retried_on_request = failure.is_requested and job.state != "failed"
    return "retry" if is_retried_on_request else "raised"


def _released_kind(failure: Failure) -> OutcomeKind:
    if failure.suspension is None:
        return "released"
    if failure.step_error:
        return "step_failed"
    return "suspended"
