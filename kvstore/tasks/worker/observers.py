"""Passes an attempt's outcome to the app's hooks, to the worker's metrics and to the attempt's span."""

from collections.abc import Sequence
from contextvars import Context
from typing import Final

from kvstore.client import tracing
from kvstore.client.calls.context import on_rate_limit
from kvstore.client.logs import Logger
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import running
from kvstore.tasks.hooks import AttemptOutcome, Hook, OutcomeKind, around, sentry_hooks
from kvstore.tasks.worker.job import LEASE_LOST, NOT_STARTED, Job

log = Logger("kvstore.tasks.worker")

# The context variables that are valid only during an attempt, and so are hidden from the outcome hooks.
_ATTEMPT_VARIABLES: Final = (
    running,  # the value of `current()`, whose writes could no longer be committed
    on_rate_limit,  # a callback that would ask the cluster to waive the attempt's timeout
)


def start_span(job: Job) -> None:
    """Start the attempt's span. It is current in the job's asyncio task, and so in the function and in the report."""
    task = job.task
    attributes = {
        "messaging.message.id": task.id,
        "kvstore.task.name": task.name,
        "kvstore.attempt": job.assignment.number,
    }
    headers = {header.name: header.value for header in task.trace_context}
    job.span = tracing.start_processing(task.name, task.queue, headers, attributes)


def notify(hooks: Sequence[Hook], job: Job) -> None:
    """Call the outcome hooks, and end the attempt's span."""
    outcome = _outcome(job)
    scopes: Sequence[Hook] = ()
    if job.call is not None and job.call.context is not None:
        _adopt_variables(job.call.context)
    else:
        # No task hooks have run in this process, so the attempt has no Sentry scope yet. If the program uses Sentry,
        # open one. Otherwise the tags that an outcome hook sets would appear in the events of other attempts.
        scopes = sentry_hooks()

    if scopes:
        with around(scopes):
            _call_hooks(hooks, outcome)
    else:  # the usual case, which saves the cost of a context manager
        _call_hooks(hooks, outcome)

    if job.span is not None:
        _end_span(job, outcome)


def _call_hooks(hooks: Sequence[Hook], outcome: AttemptOutcome) -> None:
    for hook in hooks:
        try:
            hook(outcome)
        except Exception, SystemExit:
            log.exception("outcome hook failed", task=outcome.id, name=outcome.name)


def _adopt_variables(context: Context) -> None:
    """Let the outcome hooks see what the task hooks have set. This changes only the job's own asyncio task."""
    for variable, value in context.items():
        if variable not in _ATTEMPT_VARIABLES:
            variable.set(value)


def _end_span(job: Job, outcome: AttemptOutcome) -> None:
    span = job.span
    span.set_attribute("kvstore.outcome", outcome.kind)
    if job.reported_failure is not None and job.reported_failure.suspension is not None:
        span.set_attribute("kvstore.waits_for", job.reported_failure.suspension.reason)
    if outcome.is_failure:
        tracing.set_error(span, outcome.exception or outcome.error, outcome.kind)
    span.end()


def _outcome(job: Job) -> AttemptOutcome:
    failure = job.reported_failure
    has_started = job.started_at > 0
    if failure is LEASE_LOST and not has_started:  # a task that was only prefetched has not failed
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
        number=job.assignment.number,
        headers={header.name: header.value for header in task.headers},
        kind=kind,
        state=job.task_state,
        seconds=job.run_seconds,
        error=error,
        exception=exception,
    )


def _kind(job: Job, failure: Failure) -> OutcomeKind:
    if job.task_state == "cancelled" or failure.is_cancelled:
        return "cancelled"
    if failure.is_released or failure.is_left_to_others(job.task_state):
        return _released_kind(failure)
    if failure.kind is not None:
        return failure.kind
    has_overrun = job.started_at + job.run_seconds > job.deadline
    if has_overrun:  # the function blocked the event loop, and was interrupted
        return "timed_out"
    if failure.is_stopped:  # the cluster has taken the attempt away, although nobody cancelled it
        return "lost"
    is_retried_on_request = failure.is_requested and job.task_state != "failed"
    return "retry" if is_retried_on_request else "raised"


def _released_kind(failure: Failure) -> OutcomeKind:
    if failure.suspension is None:
        return "released"
    if failure.step_error:
        return "step_failed"
    return "suspended"
