"""A child process as its worker sees it. child_main.py is the other side.

The worker starts a *guard* process (guard.py), which forks the child. Signals and the exit code go through the guard.
"""

import asyncio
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
from kvstore.tasks.attempt.call import FunctionCall
from kvstore.tasks.attempt.outcome import Failure, Outcome
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.processes import guard
from kvstore.tasks.processes.child_output import ChildOutput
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
    unpack_outcome,
)

LOAD_SECONDS: Final = 600.0  # the time that a child has to import the app and run the process hooks
EXIT_SECONDS: Final = 5.0  # the time that an idle child has to finish its hooks and exit
POLL_SECONDS: Final = 0.01


@final
class Child:
    """A child process that runs one attempt at a time."""

    def __init__(self, setup: Setup) -> None:
        self.attempts = 0
        self.memory = 0  # the child's resident bytes after its last attempt
        self.is_ready = False  # the child has finished an attempt without an interrupt, and has been idle since
        self._is_interrupted = False
        self._socket, child_socket = socket.socketpair()
        self._socket.setblocking(False)
        # The setup message is sent with the first request, since a constructor cannot await.
        self._unsent = encode(setup)
        self._output = ChildOutput()
        self._guard = self._start_guard(child_socket)

    def _start_guard(self, child_socket: socket.socket) -> subprocess.Popen[bytes]:
        arguments = [str(os.getpid()), str(child_socket.fileno()), *map(str, sys.path)]
        # This closes only the worker's copies of the child's ends. Threads keep reading the output until it ends.
        with child_socket, closing(self._output):
            self._output.open()
            return subprocess.Popen(
                [sys.executable, "-P", guard.__file__, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=self._output.stdout,
                stderr=self._output.stderr,
                pass_fds=[child_socket.fileno()],
                start_new_session=True,  # a signal to the worker's process group must not end the attempt
            )

    async def load(self, function: TaskFunction[..., Any]) -> Failure | None:
        """Have the child import the function, which also proves that the child is alive. Return a failure, or None."""
        try:
            async with asyncio.timeout(LOAD_SECONDS):
                await self._send(LoadRequest.of(function))
                response: Loaded | Failure = await self._receive()
                return response if isinstance(response, Failure) else None
        except TimeoutError:
            return Failure(f"the task's child process did not load the app within {LOAD_SECONDS:g} s", kind="crashed")
        except EOFError, ConnectionError:
            return await self._crash_failure()

    async def run(
        self, call: FunctionCall, on_outage: Callable[[], None], stopping: asyncio.Event | None = None
    ) -> Outcome:
        """Run an attempt of the function that the child has loaded.

        stopping: notify the child when this is set, so that it suspends its workflow run for another worker.
        """
        request = _run_request(call)
        notifying = None
        try:
            await self._send(request)
            if stopping is not None:
                notifying = asyncio.create_task(self._notify_of_stop(stopping))
            finished = await self._receive_until_finished(call, on_outage)
        except EOFError, ConnectionError:
            return await self._crash_failure()
        finally:
            if notifying is not None:
                notifying.cancel()

        self.attempts += 1
        self.memory = finished.memory
        self.is_ready = not self._is_interrupted
        return unpack_outcome(finished.outcome)

    async def _receive_until_finished(self, call: FunctionCall, on_outage: Callable[[], None]) -> Finished:
        while True:
            message = await self._receive()
            if isinstance(message, Finished):
                return message
            if isinstance(message, Outage):  # the task has to wait for the cluster
                on_outage()
            else:  # any other message is a progress text
                call.attempt.progress(message)

    async def _notify_of_stop(self, stopping: asyncio.Event) -> None:
        await stopping.wait()
        with suppress(OSError):
            await self._send(Stopping())

    async def stop(self) -> None:
        """Stop the child, and wait until it and all its descendants have exited.

        A busy child is killed at once. An idle child first gets EXIT_SECONDS to exit by itself.
        """
        try:
            if self.is_ready:
                await self._let_exit()
        finally:
            self.kill()
            self._socket.close()
        await self._wait_for_exit()
        await self._drain_output()

    async def _let_exit(self) -> None:
        with suppress(OSError):  # includes TimeoutError
            self._socket.shutdown(socket.SHUT_WR)  # the child exits at the end of its input
            async with asyncio.timeout(EXIT_SECONDS):
                await self._wait_for_exit()

    async def _drain_output(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(EXIT_SECONDS):
                while not self._output.is_drained:  # noqa: ASYNC110 (asyncio cannot wait for a thread)
                    await asyncio.sleep(POLL_SECONDS)

    def interrupt(self) -> None:
        """Interrupt the function at its time limit. The child is not reused, so the task's subprocesses are killed."""
        self._is_interrupted = True
        self.is_ready = False
        self._guard.send_signal(guard.TIME_LIMIT_SIGNAL)

    def kill(self) -> None:
        self._guard.send_signal(guard.KILL_SIGNAL)

    async def _wait_for_exit(self) -> int:
        while (code := self._guard.poll()) is None:  # noqa: ASYNC110 (asyncio cannot wait for a Popen)
            await asyncio.sleep(POLL_SECONDS)
        return code

    async def _crash_failure(self) -> Failure:
        code = await self._wait_for_exit()
        # A negative code means that a signal has killed the guard itself. If a signal has killed the child, the guard
        # exits with SIGNALLED plus the signal's number.
        signal_number = -code if code < 0 else code - guard.SIGNALLED
        cause = f"exit code {code}"
        if signal_number in list(signal.Signals):
            cause = f"signal {signal.Signals(signal_number).name}"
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


def _run_request(call: FunctionCall) -> Run:
    attempt = call.attempt
    task = attempt._task.SerializeToString()
    trace_context = {} if tracing.tracer() is None else tracing.carrier()
    return Run(task, attempt.number, attempt.token, call.results, attempt._limits, trace_context)
