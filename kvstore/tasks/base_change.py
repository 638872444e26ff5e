"""`Change`, the base class of a transaction and of a task's attempt.

    stock = change.get("stock/cats")    # reads now, and commits only if the key is unchanged
    change.put("stock/cats", "2")       # is only collected
    change.submit(ship, "cat")          # likewise

A task may have a *unique key*. While one task of a queue has that key, the cluster skips others with the same key.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, NamedTuple, Unpack

from kvstore.client import Client
from kvstore.client import txn as ops
from kvstore.client.background_loop import loop_thread
from kvstore.client.calls.idempotency import NO_LIMITS, Limits
from kvstore.client.durations import Duration, InvalidOption
from kvstore.client.errors import RequestTooLarge
from kvstore.client.task_ids import is_generated
from kvstore.client.types import Bytes, to_bytes
from kvstore.common.transactions import TASKS_MAX, AnyTxn
from kvstore.pb.keys_pb2 import IncrementRequest
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.connections import AppInterface
from kvstore.tasks.errors import LateWrite
from kvstore.tasks.function import TaskFunction, check_registered
from kvstore.tasks.key_use import refuse_write_in_range
from kvstore.tasks.merging import (
    Write,
    inherit_prev_kv,
    merged_position,
    needs_stored_key,
    override_expires,
    position_of,
    sum_increments,
)
from kvstore.tasks.own_writes import incremented, written_value


class _CheckedRead(NamedTuple):
    value: bytes | None
    mod_revision: int


class Change:
    """Collects writes and tasks, which are committed atomically when the transaction or the task completes.

    It has each operation of `kvstore.client.txn` under the same name. A call that would take the transaction past one
    of the cluster's limits raises `RequestTooLarge`, and adds nothing.

    A transaction may write each key only once, so several writes of one key are merged into one.
    If the merged write would not have the effect of separate calls, the later call raises `InvalidOption`.

    A change is over when its block or its function has ended. A later write raises `LateWrite`.

    A key with merged writes gets the value, lease and TTL that separate calls would give it, and the commit is refused
    if one of those calls would be. Its `version`, its `create_revision`, its history and the `deleted` count of a
    delete reflect only the merged write. A later `put` or `delete` replaces an earlier one, with its `lease`. If either
    has `prev_kv`, the result has the key as it was before the transaction. Since the bounds of added increments apply
    after each, `OutOfBounds` may name a narrower bound than you gave. These writes cannot be merged:

    - The later write needs the key's state: `increment` after `put`; `ignore_value` or `ignore_lease`; or `keep_ttl`,
    unless the earlier put has it too.

    - The earlier write has a condition that would be lost: an `increment`, `ignore_value` or `ignore_lease`.

    - An operation between the two uses the key: a nested `txn`, or an `expire` between a `put` and a `delete`.

    - A put or an increment is in a deleted range, in either order.

    If a nested `txn` may write a key, `get` of that key raises `InvalidOption`. If another operation writes it too, the
    commit raises `DuplicateKey`. The commit also checks the limits again, since only it knows a task's result and the
    exact size.

    A transaction's `result.responses` has one result for each `put`, `delete`, `increment`, `expire`, `message`,
    `signal` and `txn`, in the order of the calls. A repeated write of a key adds none: its result takes the position of
    the key's first write, unless a range delete in between covers the key.
    """

    _is_over = False
    _late_write_text: str

    def __init__(self, app: AppInterface | None = None, limits: Limits = NO_LIMITS) -> None:
        self.compares: list[Compare] = []
        self.operations: list[ops.AnyRequest] = []
        self.tasks: list[Task] = []
        self._app = app
        self._limits = limits
        self._encoded_bytes = 0  # the encoded size of all that has been collected
        self._further_events = 0  # the events after the first of each append, which count as operations too

        # Indexes of `operations`, for merging writes and for refusing those that conflict
        self._writes: dict[bytes, Write] = {}  # by key: its put, delete or increment in `operations`
        self._increment_options: dict[bytes, object] = {}  # by key: the bounds and the TTL as the caller gave them
        self._range_deletes: list[DeleteRangeRequest] = []

        self._reads: dict[bytes, _CheckedRead] = {}  # by key: the reads that the commit checks

    # Collecting conditions, writes and tasks

    def when(self, *compares: Compare) -> None:
        """Commit only if these comparisons, built with `kvstore.client.txn`, are true at commit time."""
        self._reserve(sum(compare.ByteSize() for compare in compares), compares=len(compares))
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
        # A put cannot keep the stored value, lease or TTL if an earlier write may have changed it.
        if earlier is not None and needs_stored_key(put, earlier, keep_ttl=keep_ttl):
            raise _already_written(put.key)
        self._write(put)
        if earlier is not None and not keep_ttl:
            override_expires(self.operations, put, ttl)  # an earlier `expire` of the key must not undo this TTL

    def delete(self, key: Bytes, range_end: Bytes | None = None, **options: Unpack[ops.DeleteOptions]) -> None:
        """Add a deletion. The arguments are those of `Client.delete`."""
        delete = ops.delete(key, range_end, **options)
        if delete.range_end:
            for write in self._writes.values():
                refuse_write_in_range(delete, write)
            self._append(delete)
            self._range_deletes.append(delete)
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
        elif earlier is not None:
            raise _already_written(increment.key)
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

    def append(self, stream: Bytes, *events: Bytes, expected: int | None = None) -> None:
        """Append events to a stream with the commit. The arguments are those of `Client.append`.

        If the stream's version is not `expected`, nothing is committed. A transaction then raises `VersionConflict`,
        and a task or a step runs again, as it does if a key that it has read has changed.
        """
        append = ops.append(stream, *events, expected=expected)
        operation_count = max(1, len(events))
        self._reserve(append.ByteSize(), operations=operation_count)
        self._further_events += operation_count - 1
        self.operations.append(append)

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

    def submit[**P](self, function: TaskFunction[P, object], /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Add a task and return its id.

        The cluster skips the task if an older one has its unique key. After `App.transaction`, `ids` then has the older
        task's id. In a task or a step, the returned id becomes an alias of the older task if the same commit stores it.
        """
        check_registered(function)
        task = function.task(*args, **kwargs)
        if task.unique_key and not task.debounce:
            for earlier in self.tasks:
                if _queue_and_unique_key(earlier) == _queue_and_unique_key(task):
                    if self._is_over:
                        raise LateWrite(self._late_write_text)
                    return earlier.id

        if not is_generated(task.id) and any(earlier.id == task.id for earlier in self.tasks):
            raise InvalidOption(f"the transaction already has a task with the id {task.id}")
        if len(self.tasks) >= TASKS_MAX:
            raise RequestTooLarge(f"a transaction can submit at most {TASKS_MAX} tasks; `submit_group` takes more")
        self._reserve(task.ByteSize())
        self.tasks.append(task)
        return task.id

    # Reading

    def get(self, key: Bytes, *, check: bool = True) -> bytes | None:
        """Return the value of a key, or None if it does not exist. It reflects the writes added so far.

        In a task, it waits while the cluster is unreachable or limits the task's rate. If the attempt then exceeds its
        `run_timeout`, the worker puts the task back, unless the cluster has already failed the attempt.

        With `check`, reading a key again returns the same value, and at most `--max-txn-ops` (128) keys can be read.
        Use `app.client` to read ranges, and one `app.client.txn` to read several keys at one revision.

        check: commit the writes and tasks only if the key has not changed since. Otherwise a task runs again, without
            using up a retry.
        """
        return _blocking("get", self.aget(key, check=check))

    async def aget(self, key: Bytes, *, check: bool = True) -> bytes | None:
        """Like `get`, for coroutines."""
        raw_key = to_bytes(key)
        if written := written_value(self.operations, self._writes, raw_key):
            return written.value

        if check:
            stored = await self._checked_read(raw_key)
        else:
            stored = (await self._call_client(lambda client: client.get(raw_key))).value
        return incremented(self._writes, raw_key, stored)  # adds the key's pending increment, if it has one

    async def _checked_read(self, key: bytes) -> bytes | None:
        """Read a key once, and remember its revision for the conditions of the commit."""
        if key not in self._reads:
            has_effects = self.operations or self.tasks
            if has_effects and not self._is_over:  # only then does the read become a condition, which the limits count
                self._reserve(len(key), compares=1)
            stored = await self._call_client(lambda client: client.get(key))
            revision = stored.kvs[0].mod_revision if stored.kvs else 0  # a missing key compares as revision 0
            self._reads.setdefault(key, _CheckedRead(stored.value, revision))  # a concurrent read may have come first
        return self._reads[key].value

    def ttl(self, key: Bytes) -> float | None:
        """Return the seconds until the stored key expires, as `Client.ttl` does. Unlike `get`, it adds no condition."""
        return _blocking("ttl", self.attl(key))

    async def attl(self, key: Bytes) -> float | None:
        """Like `ttl`, for coroutines."""
        raw_key = to_bytes(key)
        return await self._call_client(lambda client: client.ttl(raw_key))

    async def _call_client[T](self, call: Callable[[Client], Awaitable[T]]) -> T:
        if self._app is None:
            raise RuntimeError("this attempt has no app to read keys with; in a test, use InlineAttempt")
        return await call(self._app.client)

    # Building the transaction

    def _append(self, operation: ops.AnyRequest) -> None:
        self._reserve(operation.ByteSize(), operations=1)
        self.operations.append(operation)

    def _write(self, write: Write) -> None:
        """Add a write of a single key, or merge it with an earlier write of that key."""
        for delete in self._range_deletes:
            refuse_write_in_range(delete, write)

        earlier = self._writes.get(write.key)
        position = None if earlier is None else position_of(self.operations, earlier)
        if position is None:  # this is the key's first write, or the program has removed the other from `operations`
            self._append(write)
        else:
            self._replace(position, write)
        self._writes[write.key] = write

    def _replace(self, position: int, write: Write) -> None:
        """Replace the key's earlier write, which is at `position`. Raises InvalidOption if they cannot be merged."""
        earlier = self._writes[write.key]
        # The write takes the earlier one's place, unless a range delete of the key came between. Then it goes last.
        new_position = merged_position(self.operations, position, earlier, write)
        inherit_prev_kv(earlier, write)  # return the previous value if either write asks for it
        self._reserve(write.ByteSize() - earlier.ByteSize())
        del self.operations[position]
        self.operations.insert(new_position, write)

    def _reserve(self, size: int, *, operations: int = 0, compares: int = 0) -> None:
        """Count an addition towards the limits, or raise RequestTooLarge. An unknown limit is 0, and is not checked."""
        if self._is_over:
            raise LateWrite(self._late_write_text)
        operation_count = len(self.operations) + self._further_events + operations
        condition_count = len(self.compares) + len(self._reads) + compares
        if self._limits.txn_ops and max(operation_count, condition_count) > self._limits.txn_ops:
            raise RequestTooLarge(
                f"a transaction can have {self._limits.txn_ops} operations, and as many conditions and checked reads "
                "(--max-txn-ops)"
            )
        if self._limits.request_bytes and self._encoded_bytes + size > self._limits.request_bytes:
            raise RequestTooLarge(f"a transaction can have {self._limits.request_bytes} bytes (--max-request-bytes)")
        self._encoded_bytes += size

    def _close(self) -> None:
        """Note that nothing which is added from now on can commit."""
        self._is_over = True

    def _conditions(self) -> list[Compare]:
        """Return the comparisons of the commit. Reads are checked only if there are writes or tasks to commit."""
        conditions = [*self.compares]
        has_effects = self.operations or self.tasks
        if has_effects:
            for key, read in self._reads.items():
                conditions.append(ops.mod_revision(key).equals(read.mod_revision))
        return conditions

    def request(self) -> AnyTxn | None:
        """Return the transaction, or None if there are no conditions or writes."""
        conditions = self._conditions()
        if not conditions and not self.operations:
            return None
        return ops.txn(conditions, self.operations)


def _already_written(key: bytes) -> InvalidOption:
    return InvalidOption(f"this operation needs the stored state of {key!r:.200}, which the transaction writes")


def _queue_and_unique_key(task: Task) -> tuple[str, str]:
    return task.queue or "default", task.unique_key


def _blocking[T](name: str, read: Coroutine[Any, Any, T]) -> T:
    """Run a read on the background loop. Raises TypeError if the caller is on an event loop."""
    if asyncio._get_running_loop() is not None:
        read.close()
        raise TypeError(f"{name} would block the event loop; in a coroutine, use `await current().a{name}(key)`")
    return loop_thread().run(read)
