"""The queue of contenders for a lock or an election, built on plain keys (etcd client/v3/concurrency).

    name/<lease in hexadecimal>     created once, bound to the contender's lease; the oldest key holds the lock or leads

A contender waits until no key is older than its own. It watches only the newest of the older keys, so a deletion wakes
one contender and not all of them.

The Python client has the same queue (client/recipes/lock_queue.py). There, every step is retried until a member
responds or the session is lost. Here, a call that fails or is cancelled deletes its contender's key, even
if the key was still being created. The key is left to expire with its lease only if the whole process exits.
"""

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import aclosing
from typing import Any, Final, TypeAlias, final

import structlog

from kvstore.common.slots import Slots
from kvstore.errors import TOO_MANY_REQUESTS, KvError
from kvstore.pb.kv_pb2 import Event, KeyValue
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
)
from kvstore.server.background import Background
from kvstore.services.loopback import InnerClient, unknown

log = structlog.get_logger(__name__)

# The TTL in seconds of the lease that is created for a caller without one. As in etcd, it is never renewed.
SESSION_TTL: Final = 60
# Maximum number of waiting Lock and Election calls, as (per client, total). Each needs a task and a watch.
WAITER_SLOTS: Final = (10_000, 12_000)
TIDY_SECONDS: Final = 1.0  # time limit at shutdown for deleting the keys of cancelled calls

Value: TypeAlias = tuple[ResponseHeader, KeyValue]


@final
class Waiters:
    """Limits the number of waiting calls, and cleans up after abandoned calls."""

    def __init__(self) -> None:
        self.slots = Slots(*WAITER_SLOTS, unknown(TOO_MANY_REQUESTS))
        self._background = Background()

    def tidy(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run cleanup work in the background, so that the caller's cancellation does not interrupt it."""
        self._background.start(_quietly(work))

    async def stop(self) -> None:
        await self._background.stop(TIDY_SECONDS)


async def _quietly(work: Coroutine[Any, Any, Any]) -> None:
    try:
        await work
    except KvError as error:
        log.info("the key of an abandoned lock or campaign stays until its lease expires", reason=error.message)
    except Exception:  # this task has no caller that would log the error
        log.exception("could not delete the key of an abandoned lock or campaign")


@final
class Contender:
    """A contender for a lock or an election. Its key's create revision is its position in the queue."""

    def __init__(self, inner: InnerClient, key: bytes, revision: int, lease: int) -> None:
        self._inner = inner
        self.key = key
        self.revision = revision
        self.lease = lease

    async def put(self, value: bytes) -> TxnResponse:
        """Change the contender's value. `succeeded` is false if its key was deleted or recreated meanwhile."""
        return await self._if_key_unchanged(
            RequestOp(request_put=PutRequest(key=self.key, value=value, lease=self.lease))
        )

    async def delete(self) -> TxnResponse:
        """Leave the queue. Does nothing if the contender's key was deleted or recreated meanwhile."""
        return await self._if_key_unchanged(RequestOp(request_delete_range=DeleteRangeRequest(key=self.key)))

    async def get(self) -> RangeResponse:
        return await self._inner.range(RangeRequest(key=self.key))

    async def _if_key_unchanged(self, op: RequestOp) -> TxnResponse:
        compare = Compare(key=self.key, target=Compare.CREATE, create_revision=self.revision)
        return await self._inner.txn(TxnRequest(compare=[compare], success=[op]))


@final
class Queue:
    """The contenders for one lock or election, accessed on behalf of one caller."""

    def __init__(self, waiters: Waiters, inner: InnerClient, name: bytes) -> None:
        self._waiters = waiters
        self._inner = inner
        self._prefix = name + b"/"

    async def join(self, lease: int, value: bytes) -> tuple[Contender, TxnResponse]:
        """Join the queue by creating a key for the lease, unless that key already exists.

        The response's `succeeded` is true if the key was created. Its second result is the oldest key in the queue.
        """
        if not lease:
            lease = await new_lease(self._inner)
        contender = Contender(self._inner, b"%b%x" % (self._prefix, lease), revision=0, lease=lease)
        get_oldest = RequestOp(request_range=self._oldest_key_request())
        request = TxnRequest(
            compare=[Compare(key=contender.key, target=Compare.CREATE, create_revision=0)],
            success=[RequestOp(request_put=PutRequest(key=contender.key, value=value, lease=lease)), get_oldest],
            failure=[RequestOp(request_range=RangeRequest(key=contender.key)), get_oldest],
        )

        joining = asyncio.ensure_future(self._inner.txn(request))
        try:
            response = await asyncio.shield(joining)
        except asyncio.CancelledError:
            self._waiters.tidy(_abandon(contender, joining))
            raise

        # If the key existed, the failure branch has read it, and the contender keeps its earlier position.
        existing = response.responses[0].response_range.kvs
        contender.revision = response.header.revision if response.succeeded else existing[0].create_revision
        return contender, response

    async def first(self) -> RangeResponse:
        """Read the oldest key, whose creator holds the lock or leads."""
        return await self._inner.range(self._oldest_key_request())

    async def wait_first(self, contender: Contender) -> RangeResponse:
        """Wait until the contender's key is the oldest, and read it. The result is empty if the lease has expired.

        If this call fails or is cancelled, the contender's key is deleted.
        """
        try:
            await self._wait_for_older_keys(contender.revision)
            return await contender.get()
        except BaseException:
            self._waiters.tidy(contender.delete())
            raise

    async def _wait_for_older_keys(self, revision: int) -> None:
        predecessor = self._one_key_request(sort_order=RangeRequest.DESCEND, max_create_revision=revision - 1)
        while True:
            older = await self._inner.range(predecessor)
            if not older.kvs:
                return
            await self._wait_deleted(older.kvs[0].key, older.header.revision)

    async def _wait_deleted(self, key: bytes, revision: int) -> None:
        """Wait until a key that existed at `revision` is deleted, or until a compaction cancels the watch."""
        request = WatchCreateRequest(key=key, start_revision=revision + 1, filters=[WatchCreateRequest.NOPUT])
        async with aclosing(self._inner.watch(request)) as responses:
            async for _ in responses:
                return  # puts are filtered out, so any event is the deletion

    async def observe(self) -> AsyncGenerator[Value, None]:
        """Yield each value of the current leader's key, then of the next leader's. Compacted values are skipped."""
        while True:
            header, kv = await self._wait_for_leader()
            yield header, kv
            async with aclosing(self._values_until_deleted(kv.key, header.revision + 1)) as values:
                async for value in values:
                    yield value

    async def _wait_for_leader(self) -> Value:
        while True:
            oldest = await self.first()
            if oldest.kvs:
                return oldest.header, oldest.kvs[0]
            value = await self._next_put(oldest.header.revision + 1)
            if value is not None:
                return value

    async def _values_until_deleted(self, key: bytes, revision: int) -> AsyncGenerator[Value, None]:
        request = WatchCreateRequest(key=key, start_revision=revision)
        async with aclosing(self._inner.watch(request)) as responses:
            async for response in responses:
                for event in response.events:
                    if event.type == Event.DELETE:
                        return
                    yield response.header, event.kv

    async def _next_put(self, revision: int) -> Value | None:
        """Wait for the queue's first put from `revision` on. Returns None if that revision is compacted."""
        first = self._oldest_key_request()
        request = WatchCreateRequest(
            key=first.key, range_end=first.range_end, start_revision=revision, filters=[WatchCreateRequest.NODELETE]
        )
        async with aclosing(self._inner.watch(request)) as responses:
            async for response in responses:
                header = response.header
                kv = response.events[0].kv
                header.revision = kv.mod_revision  # the header's own revision may be that of a later event
                return header, kv
        return None

    def _oldest_key_request(self) -> RangeRequest:
        return self._one_key_request(sort_order=RangeRequest.ASCEND)

    def _one_key_request(self, **options: Any) -> RangeRequest:
        end = self._prefix[:-1] + b"0"  # the character after "/"
        return RangeRequest(key=self._prefix, range_end=end, limit=1, sort_target=RangeRequest.CREATE, **options)


async def new_lease(inner: InnerClient) -> int:
    granted = await inner.lease_grant(LeaseGrantRequest(TTL=SESSION_TTL))
    return granted.ID


async def _abandon(contender: Contender, joining: "asyncio.Future[TxnResponse]") -> None:
    """Delete the key that `join` was creating when its call was cancelled. A key that existed before is kept."""
    response = await joining
    if response.succeeded:
        contender.revision = response.header.revision
        await contender.delete()
