"""The main loop of a child process, which runs the attempts that its worker sends.

the worker sends        the child responds
Setup, once             nothing
LoadRequest             Loaded, or a Failure if it cannot import the function
Run, after Loaded       any number of progress texts and Outages, and then Finished
Stopping, during a run  nothing; a workflow sees the unread message, and suspends its run
"""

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
from kvstore.tasks.change import Attempt, assigned_attempt
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.hooks import around
from kvstore.tasks.processes.guard import TIME_LIMIT_SIGNAL
from kvstore.tasks.processes.loading import Loader, LoadRequest
from kvstore.tasks.processes.messages import (
    LENGTH,
    Finished,
    Loaded,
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
    """The child's end of the socket. The app is imported at the first request, to which an error can be reported."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._reader = connection.makefile("rb")
        self._sending = threading.Lock()  # a task may report progress from several threads
        self._pid = os.getpid()
        self._setup: Setup = self._receive()
        self._loader: Loader | None = None
        self._app: App | None = None
        self._functions: dict[str, TaskFunction[..., Any]] = {}
        self._process_hooks = ExitStack()  # they stay entered until the child exits
        self._run_cache = RunCache()
        self._asyncio_runner = asyncio.Runner()  # all attempts share its loop, so that connections stay usable

    def serve(self) -> None:
        with self._process_hooks:
            try:
                while True:
                    message = self._receive()
                    if not isinstance(message, Stopping):  # a `Stopping` may arrive just after its run has ended
                        self._serve_one(message)
            except EOFError:
                self._asyncio_runner.run(self._run_cache.close())
                self._asyncio_runner.close()

    def _serve_one(self, request: LoadRequest) -> None:
        try:
            function = self._load_function(request)
            if self._app is None:
                self._app = function.app or App()
                self._enter_app(self._app)
        except BaseException as error:
            self._send(pack_outcome(Failure.of(error)))
            return
        self._send(Loaded())

        run: Run = self._receive()
        task = Task.FromString(run.task)
        attempt = self._new_attempt(self._app, request.name, task, run)
        call = Call(self._app, function, attempt, task.payload, run.results)
        outcome = self._run(call, run.trace_context)

        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):
                stream.flush()
        if os.getpid() != self._pid:  # the task has forked, and this is the forked process
            os._exit(1 if isinstance(outcome, Failure) else 0)
        self._send(Finished(pack_outcome(outcome), _resident_bytes()))

    def _new_attempt(self, app: App, name: str, task: Task, run: Run) -> Attempt:
        time_limit = TimeLimit() if task.run_timeout_ms else None
        attempt = assigned_attempt(
            app,
            task,
            name=name,
            number=run.number,
            token=run.token,
            limits=run.limits,
            on_progress=self._send,
            on_outage=lambda: self._send(Outage()),
            check_stopping=self._has_message,  # during a run, the worker sends nothing but `Stopping`
            run_cache=self._run_cache,
            time_limit=time_limit,
        )
        if time_limit is not None:
            _interrupt_on_signal(attempt, time_limit)
        return attempt

    def _run(self, call: Call, trace_context: dict[str, str]) -> Outcome:
        context = copy_context()
        context.run(tracing.adopt, trace_context)
        if inspect.iscoroutinefunction(call.function.function):
            return self._asyncio_runner.run(call.run_async(), context=context)
        return context.run(call.run)

    def _load_function(self, request: LoadRequest) -> TaskFunction[..., Any]:
        if self._loader is None:
            _prepare_process(self._setup)
            self._loader = _new_loader(self._setup)
        if request.name not in self._functions:
            self._functions[request.name] = self._loader.find(request)
        return self._functions[request.name]

    def _enter_app(self, app: App) -> None:
        """Point the app at the worker's cluster, and enter its process hooks."""
        app.endpoints = self._setup.endpoints
        # The child has only the hooks that importing registers. The worker may have added others at run time.
        lacks_worker_hooks = len(app.hooks.modules) < len(self._setup.hook_modules)
        if lacks_worker_hooks:
            Logger(__name__).warning("isolated tasks run without the hooks that are not registered on import")
        self._process_hooks.enter_context(around(app.hooks.process))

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


def _prepare_process(setup: Setup) -> None:
    """Run the initializer, and reproduce the worker's main module as `multiprocessing` would."""
    label_records()
    if initializer := pickle.loads(setup.initializer):
        initializer()
    process: Any = multiprocessing.current_process()
    # If the main module starts a worker on import, this flag makes it fail instead of spawning recursively.
    process._inheriting = True
    multiprocessing.spawn.prepare(setup.preparation)
    del process._inheriting


def _new_loader(setup: Setup) -> Loader:
    return Loader(pickle.loads(setup.entry_point), setup.hook_modules, is_worker_isolated=setup.is_worker_isolated)


def _interrupt_on_signal(attempt: Attempt, limit: TimeLimit) -> None:
    """Interrupt the function when the worker signals that its `run_timeout` is over."""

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
