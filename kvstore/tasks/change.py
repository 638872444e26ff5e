"""`Change` collects writes and tasks for an atomic commit. `Attempt` is the `Change` of a running task."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeAlias, TypeVar, Unpack

from kvstore.client import txn as ops
from kvstore.client.blocking import loop_thread
from kvstore.client.calls.idempotency import NO_LIMITS, Limits
from kvstore.client.client import Client
from kvstore.client.durations import Duration, InvalidOption
from kvstore.client.errors import ClientError, NotANumber, RequestTooLarge
from kvstore.client.logs import Logger, caller, log_once, warn
from kvstore.client.task_ids import is_generated
from kvstore.client.types import Bytes, TxnResult, to_bytes
from kvstore.common.task_rules import PROGRESS_LENGTH_MAX, shorten
from kvstore.common.transactions import TASKS_MAX, AnyPut, AnyTxn, all_ops
from kvstore.pb.keys_pb2 import ExpireRequest, IncrementRequest, KeysOp, KeysPutRequest, SignalRequest
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest
from kvstore.pb.tasks_pb2 import Task, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.attempt.time_limit import TimeLimit
from kvstore.tasks.connections import Connected, is_outage
from kvstore.tasks.errors import FailedTask
from kvstore.tasks.function import BY_KEYWORD, TaskFunction, given_function

P = ParamSpec("P")
T = TypeVar("T")
_Write: TypeAlias = AnyPut | DeleteRangeRequest | IncrementRequest  # a write of a single key

log = Logger(__name__)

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
        self._writes: dict[bytes, _Write] = {}  # by key
        self._increment_options: dict[bytes, object] = {}  # by key: the bounds and the TTL as the caller gave them
        self._ranges: list[DeleteRangeRequest] = []
        self._reads: dict[bytes, tuple[bytes | None, int]] = {}  # by key: its value and its mod revision

    def when(self, *compares: Compare) -> None:
        """Commit only if these comparisons, built with `kvstore.client.txn`, are true at commit time."""
        self._grow(sum(one.ByteSize() for one in compares), compares=len(compares))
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
        if put.ignore_value or put.ignore_lease or (keep_ttl and not keeps_stored_ttl):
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
                _check_outside(delete, write)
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
            increment = _sum(earlier, increment)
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
        """Add a nested transaction. Its comparisons choose its branch, and do not prevent the commit."""
        nested = ops.txn(when, then, otherwise)
        for compare in nested.compare:
            if compare.target != Compare.VALUE:
                continue  # a version or a revision rightly asks whether the key existed, or has changed
            is_written = any(_uses(compare, key) for key in self._writes)
            if is_written or any(_uses(delete, compare.key) for delete in self._ranges):
                warn("a nested `txn` compares the stored key, which an earlier step changes; add it first or use `get`")
        self._append(nested)

    def submit(self, function: TaskFunction[P, object] = BY_KEYWORD, /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Add a task and return its id.

        If a task or a step stores that id, and the unique key turns out to be taken, the id leads to the task that
        has the key. After `App.transaction`, `ids` has the id of that task.
        """
        task = given_function(function, kwargs).task(*args, **kwargs)
        for earlier in self.tasks if task.unique_key else ():
            if (earlier.queue or "default", earlier.unique_key) == (task.queue or "default", task.unique_key):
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

    def _write(self, write: _Write) -> list[ExpireRequest]:
        """Add a write, or replace an earlier write of its key. Return the `expire` operations that then follow it."""
        for delete in self._ranges:
            _check_outside(delete, write)
        earlier = self._writes.get(write.key)
        expires = []
        # A program may have removed the earlier write from `operations`.
        position = (
            None if earlier is None else next((at for at, one in enumerate(self.operations) if one is earlier), None)
        )
        if earlier is None or position is None:
            self._append(write)
        else:
            between = [one for one in self.operations[position + 1 :] if _uses(one, write.key)]
            # If the only operations on this key since the earlier write are range deletes, put the write after them.
            moves = bool(between) and all(isinstance(one, DeleteRangeRequest) for one in between)
            moves = moves and not isinstance(write, IncrementRequest)
            _check_replaceable(earlier, [] if moves else between, write)
            if not isinstance(write, IncrementRequest):
                write.prev_kv |= getattr(earlier, "prev_kv", False)
            self._grow(write.ByteSize() - earlier.ByteSize())
            del self.operations[position]
            self.operations.insert(len(self.operations) if moves else position, write)
            expires = [one for one in between if isinstance(one, ExpireRequest)]
        self._writes[write.key] = write
        return expires

    def _grow(self, size: int, *, operations: int = 0, compares: int = 0) -> None:
        count = max(len(self.operations) + operations, len(self.compares) + len(self._reads) + compares)
        if 0 < self._limits.txn_ops < count:
            raise RequestTooLarge(
                f"a transaction can have {self._limits.txn_ops} operations, and as many conditions and checked reads "
                "(--max-txn-ops)"
            )
        if 0 < self._limits.request_bytes < self._bytes + size:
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
        wanted = to_bytes(key)
        if written := self._written(wanted):
            return written[0]
        if check and wanted in self._reads:
            return self._incremented(wanted, self._reads[wanted][0])
        if check and (self.operations or self.tasks):
            self._grow(len(wanted), compares=1)
        found = await self._read(lambda client: client.get(wanted))
        read = (found.value, found.kvs[0].mod_revision if found.kvs else 0)
        return self._incremented(wanted, (self._reads.setdefault(wanted, read) if check else read)[0])

    def ttl(self, key: Bytes) -> float | None:
        """Return the seconds until the stored key expires, as `Client.ttl` does. Unlike `get`, it adds no condition."""
        return _blocking("ttl", self.attl(key))

    async def attl(self, key: Bytes) -> float | None:
        """Like `ttl`, for coroutines."""
        wanted = to_bytes(key)
        nested = [op for one in self.operations if isinstance(one, AnyTxn) for op in all_ops(one)]
        steps = [*self.operations, *(getattr(op, op.WhichOneof("request") or "") for op in nested)]
        stored = await self._read(lambda client: client.ttl(key))
        if any(_replaces_ttl(one, stored) and _uses(one, wanted) for one in steps):
            warn("`ttl` returns the stored TTL, which an earlier step of the transaction may replace; read it first")
        return stored

    async def _read(self, call: Callable[[Client], Awaitable[T]]) -> T:
        if self._app is None:
            raise RuntimeError("this attempt has no app to read keys with; in a test, use InlineAttempt")
        return await call(self._app.client)

    def _written(self, key: bytes) -> list[bytes | None]:
        """Return `[value]` if this transaction's own writes determine the key's value, and `[]` if they do not."""
        is_counter = False  # whether a later operation increments the key
        for one in reversed(self.operations):
            is_counter |= isinstance(one, IncrementRequest) and one.key == key
            if isinstance(one, AnyPut) and one.key == key and not one.ignore_value:
                return [one.value]
            if isinstance(one, DeleteRangeRequest) and _uses(one, key):
                return [self._incremented(key, None) if is_counter else None]
            for op in all_ops(one) if isinstance(one, AnyTxn) else ():
                is_incremented = isinstance(op, KeysOp) and op.request_increment.key == key
                if op.request_put.key == key or is_incremented or _uses(op.request_delete_range, key):
                    raise InvalidOption(f"cannot read {key!r:.200}, because a nested transaction may write it")
        return []

    def _incremented(self, key: bytes, stored: bytes | None) -> bytes | None:
        increment = self._writes.get(key)
        try:
            return b"%d" % (int(stored or 0) + increment.by) if isinstance(increment, IncrementRequest) else stored
        except ValueError:
            raise NotANumber(f"the value of {key!r:.200} is not a decimal integer") from None

    def _conditions(self) -> list[Compare]:
        """Return the comparisons of the commit. Reads are checked only if there are writes or tasks to commit."""
        reads = self._reads.items() if self.operations or self.tasks else ()
        return [*self.compares, *[ops.mod_revision(key).equals(revision) for key, (_, revision) in reads]]

    def request(self) -> AnyTxn | None:
        """Return the transaction, or None if there are no conditions or writes."""
        conditions = self._conditions()
        return ops.txn(conditions, self.operations) if conditions or self.operations else None


def _uses(operation: Any, key: bytes) -> bool:
    """Return whether an operation, or one that is nested in it, may read or write the key."""
    if isinstance(operation, AnyTxn):
        return any(_uses(getattr(op, op.WhichOneof("request") or ""), key) for op in all_ops(operation))
    if isinstance(operation, SignalRequest):
        return False
    end = getattr(operation, "range_end", b"")
    return bool(operation.key == key or (operation.key < key and (key < end or end == b"\0")))


def _replaces_ttl(step: object, stored: float | None) -> bool:
    if isinstance(step, IncrementRequest):
        return stored is None and step.ttl_ms > 0
    return isinstance(step, AnyPut | DeleteRangeRequest | ExpireRequest) and not getattr(step, "keep_ttl", False)


def _check_replaceable(earlier: _Write, between: Sequence[ops.AnyRequest], later: _Write) -> None:
    """Raise InvalidOption unless replacing `earlier` with `later` has the same effect as running both.

    between: the operations on the same key that were added between the two writes.
    """
    if isinstance(earlier, IncrementRequest):  # an increment, even without bounds, requires a numeric value
        loses_something = not isinstance(later, IncrementRequest)
    else:  # `ignore_value` and `ignore_lease` require that the key exists
        loses_something = isinstance(earlier, AnyPut) and (earlier.ignore_value or earlier.ignore_lease)
    if loses_something:
        raise InvalidOption(f"the earlier write of {later.key!r:.200} has a condition that would be lost")
    # Merging moves `later` before the operations in `between`. That is safe only if they are all `expire` operations,
    # and both writes are deletes or neither is.
    keeps_existence = isinstance(earlier, DeleteRangeRequest) == isinstance(later, DeleteRangeRequest)
    if not all(isinstance(one, ExpireRequest) and keeps_existence for one in between):
        raise InvalidOption(f"cannot write {later.key!r:.200} again, because another operation uses its earlier write")


def _sum(first: IncrementRequest, second: IncrementRequest) -> IncrementRequest:
    """Merge two increments. The bounds are narrowed, so that they also hold for the value between the increments."""
    minimum = max(first.minimum + second.by, second.minimum) if second.HasField("minimum") else None
    maximum = min(first.maximum + second.by, second.maximum) if second.HasField("maximum") else None
    if minimum is not None and maximum is not None and minimum > maximum:
        raise InvalidOption(f"no value of {first.key!r:.200} would stay within the bounds of all its increments")
    merged = ops.increment(first.key, first.by + second.by, minimum=minimum, maximum=maximum)
    merged.ttl_ms = first.ttl_ms
    return merged


def _check_outside(delete: DeleteRangeRequest, write: _Write) -> None:
    """Refuse a write inside a deleted range. As in etcd, a range with an open end is exempt."""
    if isinstance(write, AnyPut | IncrementRequest) and delete.key <= write.key < delete.range_end:
        raise InvalidOption(f"a transaction cannot write {write.key!r:.200} and delete a range that contains it")


def _blocking(name: str, read: Coroutine[Any, Any, T]) -> T:
    with suppress(RuntimeError):
        asyncio.get_running_loop()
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
    _is_lost = False  # a condition or a duplicate task has prevented the commit, and the program has not looked

    if not TYPE_CHECKING:  # a type checker would then accept any attribute

        def __getattribute__(self, name: str) -> Any:
            if name in ("succeeded", "ids", "duplicates", "result"):
                self._is_lost = False
            return super().__getattribute__(name)

    def __del__(self) -> None:
        if self._is_lost:
            cause = "a duplicate task" if self.duplicates else "a failed condition"
            log_once(log, f"a transaction did not commit because of {cause}; check `succeeded`", at=self._line)

    async def _commit(self, client: Client) -> None:
        self._line = "{}:{}".format(*caller())
        if not self.tasks:
            self.result = await client.txn(self._conditions(), self.operations)
            self.succeeded, self._is_lost = self.result.succeeded, not self.result.succeeded
            return
        submitted = await client.tasks.submit(self.tasks, self.request())
        self.ids, self.result = submitted.ids, submitted.txn
        # If a generated id already exists, an earlier try of this call created the task. That is not a duplicate.
        if not (submitted.repeated and any(is_generated(task.id) for task in self.tasks)):
            self.duplicates = submitted.duplicates
        self.succeeded = len(self.duplicates) < len(self.tasks) if self.result is None else self.result.succeeded
        self._is_lost = not self.succeeded and bool(self.operations or not self.ids)


class Attempt(Change):
    """One execution of a task, returned by `current()`. Its writes are committed when the task completes."""

    _task = Task()  # the source of `headers`, which are decoded only on demand
    _journal: TaskJournalResponse | None = None  # of a workflow run, if it has come with the assignment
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
        self._on_append: Callable[[], object] = bool
        self._failure: Failure | None = None  # set by a workflow: what to report in place of the function's outcome
        self._received_signals: int | None = None  # set by a workflow that has returned
        self._payload = b""
        self._is_stopping: Callable[[], bool] = bool  # whether the worker is stopping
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
