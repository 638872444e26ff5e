"""Writes and tasks that are committed atomically, and the attempt of the running task."""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, ParamSpec, Unpack

from kvstore.client import txn
from kvstore.client.types import Bytes
from kvstore.pb.rpc_pb2 import Compare, TxnRequest
from kvstore.pb.tasks_pb2 import Task

if TYPE_CHECKING:
    from kvstore.tasks.app import App
    from kvstore.tasks.function import TaskFunction

P = ParamSpec("P")


class Change:
    """Collects writes and tasks, which are committed atomically when the transaction or the task completes."""

    def __init__(self) -> None:
        self.compares: list[Compare] = []
        self.operations: list[txn.Request] = []
        self.tasks: list[Task] = []

    def when(self, *compares: Compare) -> None:
        """Commit only if these comparisons, built with `kvstore.client.txn`, are true at commit time."""
        self.compares += compares

    def put(self, key: Bytes, value: Bytes = b"", **options: Unpack[txn.PutOptions]) -> None:
        """Add a write. The arguments are those of `Client.put`."""
        self.operations.append(txn.put(key, value, **options))

    def delete(self, key: Bytes, range_end: Bytes | None = None, **options: Unpack[txn.DeleteOptions]) -> None:
        """Add a deletion. The arguments are those of `Client.delete`."""
        self.operations.append(txn.delete(key, range_end, **options))

    def submit(self, function: "TaskFunction[P, object]", *args: P.args, **kwargs: P.kwargs) -> str:
        """Add a task, which is submitted with the commit. Returns its id."""
        task = function.task(*args, **kwargs)
        self.tasks.append(task)
        return task.id

    def request(self) -> TxnRequest | None:
        """Return the transaction, or None if there are no comparisons or writes."""
        if not (self.compares or self.operations):
            return None
        return txn.txn(self.compares, self.operations)


class Attempt(Change):
    """One execution of a task, returned by `current()`. Its writes are committed when the task completes."""

    def __init__(
        self,
        id_: str,
        number: int,
        tell: Callable[[str], None],
        results: Sequence[Any] = (),
        token: int = 0,
        *,
        app: "App | None" = None,
    ) -> None:
        super().__init__()
        self.results = results  # in the final task of a group, the results of the other tasks
        self.id = id_  # the task's id, which is the same in every attempt
        self.number = number  # the attempt's number, starting at 1
        self.token = token  # the fencing token: higher than that of any earlier attempt of any task
        self.is_cancelled = False  # the attempt was stopped; threads cannot be interrupted and should poll this
        self._report_progress = tell
        self._app = app

    def progress(self, text: str) -> None:
        """Report progress as a string such as "3/10" or "40%", which `kvctl task` shows."""
        self._report_progress(text)


running: ContextVar[Attempt] = ContextVar("kvstore task")


def current() -> Attempt:
    """Return the current task attempt. Raises `LookupError` outside a task."""
    return running.get()
