"""`Change` collects writes and tasks for an atomic commit. `Attempt` is the `Change` of a running task."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final, ParamSpec, TypeVar, Unpack

from kvstore.client import Client
from kvstore.client import txn as ops
from kvstore.client.blocking import loop_thread
from kvstore.client.calls.idempotency import NO_LIMITS, Limits
from kvstore.client.durations import Duration, InvalidOption
from kvstore.client.errors import ClientError, NotANumber, RequestTooLarge
from kvstore.client.task_ids import is_generated
from kvstore.client.types import Bytes, TxnResult, to_bytes
from kvstore.common.task_rules import PROGRESS_LENGTH_MAX, shorten
from kvstore.common.transactions import TASKS_MAX, AnyTxn
from kvstore.pb.keys_pb2 import ExpireRequest, IncrementRequest, KeysPutRequest, KeysTxnRequest
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.pb.tasks_pb2 import Task, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.attempt.time_limit import TimeLimit
from kvstore.tasks.connections import Connected, is_outage
from kvstore.tasks.errors import FailedTask
from kvstore.tasks.function import BY_KEYWORD, TaskFunction, take_function
from kvstore.tasks.merging import (
    Write,
    check_movable,
    check_outside,
    check_replaceable,
    may_write,
    must_follow,
    sum_increments,
    uses_key,
)

P = ParamSpec("P")
T = TypeVar("T")

OUTAGE_SECONDS: Final = 1.0  # a read that takes longer counts as an outage
RETRY_SECONDS: Final = 0.5


class Change:
    """Collects writes and tasks, which are committed atomically when the transaction or the task completes.

    It has each operation of `kvstore.client.txn` under the same name. A call that would take the transaction past one
    of the cluster's limits raises `RequestTooLarge`, and adds nothing.

    A transaction may write each key only once, so several writes of one key are merged, at the position of the first.
    If the merged write would not have the effect of separate calls, the later call raises `InvalidOption`.
    """

    def __init__(self, app: Connected | None = None, limits: Limits = NO_LIMITS) -> None:
        self.compares: list[Compare] = []
        self.operations: list[ops.AnyRequest] = []
        self.tasks: list[Task] = []
        self._app = app
        self._limits = limits
        self._bytes = 0
        self._writes: dict[bytes, Write] = {}  # by key
        self._increment_options: dict[bytes, object] = {}  # by key: the bounds and the TTL as the caller gave them
        self._ranges: list[DeleteRangeRequest] = []
        self._reads: dict[bytes, tuple[bytes | None, int]] = {}  # by key: its value and its mod revision

    def when(self, *compares: Compare) -> None:
        """Commit only if these comparisons, built with `kvstore.client.txn`, are true at commit time."""
        self._grow(sum(compare.ByteSize() for compare in compares), compares=len(compares))
        self.compares += compares

    def put(
        self,
        key: Bytes,
        value: Bytes = b"",
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        **options: Unpack[ops.PutOptions],
    ) -> None:
        """Add a write, which replaces an earlier write of the same key. The arguments are those of `Client.put`."""
        put = ops.put(key, value, ttl=ttl, keep_ttl=keep_ttl, **options)
        earlier = self._writes.get(put.key)
        keeps_stored_ttl = isinstance(earlier, KeysPutRequest) and earlier.keep_ttl
        needs_stored_ttl = keep_ttl and not keeps_stored_ttl
        if put.ignore_value or put.ignore_lease or needs_stored_ttl:
            self._check_unwritten(put.key)

        expires = self._write(put)
        if not keep_ttl:
            # This put replaced an earlier write in place, so it runs before `expire` operations that were added
            # earlier. Give them the put's TTL, so that they do not override it.
            for expire in expires:
                expire.CopyFrom(ops.expire(key, ttl))

    def delete(self, key: Bytes, range_end: Bytes | None = None, **options: Unpack[ops.DeleteOptions]) -> None:
        """Add a deletion. The arguments are those of `Client.delete`."""
        delete = ops.delete(key, range_end, **options)
        if delete.range_end:
            for write in self._writes.values():
                check_outside(delete, write)
            self._append(delete)
            self._ranges.append(delete)
        else:
            self._write(delete)

    def increment(
        self,
        key: Bytes,
        by: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
        ttl: Duration | None = None,
    ) -> None:
        """Add to a counter. The arguments are those of `Client.increment`.

        Increments of one key with the same options are added up. The bounds apply after each of the increments.
        """
        increment = ops.increment(key, by, minimum=minimum, maximum=maximum, ttl=ttl)
        earlier = self._writes.get(increment.key)
        options = (minimum, maximum, increment.ttl_ms)
        if isinstance(earlier, IncrementRequest) and self._increment_options[increment.key] == options:
            increment = sum_increments(earlier, increment)
        else:
            self._check_unwritten(increment.key)
        self._write(increment)
        self._increment_options[increment.key] = options

    def expire(self, key: Bytes, ttl: Duration | None) -> None:
        """Set, renew or remove a key's TTL. The arguments are those of `Client.expire`."""
        self._append(ops.expire(key, ttl))

    def message(self, topic: str, value: Bytes, *, key: Bytes = b"", headers: Mapping[str, str] | None = None) -> None:
        """Publish a message with the commit. Each message to one topic needs a `key` of its own."""
        put = ops.message(topic, value, key=key, headers=headers)
        if put.key in self._writes:
            raise InvalidOption(f"a transaction can publish only one message to {topic!r} with the key {key!r:.200}")
        self._write(put)

    def signal(self, run_id: str, name: str, value: object = None, *, kind: Any = None) -> None:
        """Send a signal to a workflow run with the commit. The arguments are those of `txn.signal`."""
        self._append(ops.signal(run_id, name, value, kind=kind))

    def txn(
        self,
        when: Sequence[Compare] = (),
        then: Sequence[ops.AnyRequest] = (),
        otherwise: Sequence[ops.AnyRequest] = (),
    ) -> None:
        """Add a nested transaction. Its comparisons choose its branch, and do not prevent the commit.

        They see the stored keys, and not the writes that were added earlier.
        """
        self._append(ops.txn(when, then, otherwise))

    def submit(self, function: TaskFunction[P, object] = BY_KEYWORD, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Add a task and return its id.

        If a task or a step stores that id, and the unique key turns out to be taken, the id leads to the task that
        has the key. After `App.transaction`, `ids` has the id of that task.
        """
        task = take_function(function, kwargs).task(*args, **kwargs)
        if task.unique_key:
            for earlier in self.tasks:
                if _unique_name(earlier) == _unique_name(task):
                    return earlier.id

        if not is_generated(task.id) and any(earlier.id == task.id for earlier in self.tasks):
            raise InvalidOption(f"the transaction already has a task with the id {task.id}")
        if len(self.tasks) >= TASKS_MAX:
            raise RequestTooLarge(f"a transaction can submit at most {TASKS_MAX} tasks; `submit_group` takes more")
        self._grow(task.ByteSize())
        self.tasks.append(task)
        return task.id

    def _check_unwritten(self, key: bytes) -> None:
        if key in self._writes:
            raise InvalidOption(f"this operation needs the stored state of {key!r:.200}, which the transaction writes")

    def _append(self, operation: ops.AnyRequest) -> None:
        self._grow(operation.ByteSize(), operations=1)
        self.operations.append(operation)

    def _write(self, write: Write) -> list[ExpireRequest]:
        """Add a write, or replace an earlier write of its key. Return the `expire` operations that then follow it."""
        for delete in self._ranges:
            check_outside(delete, write)

        earlier = self._writes.get(write.key)
        position = None if earlier is None else self._position_of(earlier)
        if position is None:
            self._append(write)
            expires = []
        else:
            expires = self._replace(position, write)
        self._writes[write.key] = write
        return expires

    def _position_of(self, write: Write) -> int | None:
        """Return the write's index in `operations`, or None if the program has removed it from there."""
        for position, operation in enumerate(self.operations):
            if operation is write:
                return position
        return None

    def _replace(self, position: int, write: Write) -> list[ExpireRequest]:
        """Replace the write at this position, and return the key's `expire` operations that were added since."""
        earlier = self._writes[write.key]
        between = [operation for operation in self.operations[position + 1 :] if uses_key(operation, write.key)]
        goes_last = must_follow(write, between)
        check_replaceable(earlier, write)
        if not goes_last:
            check_movable(earlier, between, write)

        if not isinstance(write, IncrementRequest) and getattr(earlier, "prev_kv", False):
            write.prev_kv = True  # the earlier call has asked for the previous value
        self._grow(write.ByteSize() - earlier.ByteSize())
        if goes_last:
            del self.operations[position]
            self.operations.append(write)
        else:
            self.operations[position] = write
        return [operation for operation in between if isinstance(operation, ExpireRequest)]

    def _grow(self, size: int, *, operations: int = 0, compares: int = 0) -> None:
        """Count an addition towards the limits, or raise RequestTooLarge. An unknown limit is 0, and is not checked."""
        operation_count = len(self.operations) + operations
        condition_count = len(self.compares) + len(self._reads) + compares
        if self._limits.txn_ops and max(operation_count, condition_count) > self._limits.txn_ops:
            raise RequestTooLarge(
                f"a transaction can have {self._limits.txn_ops} operations, and as many conditions and checked reads "
                "(--max-txn-ops)"
            )
        if self._limits.request_bytes and self._bytes + size > self._limits.request_bytes:
            raise RequestTooLarge(f"a transaction can have {self._limits.request_bytes} bytes (--max-request-bytes)")
        self._bytes += size

    def get(self, key: Bytes, *, check: bool = True) -> bytes | None:
        """Return the value of a key, or None if it does not exist. It reflects the writes added so far.

        In a task, it waits while the cluster is unreachable.

        check: commit the writes and tasks only if the key has not changed since. Otherwise a task runs again, without
            using up a retry.
        """
        return _blocking("get", self.aget(key, check=check))

    async def aget(self, key: Bytes, *, check: bool = True) -> bytes | None:
        """Like `get`, for coroutines."""
        name = to_bytes(key)
        is_written, value = self._written(name)
        if is_written:
            return value
        if check and name in self._reads:
            value, _ = self._reads[name]
            return self._incremented(name, value)

        has_effects = self.operations or self.tasks
        if check and has_effects:  # the read becomes a condition of the commit
            self._grow(len(name), compares=1)
        stored = await self._read(lambda client: client.get(name))
        value = stored.value
        if check:
            revision = stored.kvs[0].mod_revision if stored.kvs else 0  # a missing key compares as revision 0
            value, _ = self._reads.setdefault(name, (value, revision))  # a concurrent read may have come first
        return self._incremented(name, value)

    def ttl(self, key: Bytes) -> float | None:
        """Return the seconds until the stored key expires, as `Client.ttl` does. Unlike `get`, it adds no condition."""
        return _blocking("ttl", self.attl(key))

    async def attl(self, key: Bytes) -> float | None:
        """Like `ttl`, for coroutines."""
        name = to_bytes(key)
        return await self._read(lambda client: client.ttl(name))

    async def _read(self, call: Callable[[Client], Awaitable[T]]) -> T:
        if self._app is None:
            raise RuntimeError("this attempt has no app to read keys with; in a test, use InlineAttempt")
        return await call(self._app.client)

    def _written(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return whether this transaction's own writes determine the key's value, and that value."""
        is_incremented_later = False
        for operation in reversed(self.operations):
            match operation:
                case IncrementRequest() if operation.key == key:
                    is_incremented_later = True
                case PutRequest() | KeysPutRequest() if operation.key == key and not operation.ignore_value:
                    return True, operation.value
                case DeleteRangeRequest() if uses_key(operation, key):
                    value = self._incremented(key, None) if is_incremented_later else None
                    return True, value
                case TxnRequest() | KeysTxnRequest() if may_write(operation, key):
                    raise InvalidOption(f"cannot read {key!r:.200}, because a nested transaction may write it")
        return False, None

    def _incremented(self, key: bytes, stored: bytes | None) -> bytes | None:
        """Return the value after this transaction's increment of the key, if it has one."""
        increment = self._writes.get(key)
        if not isinstance(increment, IncrementRequest):
            return stored
        try:
            return b"%d" % (int(stored or 0) + increment.by)
        except ValueError:
            raise NotANumber(f"the value of {key!r:.200} is not a decimal integer") from None

    def _conditions(self) -> list[Compare]:
        """Return the comparisons of the commit. Reads are checked only if there are writes or tasks to commit."""
        conditions = [*self.compares]
        if self.operations or self.tasks:
            for key, (_, revision) in self._reads.items():
                conditions.append(ops.mod_revision(key).equals(revision))
        return conditions

    def request(self) -> AnyTxn | None:
        """Return the transaction, or None if there are no conditions or writes."""
        conditions = self._conditions()
        if not conditions and not self.operations:
            return None
        return ops.txn(conditions, self.operations)


def _unique_name(task: Task) -> tuple[str, str]:
    return task.queue or "default", task.unique_key


def _blocking(name: str, read: Coroutine[Any, Any, T]) -> T:
    """Run a read on the background loop. Raises TypeError if the caller is on an event loop."""
    with suppress(RuntimeError):
        asyncio.get_running_loop()  # raises RuntimeError in a thread that may block
        read.close()
        raise TypeError(f"{name} would block the event loop; in a coroutine, use `await current().a{name}(key)`")
    return loop_thread().run(read)


class Transaction(Change):
    """The `Change` that `App.transaction` yields. Its attributes are set after the block."""

    succeeded = False  # the conditions held, and the transaction committed
    ids: tuple[str, ...] = ()  # each task's id, or that of the task it duplicates; empty if a condition failed
    # The ids (from `submit`) of tasks skipped because their id or unique key was taken
    duplicates: tuple[str, ...] = ()
    result: TxnResult | None = None  # `result.responses` has one result for each operation, such as a new count

    async def _commit(self, client: Client) -> None:
        if not self.tasks:
            self.result = await client.txn(self._conditions(), self.operations)
            self.succeeded = self.result.succeeded
            return

        submitted = await client.tasks.submit(self.tasks, self.request())
        self.ids = submitted.ids
        self.result = submitted.txn
        # If a generated id already exists, an earlier try of this call created the task. That is not a duplicate.
        is_own_repeat = submitted.repeated and any(is_generated(task.id) for task in self.tasks)
        if not is_own_repeat:
            self.duplicates = submitted.duplicates

        if self.result is None:  # there was no transaction, so it has succeeded if any task is new
            self.succeeded = len(self.duplicates) < len(self.tasks)
        else:
            self.succeeded = self.result.succeeded


def do_nothing() -> None:
    """The default of a callback."""


def never() -> bool:
    """The default of a predicate."""
    return False


class Attempt(Change):
    """One execution of a task, returned by `current()`. Its writes are committed when the task completes."""

    _task = Task()  # the source of `headers`, which are decoded only on demand
    _journal: TaskJournalResponse | None = None  # a workflow run's journal, if it came with the assignment
    _time_limit: TimeLimit | None = None  # set if the task has a `run_timeout`, unless it runs on the worker's loop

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
        super().__init__(app)
        self.results = results  # in the final task of a group, the results of the other tasks
        self.id = id_  # the task's id, which is the same in every attempt
        self.name = ""  # the name of the task, or of the workflow's step
        # A key for outside services to recognise a repeated call: the task's id, or a key of the workflow's step.
        self.idempotency_key = id_
        self.failure: FailedTask | None = None  # in a failure handler, the task that was dead-lettered
        self.number = number  # the attempt's number, starting at 1
        self.token = token  # the fencing token: higher than that of any earlier attempt of any task
        self.is_cancelled = False  # the attempt was stopped; a function in a thread can poll this
        self._report_progress = tell
        self._on_outage = on_outage
        self._on_append: Callable[[], object] = do_nothing  # called after each new entry of a workflow's journal
        self._failure: Failure | None = None  # set by a workflow: what to report in place of the function's outcome
        self._received_signals: int | None = None  # set by a workflow that has returned
        self._payload = b""
        self._is_stopping: Callable[[], bool] = never  # whether the worker is stopping
        self._run_cache: Any = None  # the worker's `RunCache`

    @cached_property
    def headers(self) -> dict[str, str]:
        """The headers with which the task was submitted. In a step, those of the run."""
        return {header.name: header.value for header in self._task.headers}

    def progress(self, text: object) -> None:
        """Report progress such as "3/10" or "40%", which `kvctl task` shows. Any other value is converted to text."""
        shown = text.decode(errors="replace") if isinstance(text, bytes) else str(text)
        self._report_progress(shorten(shown, PROGRESS_LENGTH_MAX).encode(errors="replace").decode())

    async def _read(self, call: Callable[[Client], Awaitable[T]]) -> T:
        """Retry the read until the cluster is reachable, so that an outage does not fail the attempt."""
        timer = asyncio.get_running_loop().call_later(OUTAGE_SECONDS, self._on_outage)
        try:
            while True:
                try:
                    return await super()._read(call)
                except ClientError as error:
                    if self.is_cancelled or not is_outage(error):
                        raise
                await asyncio.sleep(RETRY_SECONDS)
        finally:
            timer.cancel()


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
