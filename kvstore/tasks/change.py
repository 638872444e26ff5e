"""Writes and tasks that are committed atomically, and the attempt of the running task."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, ParamSpec, Unpack

from kvstore.client import txn
from kvstore.client.blocking import loop_thread
from kvstore.client.client import Client
from kvstore.client.errors import ClientError
from kvstore.client.types import Bytes, GetResult, to_bytes
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.connections import Connected, is_outage
from kvstore.tasks.function import BY_KEYWORD, TaskFunction, given_function

P = ParamSpec("P")

PROGRESS_LENGTH_MAX: Final = 128  # the cluster stores no more
OUTAGE_SECONDS: Final = 1.0  # a read that takes longer has met an outage
RETRY_SECONDS: Final = 0.5


class Change:
    """Collects writes and tasks, which are committed atomically when the transaction or the task completes."""

    def __init__(self) -> None:
        self.compares: list[Compare] = []
        self.operations: list[txn.Request] = []
        self.tasks: list[Task] = []
        self._keys_written: set[bytes] = set()

    def when(self, *compares: Compare) -> None:
        """Commit only if these comparisons, built with `kvstore.client.txn`, are true at commit time."""
        self.compares += compares

    def put(self, key: Bytes, value: Bytes = b"", **options: Unpack[txn.PutOptions]) -> None:
        """Add a write, which replaces an earlier write of the same key. The arguments are those of `Client.put`."""
        self._add(txn.put(key, value, **options))

    def delete(self, key: Bytes, range_end: Bytes | None = None, **options: Unpack[txn.DeleteOptions]) -> None:
        """Add a deletion. The arguments are those of `Client.delete`."""
        self._add(txn.delete(key, range_end, **options))

    def _add(self, operation: PutRequest | DeleteRangeRequest) -> None:
        """A transaction may write each key only once."""
        key = _replaced_key(operation)
        if key in self._keys_written:
            self.operations[:] = [one for one in self.operations if _replaced_key(one) != key]
        elif key:
            self._keys_written.add(key)
        self.operations.append(operation)

    def submit(self, function: TaskFunction[P, object] = BY_KEYWORD, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Add a task, which is submitted with the commit. Returns its id."""
        function = given_function(function, kwargs)
        task = function.task(*args, **kwargs)
        self.tasks.append(task)
        return task.id

    def request(self) -> TxnRequest | None:
        """Return the transaction, or None if there are no comparisons or writes."""
        if not (self.compares or self.operations):
            return None
        return txn.txn(self.compares, self.operations)


def _replaced_key(operation: txn.Request) -> bytes:
    """Return the single key whose state the operation replaces entirely, or b"" if there is none."""
    if isinstance(operation, PutRequest):
        return b"" if operation.ignore_value or operation.ignore_lease else operation.key
    return operation.key if isinstance(operation, DeleteRangeRequest) and not operation.range_end else b""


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
        app: Connected | None = None,
        on_outage: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__()
        self.results = results  # in the final task of a group, the results of the other tasks
        self.id = id_  # the task's id, which is the same in every attempt
        self.number = number  # the attempt's number, starting at 1
        self.token = token  # the fencing token: higher than that of any earlier attempt of any task
        self.is_cancelled = False  # the attempt was stopped; threads cannot be interrupted and should poll this
        self._report_progress = tell
        self._app = app
        self._on_outage = on_outage
        self._reads: dict[bytes, tuple[bytes | None, int]] = {}  # by key: its value and its mod revision

    def progress(self, text: object) -> None:
        """Report progress such as "3/10" or "40%", which `kvctl task` shows. Any other value is converted to text."""
        shown = text.decode(errors="replace") if isinstance(text, bytes) else str(text)
        self._report_progress(shown[:PROGRESS_LENGTH_MAX].encode(errors="replace").decode())

    def get(self, key: Bytes, *, check: bool = True) -> bytes | None:
        """Return the value of a key, or None if it does not exist. The attempt sees its own writes.

        It waits while the cluster is unreachable.

        check: commit the attempt's writes and tasks only if the key has not changed since. Otherwise the task runs
            again, without using up a retry.
        """
        with suppress(RuntimeError):
            asyncio.get_running_loop()
            raise TypeError("get would block the event loop; in a coroutine, use `await current().aget(key)`")
        return loop_thread().run(self.aget(key, check=check))

    async def aget(self, key: Bytes, *, check: bool = True) -> bytes | None:
        """Like `get`, for coroutines."""
        wanted = to_bytes(key)
        if written := self._written(wanted):
            return written[0]
        if check and wanted in self._reads:
            return self._reads[wanted][0]
        if self._app is None:
            raise RuntimeError("this attempt has no app to read keys with; in a test, use InlineAttempt")
        found = await self._read(self._app.client, wanted)
        read = (found.value, found.kvs[0].mod_revision if found.kvs else 0)
        return (self._reads.setdefault(wanted, read) if check else read)[0]

    async def _read(self, client: Client, key: bytes) -> GetResult:
        """Read a key, and wait out an outage, which must not use up the attempt."""
        timer = asyncio.get_running_loop().call_later(OUTAGE_SECONDS, self._on_outage)
        try:
            while True:
                try:
                    return await client.get(key)
                except ClientError as error:
                    if self.is_cancelled or not is_outage(error):
                        raise
                await asyncio.sleep(RETRY_SECONDS)
        finally:
            timer.cancel()

    def _written(self, key: bytes) -> list[bytes | None]:
        """Return the value that the attempt has given the key, as a list that is empty if there is none."""
        for one in reversed(self.operations):
            if isinstance(one, PutRequest) and one.key == key and not one.ignore_value:
                return [one.value]
            if isinstance(one, DeleteRangeRequest) and (
                one.key == key or (one.key < key and (key < one.range_end or one.range_end == b"\0"))
            ):
                return [None]
        return []

    def request(self) -> TxnRequest | None:
        """Return the transaction, or None if there is none. Reads are conditions only for writes and tasks."""
        if not (self._reads and (self.operations or self.tasks)):
            return super().request()
        unchanged = [txn.mod_revision(key).equals(revision) for key, (_, revision) in self._reads.items()]
        return txn.txn([*self.compares, *unchanged], self.operations)


running: ContextVar[Attempt] = ContextVar("kvstore task")


def current() -> Attempt:
    """Return the current task attempt. Raises `LookupError` outside a task."""
    try:
        return running.get()
    except LookupError:
        raise LookupError(
            "current() works only in a running task; in a test, use InlineAttempt; "
            "to a thread that a task starts, pass the attempt as an argument"
        ) from None
