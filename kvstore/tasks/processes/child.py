"""The worker's pool of child processes, in which a hung task can be killed and a crash affects no other task."""

import asyncio
import inspect
import multiprocessing.spawn
import os
import pickle
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final, final

from kvstore.client import tracing
from kvstore.common.transactions import txn_of
from kvstore.pb.tasks_pb2 import TaskCompleteRequest
from kvstore.tasks.app import App
from kvstore.tasks.attempt.call import Call
from kvstore.tasks.attempt.outcome import Failure, Outcome, Success
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.processes import guard
from kvstore.tasks.processes.child_main import LENGTH, Finished, Outage, Run, Setup, Stopping, encode
from kvstore.tasks.processes.child_output import ChildOutput
from kvstore.tasks.processes.loading import Load

LOAD_SECONDS: Final = 600.0  # the time that a child has to import the app and run the process hooks
EXIT_SECONDS: Final = 5.0  # the time that an idle child has to finish its hooks and exit
POLL_SECONDS: Final = 0.01


@final
class Child:
    """A child process that runs one attempt at a time."""

    def __init__(self, setup: Setup) -> None:
        self.attempts = 0
        self.memory = 0
        self.is_ready = False  # the child has responded to the last request, and can take another
        self._is_interrupted = False
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        self._unsent = encode(setup)
        arguments = [str(os.getpid()), str(theirs.fileno()), *map(str, sys.path)]
        self._output = ChildOutput()
        with theirs, closing(self._output):
            self._output.open()
            self._guard = subprocess.Popen(
                [sys.executable, "-P", guard.__file__, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=self._output.stdout,
                stderr=self._output.stderr,
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # a signal to the worker's process group must not end the attempt
            )

    async def load(self, function: TaskFunction[..., Any]) -> Failure | None:
        """Have the child import the function, which also proves that the child is alive. Return a failure, or None."""
        try:
            async with asyncio.timeout(LOAD_SECONDS):
                await self._send(Load.of(function))
                failure: Failure | None = await self._receive()
                return failure
        except TimeoutError:
            return Failure(f"the task's child process did not load the app within {LOAD_SECONDS:g} s", kind="crashed")
        except (EOFError, ConnectionError):
            return await self._died()

    async def run(self, call: Call, on_outage: Callable[[], None], stopping: asyncio.Event | None = None) -> Outcome:
        """stopping: tell the child when this is set, so that it hands its workflow run over."""

        async def tell(event: asyncio.Event) -> None:
            await event.wait()
            with suppress(OSError):
                await self._send(Stopping())

        attempt = call.attempt
        telling = None
        try:
            await self._send(
                Run(
                    attempt._task.SerializeToString(),
                    attempt.number,
                    attempt.token,
                    call.results,
                    attempt._limits,
                    {} if tracing.tracer() is None else tracing.carrier(),
                )
            )
            telling = None if stopping is None else asyncio.create_task(tell(stopping))
            while not isinstance(message := await self._receive(), Finished):
                if isinstance(message, Outage):
                    on_outage()
                else:
                    attempt.progress(message)
        except (EOFError, ConnectionError):
            return await self._died()
        finally:
            if telling is not None:
                telling.cancel()
        self.attempts += 1
        self.memory = message.memory
        self.is_ready = not self._is_interrupted
        if isinstance(message.outcome, Failure):
            return message.outcome
        request = TaskCompleteRequest.FromString(message.outcome)
        received = request.received_signals if request.HasField("received_signals") else None
        return Success(request.result, txn_of(request), request.tasks, received)

    async def end(self) -> None:
        """Stop the child, and wait until it and all its descendants have exited.

        A busy child is killed at once. An idle child first gets EXIT_SECONDS to exit by itself.
        """
        try:
            if self.is_ready:
                with suppress(OSError):  # includes TimeoutError
                    self._socket.shutdown(socket.SHUT_WR)
                    async with asyncio.timeout(EXIT_SECONDS):
                        await self._exit_code()
        finally:
            self.kill()
            self._socket.close()
        await self._exit_code()
        with suppress(TimeoutError):
            async with asyncio.timeout(EXIT_SECONDS):
                while not self._output.is_drained:  # noqa: ASYNC110 (asyncio cannot wait for a thread)
                    await asyncio.sleep(POLL_SECONDS)

    def interrupt(self) -> None:
        """Tell the function that its time is up. The child is not reused, so that what the task has started dies."""
        self._is_interrupted = True
        self.is_ready = False
        self._guard.send_signal(guard.TIME_LIMIT_SIGNAL)

    def kill(self) -> None:
        self._guard.send_signal(guard.KILL_SIGNAL)

    async def _exit_code(self) -> int:
        while (code := self._guard.poll()) is None:  # noqa: ASYNC110 (asyncio cannot wait for a Popen)
            await asyncio.sleep(POLL_SECONDS)
        return code

    async def _died(self) -> Failure:
        code = await self._exit_code()
        number = -code if code < 0 else code - guard.SIGNALLED
        cause = f"signal {signal.Signals(number).name}" if number in list(signal.Signals) else f"exit code {code}"
        return Failure(f"the task's child process exited unexpectedly, with {cause}", kind="crashed")

    async def _send(self, message: object) -> None:
        data = self._unsent + encode(message)
        self._unsent = b""
        self.is_ready = False
        await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def _receive(self) -> Any:
        (length,) = LENGTH.unpack(await self._read(LENGTH.size))
        data = await self._read(length)
        await asyncio.sleep(0)  # a flood of progress reports must not starve the loop
        return pickle.loads(data)

    async def _read(self, length: int) -> bytearray:
        data = bytearray()
        while len(data) < length:
            part = await asyncio.get_running_loop().sock_recv(self._socket, min(length - len(data), 1 << 20))
            if not part:
                raise EOFError
            data += part
        return data


@final
class Children:
    """Starts child processes on demand, reuses them, and replaces those that have died or reached a limit."""

    def __init__(
        self,
        app: App,
        *,
        runs_plain_functions: bool,
        max_tasks: int,
        max_memory: int,
        initializer: Callable[[], object] | None,
        entry_point: Callable[[], App] | None,
    ) -> None:
        self._app = app
        self._runs_plain_functions = runs_plain_functions
        self._max_tasks = max_tasks
        self._max_memory = max_memory
        self._initializer = pickle.dumps(initializer)
        self._entry_point = pickle.dumps(entry_point)
        self._idle: list[Child] = []
        self._ending: set[asyncio.Task[None]] = set()

    def runs(self, function: TaskFunction[..., Any]) -> bool:
        """Return whether the function runs in a child process."""
        if function.isolated:
            return True
        return self._runs_plain_functions and not inspect.iscoroutinefunction(function.function)

    @property
    def has_unused_limits(self) -> bool:
        """Whether children have a limit, although no function runs in one."""
        if self._runs_plain_functions or any(map(self.runs, self._app.functions.values())):
            return False
        return bool(self._max_tasks or self._max_memory)

    async def take(self, function: TaskFunction[..., Any]) -> Child | Failure:
        """Return a child that has loaded the function, or the reason why a new child could not load it."""
        while True:
            is_new = not self._idle
            child = Child(self._setup()) if is_new else self._idle.pop()
            try:
                failure = await child.load(function)
            except BaseException:
                self._end(child)
                raise
            if failure is None:
                return child
            self._end(child)
            if is_new:
                return failure

    def give_back(self, child: Child) -> None:
        is_spent = 0 < self._max_tasks <= child.attempts or 0 < self._max_memory <= child.memory
        if child.is_ready and not is_spent:
            self._idle.append(child)
        else:
            self._end(child)

    async def close(self) -> None:
        while self._idle:
            self._end(self._idle.pop())
        await asyncio.gather(*self._ending)

    def _end(self, child: Child) -> None:
        if not child.is_ready:
            child.kill()  # kill it before the failure is reported, so that the next attempt cannot overlap this one
        ending = asyncio.create_task(child.end())
        self._ending.add(ending)
        ending.add_done_callback(self._ending.discard)

    def _setup(self) -> Setup:
        preparation = multiprocessing.spawn.get_preparation_data("task")
        preparation["authkey"] = bytes(preparation["authkey"])
        return Setup(
            preparation,
            self._initializer,
            self._entry_point,
            self._runs_plain_functions,
            self._app.hooks.modules,
            self._app.endpoints,
        )
