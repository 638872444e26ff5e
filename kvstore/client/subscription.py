"""Subscriptions that outlive their subscriber: all changes of some keys in order, and a offset that the cluster keeps.

    async with client.subscribe("balances", "orders/", prefix=True) as orders:
        async for change in orders:
            await orders.done(change, [txn.put("balances/7", "12")])

`done` stores the offset together with what the reader has made of the change: all of it or nothing. Each change takes
effect once, however often readers die. One reads at a time, the others wait for their turn, and one that was given up
can change nothing any more.

    kvstore/subscriptions/NAME          revision and number within it of the last change that is done
    kvstore/subscriptions/NAME/...      the lock that says whose turn it is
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
_OFFSET_KEYS: Final = PREFIX.encode()  # who reads all keys would read of each offset that it has reached

Offset = tuple[int, int]  # revision, and which of its changes
Place = Offset  # the former name
_NO_OFFSET: Final[Offset] = (0, 0)


@final
class Subscription:
    """Client.subscribe makes it. Entering waits for the turn; iterate over it once."""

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
        self._committing = asyncio.Lock()  # each move of the offset begins where the last one has ended
        self._acked: Change | None = None  # the newest one whose offset is not being stored yet
        self._flushing: asyncio.Task[None] | None = None
        self.is_caught_up = False  # all that was there when the iteration began has come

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
                with suppress(TimeoutError, ClientError):  # the next reader gets those changes again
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
        """Raises SessionExpired when another one may have the turn."""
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
            raise SessionExpired("the cluster has not heard from this subscriber in time")
        finally:
            lost.cancel()

    async def ack(self, change: Change) -> None:
        """Go on behind this change, without waiting for the cluster: the offset is stored once for many changes.

        If this reader dies at that moment, the next one gets them again. Raises what storing an earlier offset has.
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
        """Go on behind this change from now on. The same transaction carries out the operations and makes the tasks.

        compares: what else has to hold. Returns False, and has done nothing, if it does not. Raises SessionExpired if
        another one has the turn. The last change is not done again; for one before it, ValueError is raised.
        """
        offset = (change.revision, change.sub)
        async with self._committing:
            if offset < self._offset and (operations or tasks):
                raise ValueError(f"changes end in order, and the subscription has passed that of revision {offset[0]}")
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
        """Move the offset, or find that an earlier request has. False: the caller's compares do not hold."""
        before, key = self._offset, self._offset_key
        # A request whose answer never came may still arrive, also after its repetition: then the offset is another one.
        unchanged = txn.version(key).equals(0) if before == _NO_OFFSET else txn.value(key).equals(_encode(before))
        when = [txn.create_revision(self._lock.key).greater(0), unchanged, *compares]
        then = [txn.put(key, _encode(offset)), *operations]
        if tasks:
            made = await self._tasks.submit(tasks, txn.txn(when, then))
            if made.repeated:  # by this very request, or the tasks are older and the rest is left to do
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
        """Learn where the offset is. Raises SessionExpired if others may have moved it."""
        found = await self._read_offset()
        if not (await self._client.get(self._lock.key)).kvs:
            raise SessionExpired("another subscriber has the turn")
        self._offset = found or _NO_OFFSET


async def _next_unless(
    lists: AsyncIterator[list[Change | CaughtUp]], lost: asyncio.Task[None]
) -> list[Change | CaughtUp]:
    """Nothing if the session is lost first."""
    coming = asyncio.ensure_future(anext(lists))
    try:
        await asyncio.wait([coming, lost], return_when=asyncio.FIRST_COMPLETED)
        return coming.result() if coming.done() else []
    finally:
        if coming.cancel():
            await asyncio.wait([coming])  # the lists cannot be closed while they are read


def _encode(offset: Offset) -> str:
    return f"{offset[0]} {offset[1]}"
