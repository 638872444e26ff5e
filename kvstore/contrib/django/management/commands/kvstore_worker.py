"""`manage.py kvstore_worker`: run the tasks of a kvstore backend."""

import asyncio
import os
import sys
from argparse import ArgumentParser
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import structlog
from django.core.exceptions import ImproperlyConfigured
from django.core.management import BaseCommand, CommandError

from kvstore.client.durations import InvalidOption
from kvstore.client.errors import ClientError
from kvstore.common.durations import parse_seconds
from kvstore.common.sizes import parse_bytes
from kvstore.contrib.django.api import task_backends
from kvstore.contrib.django.backend import KvstoreBackend
from kvstore.contrib.django.worker import load_in_child, worker_app
from kvstore.tasks import Worker
from kvstore.tasks.attempt.signals import restoring_stop_signals
from kvstore.tasks.worker import CONCURRENCY, GRACE_SECONDS
from kvstore.tasks.worker.command import run_worker
from kvstore.tasks.worker.reload import Sources

CONCURRENCY_MAX: Final = 1000
PREFETCH_MAX: Final = 1000
LOGGER: Final = "kvstore.tasks.worker"
WORKER_OPTIONS: Final = (
    "concurrency",
    "grace",
    "prefetch",
    "isolated",
    "max_tasks_per_child",
    "max_memory_per_child",
    "until_empty",
    "sync_schedules",
    "metrics_address",
)


class Command(BaseCommand):  # type: ignore[misc]
    help = "Runs tasks until SIGTERM or Ctrl-C, and then lets the running ones finish. A second signal exits at once."

    _sources: Sources | None = None  # set with --reload

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("--backend", default="default", help="The backend's alias in TASKS.")
        add("--queues", default="", help="Queues to consume, comma-separated. Default: the backend's QUEUES.")
        add("--concurrency", type=int, default=CONCURRENCY, help="Number of tasks to run concurrently.")
        add("--grace", type=duration, default=GRACE_SECONDS, help="Time for running tasks to finish after SIGTERM.")
        add("--prefetch", type=int, default=0, help="Number of additional tasks to prefetch.")
        add("--isolated", action="store_true", help="Run all tasks in child processes, which can be killed.")
        add("--max-tasks-per-child", type=int, default=0, help="Replace a child process after this many tasks.")
        add("--max-memory-per-child", type=parse_bytes, default=0, help="Replace a child of this size, such as 500MB.")
        add("--no-sync-schedules", dest="sync_schedules", action="store_false", help="Do not store the schedules.")
        add("--metrics-address", default="", help="HOST:PORT for Prometheus metrics and a liveness probe.")
        mode = parser.add_mutually_exclusive_group().add_argument
        mode("--batch", action="store_true", help="Exit when the queues have no task that is due or running.")
        mode("--until-empty", action="store_true", help="Exit when they have no delayed task either.")
        mode("--reload", action="store_true", help="Restart when a Python file under the current directory changes.")

    def execute(self, *args: Any, **options: Any) -> Any:
        if options.get("reload"):
            if not self._called_from_command_line:
                raise CommandError("--reload restarts the whole process, so it works only on the command line")
            self._sources = Sources(sys.orig_argv[1:])
        return super().execute(*args, **options)

    def check(self, *args: Any, **options: Any) -> None:
        self._load(partial(super().check, *args, **options))

    def handle(self, *args: Any, **options: Any) -> None:
        _check_ranges(options)
        try:
            backend = _backend(options["backend"])
            app = self._load(partial(worker_app, backend))
        except ImproperlyConfigured as error:
            raise CommandError(error) from None
        try:
            worker = Worker(
                app,
                _queues(backend, options["queues"]),
                entry_point=partial(load_in_child, backend.alias),
                task_logger=structlog.get_logger(LOGGER) if options["verbosity"] else None,
                **{name: options[name] for name in WORKER_OPTIONS if name in options},
            )
            with asyncio.Runner() as runner, restoring_stop_signals():
                run_worker(runner.get_loop(), worker, self._sources, is_batch=options["batch"])
        except InvalidOption as error:
            raise CommandError(error.message) from None
        except ClientError as error:
            raise CommandError(f"the cluster rejected this worker or is unreachable: {error.message}") from None
        if worker.has_running_threads and self._called_from_command_line:
            sys.stdout.flush()
            os._exit(0)  # a normal exit would wait forever for a task's thread that hangs

    def _load[T](self, load: Callable[[], T]) -> T:
        """Call a function that imports the project's code."""
        return load() if self._sources is None else self._sources.restart_on_error(load)


def duration(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return parse_seconds(text)


def _check_ranges(options: dict[str, Any]) -> None:
    if not 1 <= options["concurrency"] <= CONCURRENCY_MAX:
        raise CommandError(f"--concurrency must be from 1 to {CONCURRENCY_MAX}")
    if not 0 <= options.get("prefetch", 0) <= PREFETCH_MAX:
        raise CommandError(f"--prefetch must be from 0 to {PREFETCH_MAX}")
    if not options["grace"] >= 0:  # unlike `< 0`, this also rejects NaN
        raise CommandError("--grace must be 0 or more seconds")
    if options.get("max_tasks_per_child", 0) < 0:
        raise CommandError("--max-tasks-per-child must be 0 or more")


def _backend(alias: str) -> KvstoreBackend:
    backend = task_backends[alias]
    if not isinstance(backend, KvstoreBackend):
        raise CommandError(f"the backend {alias!r} is a {type(backend).__name__}, not a KvstoreBackend")
    return backend


def _queues(backend: KvstoreBackend, text: str) -> list[str]:
    """Return the queues of --queues, or by default those of the backend. A backend without QUEUES accepts any."""
    queues = [name.strip() for name in text.split(",") if name.strip()] or sorted(backend.queues)
    if not queues:
        raise CommandError(f"the backend {backend.alias!r} has no QUEUES, so name them with --queues")
    unknown = set(queues).difference(backend.queues)
    if backend.queues and unknown:
        raise CommandError(f"the queue {min(unknown)!r} is not in the QUEUES of the backend {backend.alias!r}")
    return queues
