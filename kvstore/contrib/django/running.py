"""Runs one attempt of a Django task. A `message` is the kvstore task that carries it.

Every task runs in a thread or a child process, and an asynchronous task also gets its own event loop. So each task has
its own database connections, which the worker checks before the task and closes after it.
"""

import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any, final

from asgiref.sync import async_to_sync, iscoroutinefunction

from kvstore.client.logs import Logger, log_once
from kvstore.common.queues.task_rules import RETRIES
from kvstore.contrib.django import records
from kvstore.contrib.django.api import base, normalize_json, signals
from kvstore.contrib.django.backend import KvstoreBackend
from kvstore.contrib.django.history import AttemptHistory
from kvstore.contrib.django.options import check_json
from kvstore.contrib.django.records import Enqueued
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import Attempt, NonRetryable, current
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.signature import InvalidPayload, load_arguments

log = Logger(__name__)


@final
class TaskRunner:
    """Adapts a Django task to a kvstore worker, which calls `run` for each attempt."""

    def __init__(self, backend: KvstoreBackend, task: base.Task[..., Any]) -> None:
        self._backend = backend
        self._task = task
        self._parameters = records.parameters_of(task.func)

    def run(self, /, *args: Any, **payload_kwargs: Any) -> Any:
        """Run the current attempt. The keyword arguments are the task's own, and Django's metadata (`Enqueued`)."""
        attempt = current()
        enqueued, task_kwargs = records.extract_enqueued(self._backend.alias, payload_kwargs)
        if enqueued.time is None and enqueued.queue is None:  # submitted without Django's settings, as by kvctl
            message = attempt._task
            self._warn_of_missing_options(message)
            retries = message.retries if message.HasField("retries") else None
            enqueued = replace(enqueued, retries=retries)

        execution = _Execution(
            task=records.as_enqueued(self._task, enqueued),
            args=args,
            kwargs=task_kwargs,
            enqueued=enqueued,
            attempt=attempt,
            history=AttemptHistory(self._backend.settings, attempt),
            backend=self._backend,
        )
        return execution.run()

    def mismatch(self, payload: bytes) -> str:
        """Return why the arguments do not fit the task, or "". After `run`, Django would have seen a failure."""
        try:
            args, kwargs = load_arguments(self._task.module_path, payload)
        except InvalidPayload:  # no other worker could read it either
            return ""
        kwargs.pop(records.ENQUEUED, None)
        context = [None] if self._task.takes_context else []
        call = self._task.module_path, [*context, *args], kwargs
        return self._parameters.mismatch(*call) or self._parameters.misplaced_text(*call)

    def _warn_of_missing_options(self, message: Task) -> None:
        """Log a warning if the message lacks options that the backend has."""
        message_options = {field.name.removesuffix("_ms") for field, _ in message.ListFields()}
        lacking = ", ".join(name for name in self._backend.settings.task if name not in message_options)
        if lacking:
            event = "OPTIONS apply only to tasks that Django enqueues; repeat them in the schedule or submission"
            log_once(log, event, name=message.name, options=lacking)


@dataclass(frozen=True, slots=True)
class _Execution:
    """Calls a task's function once, records that attempt, and sends Django's signals."""

    task: base.Task[..., Any]
    args: Sequence[Any]
    kwargs: dict[str, Any]
    enqueued: Enqueued
    attempt: Attempt
    history: AttemptHistory
    backend: KvstoreBackend

    def run(self) -> dict[str, Any]:
        """Return the function's value, together with the records of all attempts."""
        self.history.record_start()
        started = self._result("RUNNING")
        signals.task_started.send_robust(type(self.backend), task_result=started)
        context = [base.TaskContext(task_result=started)] if self.task.takes_context else []

        try:
            records.check_numbers(self.task, self.args, self.kwargs)
            returned = _call(self.task, [*context, *self.args], self.kwargs)
        except BaseException as error:
            self._handle_failure(error, is_result_invalid=False)
            raise
        try:
            value = normalize_json(returned)
            check_json(value)  # the worker would refuse it only after the signal
        except BaseException as error:
            self._handle_failure(error, is_result_invalid=isinstance(error, TypeError | ValueError))
            raise

        if not self.attempt.is_cancelled:
            self._send_finished("SUCCESSFUL", value)
        return {"value": value, "runs": [asdict(run) for run in self.history.move_to_result()]}

    def _handle_failure(self, error: BaseException, *, is_result_invalid: bool) -> None:
        """Record the failure. If the task must not be retried, send `task_finished` and raise `NonRetryable`.

        Call this inside `except`, because the signal's receivers look for the exception in `sys.exc_info()`.
        """
        if self.attempt.is_cancelled:  # the worker has already decided this attempt's outcome
            return
        failure = Failure.of(error)
        self.history.record_failure(error, failure)
        if is_result_invalid or _is_final(failure, self.attempt, self.enqueued.retries):
            self._send_finished("FAILED")
            raise NonRetryable(failure.summary) from error

    def _send_finished(self, status: str, value: object = None) -> None:
        result = self._result(status, finished=time.time(), value=value)
        signals.task_finished.send_robust(type(self.backend), task_result=result)

    def _result(self, status: str, finished: float | None = None, value: object = None) -> base.TaskResult[Any]:
        return records.task_result(
            self.task,
            id_=self.attempt.id,
            enqueued=self.enqueued,
            args=self.args,
            kwargs=self.kwargs,
            runs=self.history.runs,
            status=status,
            finished=finished,
            value=value,
        )


def _call(task: base.Task[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    limit = current()._time_limit
    if limit is None or not iscoroutinefunction(task.func):
        return task.call(*args, **kwargs)
    # The coroutine runs in another thread, where the time limit must cancel it.
    return async_to_sync(limit.run_async)(partial(task.acall, *args, **kwargs))


def _is_final(failure: Failure, attempt: Attempt, retries: float | None) -> bool:
    """Return whether the failure is final, so that the task is not retried.

    Django does not retry by default. A task is retried only if the `retries` option is set or it raises `Retry`.
    """
    if failure.is_released:  # the task goes back to its queue without using up a retry
        return False
    if failure.is_final:
        return True
    if retries is not None:
        return attempt.number > retries
    if failure.is_requested:  # the function has raised `Retry`, so kvstore's default limit applies
        return attempt.number > RETRIES
    return True
