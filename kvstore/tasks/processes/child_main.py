"""The main loop of a child process, which runs the attempts that its worker sends.

the worker sends        the child responds
Setup, once             nothing
LoadRequest             Loaded, or a Failure if it cannot import the function
Run, after Loaded       any number of progress texts and Outages, and then Finished
Stopping, during a run  nothing; a workflow sees the unread message, and suspends its run
"""

import asyncio
import inspect
import os
import pickle
import resource
import signal
import socket
import sys
import threading
from contextlib import suppress
from contextvars import copy_context
from typing import Any, final

from kvstore.client import tracing
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.app import App
from kvstore.tasks.attempt.call import FunctionCall
from kvstore.tasks.attempt.outcome import Failure, Outcome
from kvstore.tasks.attempt.signals import on_stop_signals
from kvstore.tasks.attempt.time_limit import TimeLimit
from kvstore.tasks.change import Attempt, assigned_attempt
from kvstore.tasks.processes.loading import LoadRequest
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
from kvstore.tasks.processes.program import Program
from kvstore.tasks.workflows.cache import RunCache


def serve(descriptor: int, time_limit_signal: int) -> None:
    """Run attempts until the worker closes the socket."""
    on_stop_signals(lambda: None)  # only the worker decides when its child stops
    os.set_inheritable(descriptor, False)
    with suppress(EOFError, ConnectionError), socket.socket(fileno=descriptor) as connection:
        _Server(connection, time_limit_signal).serve()


@final
class _Server:
    """The child's end of the socket. Each message is a pickle with a length prefix."""

    def __init__(self, connection: socket.socket, time_limit_signal: int) -> None:
        self._time_limit_signal = time_limit_signal
        self._connection = connection
        self._reader = connection.makefile("rb")
        self._sending = threading.Lock()  # a task may report progress from several threads
        self._pid = os.getpid()
        setup: Setup = self._receive()
        self._program = Program(setup)
        self._run_cache = RunCache()  # keeps waiting workflows in memory between their attempts
        self._asyncio_runner = asyncio.Runner()  # all attempts share its loop, so that connections stay usable

    def serve(self) -> None:
        with self._program.process_hooks:
            try:
                while True:
                    message = self._receive()
                    if not isinstance(message, Stopping):  # a `Stopping` may arrive just after its run has ended
                        self._serve_one(message)
            except EOFError:  # the worker has closed the socket
                self._asyncio_runner.run(self._run_cache.close())
                self._asyncio_runner.close()

    def _serve_one(self, request: LoadRequest) -> None:
        """Load a function, and run one attempt of it."""
        try:
            function = self._program.load_function(request)
            app = self._program.enter_app_of(function)
        except BaseException as error:
            self._send(pack_outcome(Failure.of(error)))
            return
        self._send(Loaded())

        run: Run = self._receive()
        task = Task.FromString(run.task)
        attempt = self._new_attempt(app, request.name, task, run)
        call = FunctionCall(app, function, attempt, task.payload, run.results)
        outcome = self._run(call, run.trace_context)

        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):
                stream.flush()
        if os.getpid() != self._pid:  # the task has forked, and this is the forked process
            os._exit(1 if isinstance(outcome, Failure) else 0)
        self._send(Finished(pack_outcome(outcome), _resident_bytes()))

    def _new_attempt(self, app: App, name: str, task: Task, run: Run) -> Attempt:
        time_limit = TimeLimit() if task.run_timeout_ms or task.is_workflow else None
        attempt = assigned_attempt(
            app,
            task,
            name=name,
            number=run.number,
            token=run.token,
            limits=run.limits,
            report_progress=self._send,
            on_outage=lambda: self._send(Outage()),
            is_stopping=self._has_message,  # during a run, the worker sends nothing but `Stopping`
            run_cache=self._run_cache,
            time_limit=time_limit,
        )
        if time_limit is not None:
            _interrupt_on_signal(self._time_limit_signal, attempt, time_limit)
        return attempt

    def _run(self, call: FunctionCall, trace_context: dict[str, str]) -> Outcome:
        context = copy_context()
        context.run(tracing.adopt, trace_context)
        if inspect.iscoroutinefunction(call.function.function):
            return self._asyncio_runner.run(call.run_async(), context=context)
        return context.run(call.run)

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


def _interrupt_on_signal(number: int, attempt: Attempt, limit: TimeLimit) -> None:
    """Interrupt the function when the worker signals that its `run_timeout`, or a run's grace period, is over."""

    def expire(*_: object) -> None:
        attempt.is_cancelled = True
        limit.expire()

    signal.signal(number, expire)


def _resident_bytes() -> int:
    if sys.platform != "linux":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss  # the peak, which macOS reports in bytes
    with open("/proc/self/statm") as file:
        _total_pages, resident_pages, *_ = file.read().split()
    return int(resident_pages) * resource.getpagesize()
