"""Runs Django's tasks on a kvstore worker.

Every task runs in a thread or a child process, and an asynchronous task also gets its own event loop. So each task has
its own database connections, which the worker checks before the task and closes after it.
"""

import json
import os
import socket
import threading
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any, Final, cast, final

import django
from asgiref.sync import async_to_sync, iscoroutinefunction
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils.module_loading import autodiscover_modules, import_string

from kvstore.client import txn
from kvstore.client.blocking import loop_thread
from kvstore.client.errors import ClientError
from kvstore.client.logs import Logger, log_once
from kvstore.client.tasks.django_errors import django_prefix
from kvstore.client.types import GetResult
from kvstore.common.task_rules import RETRIES
from kvstore.contrib.django import records
from kvstore.contrib.django.api import base, normalize_json, signals, task_backends
from kvstore.contrib.django.backend import KvstoreBackend
from kvstore.contrib.django.options import Options
from kvstore.contrib.django.records import Run
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App, Attempt, AttemptOutcome, NonRetryable, TaskFunction, current
from kvstore.tasks.attempt.outcome import Failure

log = Logger(__name__)

# Extra TTL for an attempt's record, which must outlive its task even if the task finishes much later.
RUN_SLACK_SECONDS: Final = 86400


def load_in_child(alias: str) -> App:
    """The worker's entry point in a child process, which inherits DJANGO_SETTINGS_MODULE."""
    django.setup()
    return worker_app(cast(KvstoreBackend, task_backends[alias]))


def worker_app(backend: KvstoreBackend) -> App:
    """Return an app with which a `Worker` runs the backend's tasks."""
    app = backend.settings.new_app()
    app.functions = _ImportingRegistry(backend, app)

    def send_finished(id_: str) -> None:
        try:
            signals.task_finished.send_robust(type(backend), task_result=backend.get_result(id_))
        except Exception as error:
            log.warning("could not send task_finished", task=id_, error=repr(error))
        finally:
            connections.close_all()

    @app.on_outcome
    def report_interruption(outcome: AttemptOutcome) -> None:
        """Send `task_finished` if a task ended without its function raising, as after a timeout or a crash."""
        if outcome.state in ("failed", "cancelled") and outcome.kind != "raised":
            threading.Thread(target=send_finished, args=[outcome.id], daemon=False).start()  # a hook must not block

    if backend.settings.hooks:
        try:
            register = import_string(backend.settings.hooks)
        except ImportError as error:
            raise ImproperlyConfigured(f"TASKS[{backend.alias!r}]['OPTIONS']['hooks']: {error}") from None
        register(app)
    autodiscover_modules("tasks")  # import them now, so that a broken module fails at start-up
    backend._declare_schedules(app)
    return app


@final
class _ImportingRegistry(dict[str, TaskFunction[..., Any]]):
    """Imports each task when it first arrives, because Django has no registry of tasks."""

    def __init__(self, backend: KvstoreBackend, app: App) -> None:
        super().__init__()
        self._app = app
        self._backend = backend

    def __contains__(self, name: object) -> bool:
        """Try to import an unknown task, and return whether the task is available."""
        if isinstance(name, str) and not super().__contains__(name):
            try:
                task = records.find_task(name, name)
            # If the import fails, the worker releases the task, so that a worker with newer code can run it.
            except (Exception, SystemExit) as error:
                log.warning("could not import task", name=name, error=repr(error))
                return False
            self[name] = TaskFunction(_TaskRunner(self._backend, task).run, name, options={}, app=self._app)
        return super().__contains__(name)


@final
class _TaskRunner:
    def __init__(self, backend: KvstoreBackend, task: "base.Task[..., Any]") -> None:
        self._backend = backend
        self._task = task

    def run(self, /, *args: Any, **keywords: Any) -> Any:
        """Run one attempt, record it, and send Django's signals. Returns the value with the records of all attempts."""
        attempt = current()
        sender = type(self._backend)
        enqueued, kwargs = records.split(self._backend.alias, keywords)
        if enqueued.time is None and enqueued.queue is None:  # submitted without Django's settings, as by kvctl
            submitted = attempt._task
            self._warn_of_missing_options(submitted)
            enqueued = replace(enqueued, retries=submitted.retries if submitted.HasField("retries") else None)
        task = records.as_enqueued(self._task, enqueued)
        history = _AttemptHistory(self._backend.settings, attempt)
        history.record_start()

        def result(status: str, finished: float | None = None, value: object = None) -> "base.TaskResult[Any]":
            return records.task_result(task, attempt.id, enqueued, args, kwargs, history.runs, status, finished, value)

        started = result("RUNNING")
        signals.task_started.send_robust(sender, task_result=started)
        context = [base.TaskContext(task_result=started)] if task.takes_context else []

        has_returned = False
        try:
            value = _call(task, [*context, *args], kwargs)
            has_returned = True
            value = normalize_json(value)
        except BaseException as error:
            if attempt.is_cancelled:  # the worker has already decided this attempt's outcome
                raise
            failure = Failure.of(error)
            history.record_failure(error, failure)
            is_result_invalid = has_returned and isinstance(error, TypeError | ValueError)  # a retry cannot cure that
            if not is_result_invalid and not _is_final(failure, attempt, enqueued.retries):
                raise
            # Send the signal inside `except`, because its receivers look for the exception in `sys.exc_info()`.
            signals.task_finished.send_robust(sender, task_result=result("FAILED", time.time()))
            raise NonRetryable(failure.summary) from error
        if not attempt.is_cancelled:
            signals.task_finished.send_robust(sender, task_result=result("SUCCESSFUL", time.time(), value))
        return {"value": value, "runs": [asdict(run) for run in history.move_to_result()]}

    def _warn_of_missing_options(self, task: Task) -> None:
        """Log a warning if the task lacks options that the backend has."""
        task_options = {field.name.removesuffix("_ms") for field, _ in task.ListFields()}
        lacking = ", ".join(name for name in self._backend.settings.task if name not in task_options)
        if lacking:
            event = "OPTIONS apply only to tasks that Django enqueues; repeat them in the schedule or submission"
            log_once(log, event, name=task.name, options=lacking)


def _call(task: "base.Task[..., Any]", args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    limit = current()._time_limit
    if limit is None or not iscoroutinefunction(task.func):
        return task.call(*args, **kwargs)
    # The coroutine runs in another thread, so interrupting this thread at the time limit would not stop it.
    return async_to_sync(limit.run_async)(partial(task.acall, *args, **kwargs))


def _is_final(failure: Failure, attempt: Attempt, retries: float | None) -> bool:
    """Return whether the failure is final, so that the task is not retried.

    Django does not retry by default. A task is retried only if the `retries` option is set or it raises `Retry`.
    """
    if failure.is_released:
        return False
    if failure.is_final:
        return True
    if retries is not None:
        return attempt.number > retries
    return not failure.is_requested or attempt.number > RETRIES


@final
class _AttemptHistory:
    """The records of a task's attempts, up to the current one."""

    def __init__(self, options: Options, attempt: Attempt) -> None:
        self._options = options
        self._attempt = attempt
        self._prefix = django_prefix(attempt.id, options.prefix)
        self._key = f"{self._prefix}{attempt.token:016x}"  # fencing tokens grow, so the keys sort by attempt
        self._is_saved = False
        self._earlier: list[Run] = []
        self._current = Run(worker=f"{socket.gethostname()[:50]}:{os.getpid()}", time=time.time())

    @property
    def runs(self) -> list[Run]:
        return [*self._earlier, self._current]

    def record_start(self) -> None:
        loop_thread().run(self._save_and_load())

    def record_failure(self, error: BaseException, failure: Failure) -> None:
        self._current = replace(self._current, exception_class=records.class_path(type(error)), traceback=failure.error)
        loop_thread().run(self._save_and_load())

    def move_to_result(self) -> Sequence[Run]:
        """Return the attempts' records for the task's result. Their keys are deleted when the task completes."""
        if self._is_saved:
            self._attempt.delete(self._prefix, prefix=True)
        return records.shortened(self.runs)

    async def _save_and_load(self) -> None:
        """Store the current attempt, and load the earlier ones.

        An error is only logged, because failed bookkeeping must not fail the task.
        """
        ttl = self._options.keep_seconds + RUN_SLACK_SECONDS
        put = txn.put(self._key, json.dumps(asdict(self._current)), ttl=ttl)
        try:
            result = await self._options.client.txn(then=[txn.get(self._prefix, range_end=self._key), put])
        except ClientError as error:
            log.warning("could not record task attempt", task=self._attempt.id, reason=error.message)
            return
        self._is_saved = True
        self._earlier = records.read_runs(cast(GetResult, result.responses[0]))
