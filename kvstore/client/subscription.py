"""Subscriptions that outlive their subscriber: all changes of some keys in order, and a place that the cluster keeps.

    async with client.subscribe("balances", "orders/", prefix=True) as orders:
        async for change in orders:
            await orders.done(change, [txn.put("balances/7", "12")])

`done` stores the place together with what the reader has made of the change: all of it or nothing. So each change takes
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
_OWN: Final = PREFIX.encode()  # who reads all keys would read of each place that it has reached

Place = tuple[int, int]  # revision, and which of its changes
_NOWHERE: Final[Place] = (0, 0)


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
        self._place_key = PREFIX + name
        self._lock = Lock(client, self._place_key, ttl)
        self._keys = (key, range_end)
        self._prefix = prefix
        self._start = (from_revision, from_time, only_new)
        self._place = _NOWHERE
        self._moving = asyncio.Lock()  # each move of the place begins where the last one has ended
        self._acked: Change | None = None  # the newest one whose place is not being stored yet
        self._telling: asyncio.Task[None] | None = None
        self.is_caught_up = False  # all that was there when the iteration began has come

    async def __aenter__(self) -> Self:
        await self._lock.__aenter__()
        try:
            found = await self._read()
            if found is None and self._start[2]:
                found = (self._lock.header.revision, 1 << 30)
                await self._store(found, (), ())
            self._place = found or _NOWHERE
        except BaseException:
            await self._lock.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if self._telling is not None:
                with suppress(TimeoutError, ClientError):  # the next reader gets those changes again
                    await asyncio.wait_for(self._telling, self._calls.timeout)
        finally:
            await self._lock.__aexit__(kind, error, traceback)

    async def _read(self) -> Place | None:
        found = (await self._client.get(self._place_key)).value
        if found is None:
            return None
        revision, sub = found.split()
        return int(revision), int(sub)

    async def __aiter__(self) -> AsyncIterator[Change]:
        """Raises SessionExpired when another one may have the turn."""
        revision, time, _ = self._start
        if self._place[0]:
            revision, time = self._place[0], None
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
                        elif (change.revision, change.sub) > self._place and not change.event.kv.key.startswith(_OWN):
                            yield change
            raise SessionExpired("the cluster has not heard from this subscriber in time")
        finally:
            lost.cancel()

    async def ack(self, change: Change) -> None:
        """Go on behind this change, without waiting for the cluster: the place is stored once for many changes.

        If this reader dies at that moment, the next one gets them again. Raises what storing an earlier place has.
        """
        self._acked = change
        if self._telling is None or self._telling.done():
            before, self._telling = self._telling, asyncio.create_task(self._tell())
            if before is not None:
                before.result()

    async def _tell(self) -> None:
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
        place = (change.revision, change.sub)
        async with self._moving:
            if place < self._place and (operations or tasks):
                raise ValueError(f"changes end in order, and the subscription has passed that of revision {place[0]}")
            while self._place < place:
                try:
                    if not await self._store(place, operations, compares, tasks):
                        return False
                except ClientError as error:
                    if not error.outcome_unknown:
                        raise
                    await asyncio.sleep(RETRY_SECONDS)
                    await self._look()
        return True

    async def _store(
        self,
        place: Place,
        operations: Sequence[txn.Request],
        compares: Sequence[Compare],
        tasks: Sequence[Task] = (),
    ) -> bool:
        """Move the place, or find that an earlier request has. False: the caller's compares do not hold."""
        before, key = self._place, self._place_key
        # A request whose answer never came may still arrive, also after its repetition: then the place is another one.
        unmoved = txn.version(key).equals(0) if before == _NOWHERE else txn.value(key).equals(_text(before))
        when = [txn.create_revision(self._lock.key).greater(0), unmoved, *compares]
        then = [txn.put(key, _text(place)), *operations]
        if tasks:
            made = await self._tasks.submit(tasks, txn.txn(when, then))
            if made.repeated:  # by this very request, or the tasks are older and the rest is left to do
                await self._look()
                return self._place != before or await self._store(place, operations, compares)
            succeeded = made.txn is not None and made.txn.succeeded
        else:
            succeeded = (await self._client.txn(when, then)).succeeded
        if succeeded:
            self._place = place
        else:
            await self._look()
        return self._place != before

    async def _look(self) -> None:
        """Learn where the place is. Raises SessionExpired if others may have moved it."""
        found = await self._read()
        if not (await self._client.get(self._lock.key)).kvs:
            raise SessionExpired("another subscriber has the turn")
        self._place = found or _NOWHERE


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


def _text(place: Place) -> str:
    return f"{place[0]} {place[1]}"
