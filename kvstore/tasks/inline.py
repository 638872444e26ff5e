"""Runs a task function in the calling thread, without a cluster or a worker, for unit tests."""

import asyncio
import inspect
import operator
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from typing import Any, Final, cast, final
from zlib import crc32

from kvstore.client.logs import warn
from kvstore.client.tasks import new_id
from kvstore.client.types import Bytes, to_bytes
from kvstore.pb.rpc_pb2 import Compare
from kvstore.tasks.change import Attempt, running
from kvstore.tasks.errors import FailedTask, NotCommitted
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.own_writes import incremented, written_value

_OPERATORS: Final = {
    Compare.EQUAL: operator.eq,
    Compare.GREATER: operator.gt,
    Compare.LESS: operator.lt,
    Compare.NOT_EQUAL: operator.ne,
}
# The attributes in which a `Change` collects what it will commit
_COLLECTED: Final = ("compares", "operations", "tasks", "_writes", "_increment_options", "_range_deletes")


@final
class InlineAttempt(Attempt):
    """An attempt for unit tests, which needs no cluster.

        attempt = InlineAttempt({"stock/cats": "3"})
        assert attempt.run(sell, "cats") == 2
        assert attempt.get("stock/cats") == b"2"

    Arguments and results are encoded and decoded as for a worker. Exceptions, including `Retry`, reach the caller.
    No hooks run, and nothing is committed: conditions stay in `compares`, and follow-up tasks in `tasks`.
    If a condition is false, `run` raises `NotCommitted` and discards what the function has added. It warns of a
    condition that a test's keys cannot decide: one on a range, or on the lease or the revision of a key that exists.

    keys: the keys that the function can read.
    number, results, failure, headers: the values of these attributes of `current()`.
    """

    def __init__(
        self,
        keys: Mapping[Any, Bytes] | None = None,
        *,
        number: int = 1,
        results: Sequence[Any] = (),
        failure: FailedTask | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        self.reported: list[str] = []  # the texts that were passed to `progress`
        self._keys = {to_bytes(key): to_bytes(value) for key, value in (keys or {}).items()}
        self._checked_count = 0  # the conditions of earlier runs
        super().__init__(new_id(), number, self.reported.append, results, token=number)
        self.failure = failure
        self.headers = dict(headers or {})

    def run[**P, R](self, function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function and return its result. A coroutine function gets an event loop of its own."""
        with self._as_current(function.name):
            result = _call(function, args, kwargs)
            if inspect.iscoroutine(result):
                result = asyncio.run(result)
        return cast(R, function.decode_result(function.encode_result(result)))

    async def arun[**P, R](self, function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like `run`, for tests that are coroutines."""
        with self._as_current(function.name):
            result = _call(function, args, kwargs)
            if inspect.iscoroutine(result):
                result = await result
        return cast(R, function.decode_result(function.encode_result(result)))

    def get(self, key: Bytes, *, check: bool = True) -> bytes | None:
        """Return the value that the function wrote to a key, or else the one in `keys`."""
        name = to_bytes(key)
        if written := written_value(self.operations, self._writes, name):
            return written.value
        return incremented(self._writes, name, self._keys.get(name))

    async def aget(self, key: Bytes, *, check: bool = True) -> bytes | None:
        """Like `get`, for coroutines."""
        return self.get(key, check=check)

    async def attl(self, key: Bytes) -> float | None:
        """Return None, since the keys of a unit test have no TTL."""
        return None

    @contextmanager
    def _as_current(self, name: str) -> Iterator[None]:
        """Make this attempt `current()` during the block. Then check the conditions that have been added."""
        self.name = name
        before = {field: copy(getattr(self, field)) for field in _COLLECTED}
        token = running.set(self)
        try:
            yield
        finally:
            running.reset(token)

        after = {field: getattr(self, field) for field in _COLLECTED}
        conditions = self.compares[self._checked_count :]
        vars(self).update(before)  # a condition sees the writes of earlier runs, but not those of its own
        for compare in conditions:
            self._check(compare)
        vars(self).update(after)
        self._checked_count = len(self.compares)

    def _check(self, compare: Compare) -> None:
        value = self.get(compare.key)
        if not _can_evaluate(compare, exists=value is not None):
            warn(f"InlineAttempt cannot evaluate the condition on {compare.key!r:.200}; test this with a real member")
        elif not holds(compare, {} if value is None else {compare.key: value}):
            raise NotCommitted(f"the condition on {compare.key!r:.200} is false, so a worker would commit nothing")


def _can_evaluate(compare: Compare, *, exists: bool) -> bool:
    """Return whether the value or the existence of one key decides a condition."""
    if compare.range_end:
        return False
    # A comparison with 0 asks only whether the key exists.
    asks_for_number = compare.version or compare.create_revision or compare.mod_revision
    return not exists or not (asks_for_number or compare.target == Compare.LEASE)


def holds(compare: Compare, keys: Mapping[bytes, bytes]) -> bool:
    """Evaluate a condition on one of a unit test's keys."""
    test = _OPERATORS[compare.result]
    if compare.target == Compare.VALUE:
        return compare.key in keys and test(keys[compare.key], compare.value)
    if compare.target == Compare.LEASE:
        return bool(test(0, compare.lease))  # no key of a unit test has a lease
    # A comparison sets at most one of these fields, and the others read as 0.
    return bool(
        test(fake_revision(compare.key, keys), compare.mod_revision or compare.version or compare.create_revision)
    )


def fake_revision(key: bytes, keys: Mapping[bytes, bytes]) -> int:
    """Return a checksum in place of a revision. It tells whether a key exists, and whether it has changed."""
    return crc32(keys[key]) + 1 if key in keys else 0  # only a missing key has the revision 0


def _call(function: TaskFunction[..., Any], args: Any, kwargs: Any) -> Any:
    """Call the function with arguments that were encoded and decoded, as they would be for a worker."""
    args, kwargs = function.decode_arguments(function.task(*args, **kwargs).payload)
    return function.function(*args, **kwargs)
