"""Builds the kvstore `App` that `manage.py kvstore_worker` serves: a backend's tasks, hooks and schedules."""

import threading
from typing import Any, cast, final

import django
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils.module_loading import autodiscover_modules, import_string

from kvstore.client.logs import Logger
from kvstore.contrib.django import records
from kvstore.contrib.django.api import signals, task_backends
from kvstore.contrib.django.backend import KvstoreBackend
from kvstore.contrib.django.messages import declare_schedules
from kvstore.contrib.django.running import TaskRunner
from kvstore.tasks import App, AttemptOutcome, TaskFunction

log = Logger(__name__)


def load_in_child(alias: str) -> App:
    """The worker's entry point in a child process, which inherits DJANGO_SETTINGS_MODULE."""
    django.setup()
    return worker_app(cast(KvstoreBackend, task_backends[alias]))


def worker_app(backend: KvstoreBackend) -> App:
    """Return an app with which a `Worker` runs the backend's tasks."""
    app = backend.settings.new_app()
    app.functions = _ImportingRegistry(backend, app)
    _report_interruptions(backend, app)
    _register_user_hooks(backend, app)
    autodiscover_modules("tasks")  # import them now, so that a broken module fails at start-up
    declare_schedules(backend, app)
    return app


def _report_interruptions(backend: KvstoreBackend, app: App) -> None:
    """Send `task_finished` whenever a task ends without its function raising, as after a timeout or a crash."""

    @app.on_outcome
    def report_interruption(outcome: AttemptOutcome) -> None:
        if outcome.state in ("failed", "cancelled") and outcome.kind != "raised":
            # A hook must not block, so a thread reads the result and sends the signal.
            threading.Thread(target=_send_finished, args=[backend, outcome.id], daemon=False).start()


def _send_finished(backend: KvstoreBackend, id_: str) -> None:
    try:
        signals.task_finished.send_robust(type(backend), task_result=backend.get_result(id_))
    except Exception as error:
        log.warning("could not send task_finished", task=id_, error=repr(error))
    finally:
        connections.close_all()


def _register_user_hooks(backend: KvstoreBackend, app: App) -> None:
    """Call the function whose path is in the option `hooks`."""
    if not backend.settings.hooks:
        return
    try:
        register = import_string(backend.settings.hooks)
    except ImportError as error:
        raise ImproperlyConfigured(f"TASKS[{backend.alias!r}]['OPTIONS']['hooks']: {error}") from None
    register(app)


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
                task = records.find_task(name, name_in_error=name)  # a task's name is its import path
            # If the import fails, the worker releases the task, so that a worker with newer code can run it.
            except (Exception, SystemExit) as error:
                log.warning("could not import task", name=name, error=repr(error))
                return False
            runner = TaskRunner(self._backend, task)
            self[name] = TaskFunction(runner.run, name, options={}, app=self._app)
            self[name]._mismatch = runner.mismatch
        return super().__contains__(name)
