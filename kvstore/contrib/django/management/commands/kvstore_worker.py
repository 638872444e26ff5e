"""`manage.py kvstore_worker`: run the tasks of a kvstore backend."""

import asyncio
import os
import signal
import sys
import threading
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import structlog
from django.core.exceptions import ImproperlyConfigured
from django.core.management import BaseCommand, CommandError
from django.utils.module_loading import autodiscover_modules

from kvstore.client.durations import InvalidOption
from kvstore.client.errors import ClientError
from kvstore.contrib.django.api import task_backends
from kvstore.contrib.django.backend import KvstoreBackend
from kvstore.contrib.django.running import worker_app
from kvstore.tasks import App, Worker
from kvstore.tasks.attempt.signals import STOP_SIGNALS, on_stop_signals
from kvstore.tasks.worker import CONCURRENCY, GRACE_SECONDS

POLL_SECONDS: Final = 0.05
CONCURRENCY_MAX: Final = 1000


class Command(BaseCommand):  # type: ignore[misc]
    help = "Runs tasks until SIGTERM or Ctrl-C, and then lets the running ones finish. A second signal exits at once."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("--backend", default="default", help="The backend's alias in TASKS.")
        add("--queues", default="", help="Queues to consume, comma-separated. Default: the backend's QUEUES.")
        add("--concurrency", type=int, default=CONCURRENCY, help="Number of tasks to run concurrently.")
        add("--grace", type=float, default=GRACE_SECONDS, help="Seconds for running tasks to finish after SIGTERM.")
        add("--metrics-address", default="", help="HOST:PORT for Prometheus metrics and a liveness probe.")
        add("--batch", action="store_true", help="Exit when the queues have no task that is due or running.")

    def handle(self, *args: Any, **options: Any) -> None:
        if not 1 <= options["concurrency"] <= CONCURRENCY_MAX:
            raise CommandError(f"--concurrency must be from 1 to {CONCURRENCY_MAX}")
        if not options["grace"] >= 0:
            raise CommandError("--grace must be 0 or more seconds")
        try:
            backend = _backend(options["backend"])
            app = worker_app(backend)
        except ImproperlyConfigured as error:
            raise CommandError(error) from None
        queues = _queues(backend, options["queues"])
        autodiscover_modules("tasks")  # import them now, so that a broken module fails at start-up
        logger = structlog.get_logger("kvstore.tasks.worker") if options["verbosity"] else None
        settings = {name: options[name] for name in ("concurrency", "grace", "metrics_address")}
        try:
            worker = Worker(app, queues, task_logger=logger, **settings)
            asyncio.run(_work(app, worker, queues if options["batch"] else ()))
        except InvalidOption as error:
            raise CommandError(error.message) from None
        except ClientError as error:
            raise CommandError(f"the cluster rejected this worker or is unreachable: {error.message}") from None
        if worker.has_running_threads and self._called_from_command_line:
            sys.stdout.flush()
            os._exit(0)  # a normal exit would wait forever for a task's thread that hangs


def _backend(alias: str) -> KvstoreBackend:
    backend = task_backends[alias]
    if not isinstance(backend, KvstoreBackend):
        raise CommandError(f"the backend {alias!r} is a {type(backend).__name__}, not a KvstoreBackend")
    return backend


def _queues(backend: KvstoreBackend, text: str) -> list[str]:
    queues = [name.strip() for name in text.split(",") if name.strip()] or sorted(backend.queues)
    if not queues:
        raise CommandError(f"the backend {backend.alias!r} has no QUEUES, so name them with --queues")
    if backend.queues and (unknown := set(queues) - backend.queues):
        raise CommandError(f"the queue {min(unknown)!r} is not in the QUEUES of the backend {backend.alias!r}")
    return queues


async def _work(app: App, worker: Worker, batch: Sequence[str]) -> None:
    """Run the worker until a signal stops it, or until the queues in `batch` are drained."""
    async with app:
        with _stopped_by_signals(worker):
            working = asyncio.create_task(worker.run())
            try:
                while batch and not working.done() and await _has_work(app, batch):
                    await asyncio.wait([working], timeout=POLL_SECONDS)
            finally:
                if batch:
                    worker.stop()
                await working


async def _has_work(app: App, queues: Sequence[str]) -> bool:
    found = await app.client.tasks.queues()
    return any(one.running or (one.waiting and not one.paused) for one in found if one.name in queues)


@contextmanager
def _stopped_by_signals(worker: Worker) -> Iterator[None]:
    loop, before = asyncio.get_running_loop(), [signal.getsignal(number) for number in STOP_SIGNALS]

    def stop() -> None:
        if worker.is_stopping:
            os._exit(1)
        loop.call_soon_threadsafe(worker.stop)

    # Only the main thread can set signal handlers. A test may use `call_command` in another thread.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    on_stop_signals(stop)
    try:
        yield
    finally:
        for number, handler in zip(STOP_SIGNALS, before, strict=True):
            signal.signal(number, handler)
