"""The main loop of a child process, which runs the attempts that its worker sends (see messages.py)."""

import asyncio
import inspect
import multiprocessing
import multiprocessing.spawn
import os
import pickle
import resource
import signal
import socket
import sys
import threading
from contextlib import ExitStack, suppress
from contextvars import copy_context
from typing import Any, final

from kvstore.client import tracing
from kvstore.client.logs import Logger
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.app import App
from kvstore.tasks.attempt.call import Call
from kvstore.tasks.attempt.log_context import label_records
from kvstore.tasks.attempt.outcome import Failure, Outcome
from kvstore.tasks.attempt.signals import on_stop_signals
from kvstore.tasks.attempt.time_limit import TimeLimit
from kvstore.tasks.change import Attempt
from kvstore.tasks.errors import FailedTask
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.hooks import around
from kvstore.tasks.processes.guard import TIME_LIMIT_SIGNAL
from kvstore.tasks.processes.loading import Load, Loader
from kvstore.tasks.processes.messages import (
    LENGTH,
    Finished,
    Outage,
    Run,
    Setup,
    Stopping,
    encode,
    pack_outcome,
)
from kvstore.tasks.workflows.cache import RunCache


def serve(descriptor: int) -> None:
    """Run attempts until the worker closes the socket."""
    on_stop_signals(lambda: None)  # only the worker decides when its child stops
    os.set_inheritable(descriptor, False)
    with suppress(EOFError, ConnectionError), socket.socket(fileno=descriptor) as connection:
        _Server(connection).serve()


@final
class _Server:
    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._reader = connection.makefile("rb")
        self._sending = threading.Lock()  # a task may report progress from several threads
        self._pid = os.getpid()
        self._setup: Setup = self._receive()
        self._loader: Loader | None = None
        self._app: App | None = None
        self._functions: dict[str, TaskFunction[..., Any]] = {}
        self._stack = ExitStack()  # the process hooks, which stay entered until the child exits
        self._run_cache = RunCache()
        self._loop = asyncio.Runner()  # one event loop for all attempts, so that their connections stay usable

    def serve(self) -> None:
        with self._stack:
            try:
                while True:
                    message = self._receive()
                    if not isinstance(message, Stopping):  # a `Stopping` may arrive just after its run has ended
                        self._serve_one(message)
            except EOFError:
                self._loop.run(self._run_cache.close())
                self._loop.close()

    def _serve_one(self, load: Load) -> None:
        try:
            app, function = self._load(load)
        except BaseException as error:
            self._send(pack_outcome(Failure.of(error)))
            return
        self._send(None)  # the function is loaded

        run: Run = self._receive()
        attempt = self._new_attempt(app, load.name, run)
        call = Call(app, function, attempt, attempt._task.payload, run.results)
        outcome = self._run(call, run.trace_context)

        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):
                stream.flush()
        if os.getpid() != self._pid:  # the task has forked, and this is the forked process
            os._exit(1 if isinstance(outcome, Failure) else 0)
        self._send(Finished(pack_outcome(outcome), _resident_bytes()))

    def _new_attempt(self, app: App, name: str, run: Run) -> Attempt:
        task = Task.FromString(run.task)
        attempt = Attempt(
            task.id, run.number, self._send, token=run.token, app=app, on_outage=lambda: self._send(Outage())
        )
        attempt.name = name
        attempt.failure = FailedTask.of(task)
        attempt._limits = run.limits
        attempt._task = task
        attempt._is_stopping = self._has_message  # during a run, the worker sends nothing but `Stopping`
        attempt._run_cache = self._run_cache
        if task.run_timeout_ms:
            _interrupt_on_signal(attempt)
        return attempt

    def _run(self, call: Call, trace_context: dict[str, str]) -> Outcome:
        context = copy_context()
        context.run(tracing.adopt, trace_context)
        if inspect.iscoroutinefunction(call.function.function):
            return self._loop.run(call.run_async(), context=context)
        return context.run(call.run)

    def _load(self, load: Load) -> tuple[App, TaskFunction[..., Any]]:
        """Import a function. The first call also prepares the process, and enters the app's process hooks."""
        if self._loader is None:
            self._prepare()
            self._loader = Loader(
                pickle.loads(self._setup.entry_point),
                self._setup.hook_modules,
                is_worker_isolated=self._setup.is_worker_isolated,
            )
        if load.name not in self._functions:
            self._functions[load.name] = self._loader.find(load)
        function = self._functions[load.name]
        if self._app is None:
            self._app = function.app or App()
            self._app.endpoints = self._setup.endpoints
            if len(self._app.hooks.modules) < len(self._setup.hook_modules):
                Logger(__name__).warning("isolated tasks run without the hooks that are not registered on import")
            self._stack.enter_context(around(self._app.hooks.process))
        return self._app, function

    def _prepare(self) -> None:
        """Run the initializer, and reproduce the worker's main module as `multiprocessing` would."""
        label_records()
        if initializer := pickle.loads(self._setup.initializer):
            initializer()
        process: Any = multiprocessing.current_process()
        # If the main module starts a worker on import, this flag makes it fail instead of spawning recursively.
        process._inheriting = True
        multiprocessing.spawn.prepare(self._setup.preparation)
        del process._inheriting

    def _has_message(self) -> bool:
        with suppress(BlockingIOError):
            self._connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
            return True
        return False

    def _receive(self) -> Any:
        header = self._reader.read(LENGTH.size)
        if len(header) < LENGTH.size:
            raise EOFError
        (length,) = LENGTH.unpack(header)
        return pickle.loads(self._reader.read(length))

    def _send(self, message: object) -> None:
        with self._sending:
            self._connection.sendall(encode(message))


def _interrupt_on_signal(attempt: Attempt) -> None:
    limit = attempt._time_limit = TimeLimit()

    def expire(*_: object) -> None:
        attempt.is_cancelled = True
        limit.expire()

    signal.signal(TIME_LIMIT_SIGNAL, expire)


def _resident_bytes() -> int:
    if sys.platform != "linux":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss  # the peak, which macOS reports in bytes
    with open("/proc/self/statm") as file:
        _total_pages, resident_pages, *_ = file.read().split()
    return int(resident_pages) * resource.getpagesize()
