"""Ordered subscriptions: all changes of a key range in revision order, with an offset that the cluster stores.

    async with client.subscribe("balances", "orders/", prefix=True) as orders:
        async for change in orders:
            await orders.done(change, [txn.put("balances/7", "12")])

`done` commits the offset and the subscriber's writes in one transaction, so those writes are applied exactly once even
if subscribers crash. A lock keeps one subscriber active at a time, and fences a subscriber that has lost it.

    kvstore/subscriptions/NAME          the offset: revision and position of the last processed change
    kvstore/subscriptions/NAME/...      the lock
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, suppress
from types import TracebackType
from typing import Final, Self, final

from kvstore.client import txn
from kvstore.client.calls import Calls
from kvstore.client.errors import ClientError, SessionExpired
from kvstore.client.history import CaughtUp, HistoryClient, Time, follow_lists, nanoseconds
from kvstore.client.lock import Lock
from kvstore.client.tasks import TaskCalls
from kvstore.client.types import Bytes, Change, key_range
from kvstore.common.reserved import SUBSCRIPTION_KEYS
from kvstore.pb.history_pb2 import FollowRequest
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task

PREFIX: Final = SUBSCRIPTION_KEYS.decode()
RETRY_SECONDS: Final = 0.2
_OFFSET_KEYS: Final = PREFIX.encode()  # skipped, or a subscriber to all keys would see its own commits

Offset = tuple[int, int]  # a revision, and the position of a change within it
Place = Offset  # the former name
_NO_OFFSET: Final[Offset] = (0, 0)


@final
class Subscription:
    """An ordered subscription, returned by `Client.subscribe`.

    Entering it waits until this subscriber is the active one. Iterate over it once to receive each `Change`. Iteration
    raises `SessionExpired` if another subscriber may have taken over.
    """

    def __init__(
        self,
        client: HistoryClient,
        calls: Calls,
        task_calls: TaskCalls,
        name: str,
        key: Bytes,
        range_end: Bytes | None,
        *,
        prefix: bool,
        from_revision: int,
        from_time: Time | None,
        only_new: bool,
        ttl: int,
    ) -> None:
        self._client = client
        self._calls = calls
        self._tasks = task_calls
        self._offset_key = PREFIX + name
        self._lock = Lock(client, self._offset_key, ttl)
        self._keys = (key, range_end)
        self._prefix = prefix
        self._start = (from_revision, from_time, only_new)
        self._offset = _NO_OFFSET
        self._committing = asyncio.Lock()  # each commit starts from the offset of the previous one
        self._acked: Change | None = None  # the newest acknowledged change that is not being committed yet
        self._flushing: asyncio.Task[None] | None = None
        self.is_caught_up = False  # the changes that existed when iteration began have been delivered

    async def __aenter__(self) -> Self:
        await self._lock.__aenter__()
        try:
            found = await self._read_offset()
            if found is None and self._start[2]:
                found = (self._lock.header.revision, 1 << 30)
                await self._commit(found, (), ())
            self._offset = found or _NO_OFFSET
        except BaseException:
            await self._lock.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if self._flushing is not None:
                with suppress(TimeoutError, ClientError):  # the next subscriber receives those changes again
                    await asyncio.wait_for(self._flushing, self._calls.timeout)
        finally:
            await self._lock.__aexit__(kind, error, traceback)

    async def _read_offset(self) -> Offset | None:
        found = (await self._client.get(self._offset_key)).value
        if found is None:
            return None
        revision, sub = found.split()
        return int(revision), int(sub)

    async def __aiter__(self) -> AsyncIterator[Change]:
        """Yield the changes after the offset. Raises `SessionExpired` if another subscriber may have taken over."""
        revision, time, _ = self._start
        if self._offset[0]:
            revision, time = self._offset[0], None
        first, end = key_range(*self._keys, self._prefix or not self._keys[0], False)
        request = FollowRequest(key=first, range_end=end, from_revision=revision, from_time=nanoseconds(time))
        lost = asyncio.ensure_future(self._lock.lost())
        try:
            async with aclosing(follow_lists(self._calls, request, self._calls.timeout)) as lists:
                while not lost.done():
                    for change in await _next_unless(lists, lost):
                        if lost.done():
                            break
                        if isinstance(change, CaughtUp):
                            self.is_caught_up = True
                        elif (change.revision, change.sub) > self._offset and not change.event.kv.key.startswith(
                            _OFFSET_KEYS
                        ):
                            yield change
            raise SessionExpired("the subscriber's lease has expired")
        finally:
            lost.cancel()

    async def ack(self, change: Change) -> None:
        """Advance the offset past a change without waiting for the cluster. Commits are batched.

        If this subscriber crashes before the commit, the next one receives the change again. If an earlier commit
        failed, this call raises its error.
        """
        self._acked = change
        if self._flushing is None or self._flushing.done():
            before, self._flushing = self._flushing, asyncio.create_task(self._flush_acks())
            if before is not None:
                before.result()

    async def _flush_acks(self) -> None:
        while self._acked is not None:
            change, self._acked = self._acked, None
            await self.done(change)

    async def done(
        self,
        change: Change,
        operations: Sequence[txn.Request] = (),
        compares: Sequence[Compare] = (),
        tasks: Sequence[Task] = (),
    ) -> bool:
        """Advance the offset past a change, atomically with `operations` and `tasks`.

        compares: additional conditions. If one is false, nothing is committed and the result is False.

        Raises `SessionExpired` if another subscriber has taken over. Repeating the call for the latest change does
        nothing. For an earlier change, passing operations or tasks raises `ValueError`.
        """
        offset = (change.revision, change.sub)
        async with self._committing:
            if offset < self._offset and (operations or tasks):
                raise ValueError(f"subscription offset has already advanced past the change at revision {offset[0]}")
            while self._offset < offset:
                try:
                    if not await self._commit(offset, operations, compares, tasks):
                        return False
                except ClientError as error:
                    if not error.outcome_unknown:
                        raise
                    await asyncio.sleep(RETRY_SECONDS)
                    await self._reload_offset()
        return True

    async def _commit(
        self,
        offset: Offset,
        operations: Sequence[txn.Request],
        compares: Sequence[Compare],
        tasks: Sequence[Task] = (),
    ) -> bool:
        """Store the offset, or find that an earlier request did. Returns False if the caller's comparisons fail."""
        before, key = self._offset, self._offset_key
        # A request that got no response may still arrive, even after its retry. It must then fail this comparison.
        unchanged = txn.version(key).equals(0) if before == _NO_OFFSET else txn.value(key).equals(_encode(before))
        when = [txn.create_revision(self._lock.key).greater(0), unchanged, *compares]
        then = [txn.put(key, _encode(offset)), *operations]
        if tasks:
            made = await self._tasks.submit(tasks, txn.txn(when, then))
            if made.repeated:  # either this request was applied, or only its tasks existed already
                await self._reload_offset()
                return self._offset != before or await self._commit(offset, operations, compares)
            succeeded = made.txn is not None and made.txn.succeeded
        else:
            succeeded = (await self._client.txn(when, then)).succeeded
        if succeeded:
            self._offset = offset
        else:
            await self._reload_offset()
        return self._offset != before

    async def _reload_offset(self) -> None:
        """Read the stored offset. Raises SessionExpired if another subscriber may have changed it."""
        found = await self._read_offset()
        if not (await self._client.get(self._lock.key)).kvs:
            raise SessionExpired("the subscriber has lost the subscription's lock")
        self._offset = found or _NO_OFFSET


async def _next_unless(
    lists: AsyncIterator[list[Change | CaughtUp]], lost: asyncio.Task[None]
) -> list[Change | CaughtUp]:
    """Return the next batch of changes, or an empty list if the session is lost first."""
    coming = asyncio.ensure_future(anext(lists))
    try:
        await asyncio.wait([coming, lost], return_when=asyncio.FIRST_COMPLETED)
        return coming.result() if coming.done() else []
    finally:
        if coming.cancel():
            await asyncio.wait([coming])  # the generator cannot be closed while it is running


def _encode(offset: Offset) -> str:
    return f"{offset[0]} {offset[1]}"
