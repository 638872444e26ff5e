"""Runs isolated tasks in child processes, so that a hung task can be killed and a crash affects no other task."""

import asyncio
import importlib
import multiprocessing
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, Final, final

from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.change import Attempt, running
from kvstore.tasks.function import TaskFunction, encode_result

# Not forked: the worker has threads and sockets.
_CONTEXT: Final = multiprocessing.get_context("spawn")
_PROGRESS: Final = 0
_DONE: Final = 1
_FAILED: Final = 2


class ChildFailed(Exception):
    """The function raised; the message is its traceback."""


@final
class Child:
    """A child process that runs one task at a time."""

    def __init__(self) -> None:
        self._connection, theirs = _CONTEXT.Pipe()
        self._process = _CONTEXT.Process(target=_serve, args=(theirs,), daemon=True)
        self._process.start()
        theirs.close()

    async def run(self, function: TaskFunction[..., Any], attempt: Attempt, args: Any, kwargs: Any) -> bytes:
        """Run the function, copy its writes and tasks into `attempt`, and return its encoded result.

        Raises ChildFailed if the function raised, or EOFError if the process died.
        """
        where = (function.function.__module__, function.function.__qualname__)
        self._connection.send((where, attempt.id, attempt.number, attempt.results, attempt.token, args, kwargs))
        while True:
            kind, content = await self._receive()
            if kind == _PROGRESS:
                attempt.progress(content)
            elif kind == _FAILED:
                raise ChildFailed(content)
            else:
                result, encoded_txn, tasks = content
                if encoded_txn is not None:
                    request = TxnRequest.FromString(encoded_txn)
                    attempt.when(*request.compare)
                    attempt.operations += [getattr(op, op.WhichOneof("request") or "") for op in request.success]
                attempt.tasks += [Task.FromString(task) for task in tasks]
                return bytes(result)

    async def _receive(self) -> tuple[int, Any]:
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        loop.add_reader(self._connection.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self._connection.fileno())
        message: tuple[int, Any] = self._connection.recv()
        return message

    def kill(self) -> None:
        self._process.kill()
        self._process.join()
        self._connection.close()


def _serve(connection: Connection) -> None:
    """The child's main loop, which runs until the worker closes the pipe."""
    while True:
        try:
            (module, name), id_, number, results, token, args, kwargs = connection.recv()
        except EOFError:
            return
        try:
            function = _find(module, name)
            attempt = Attempt(id_, number, lambda text: connection.send((_PROGRESS, text)), results, token)
            running.set(attempt)
            result = function(*args, **kwargs)
            if asyncio.iscoroutine(result):
                result = asyncio.run(result)
            request = attempt.request()
            encoded_txn = None if request is None else request.SerializeToString()
            tasks = [task.SerializeToString() for task in attempt.tasks]
            connection.send((_DONE, (encode_result(name, result), encoded_txn, tasks)))
        except Exception:  # any exception fails the attempt and is reported
            connection.send((_FAILED, traceback.format_exc()))


def _find(module: str, name: str) -> Callable[..., Any]:
    found: Any = importlib.import_module(module)
    for part in name.split("."):
        found = getattr(found, part)
    return found.function if isinstance(found, TaskFunction) else found
