"""The queue of contenders for a lock or an election, built on plain keys (etcd client/v3/concurrency).

    name/<lease in hexadecimal>     created once, bound to the contender's lease; the oldest key holds the lock or leads

A contender waits until no key is older than its own. It watches only the newest of the older keys, so a deletion wakes
one contender and not all of them.

A call that fails or is cancelled withdraws its key. All calls with one lease share that key, and a withdrawal may reach
the log at any later time, so two rules fence it:

1. A call adopts a key that another has written by writing it again: when it joins, and before it returns the lock.
2. A call withdraws only its own write, and not the adoption of a key that held the lock, which may have been returned.

The Python client has the same queue (client/recipes/lock_queue.py).
"""

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import aclosing
from typing import Any, Final, NamedTuple, TypeAlias, final

import structlog

from kvstore.common.slots import Slots
from kvstore.errors import LEASE_NOT_FOUND, TOO_MANY_REQUESTS, KvError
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
from kvstore.store.background import Background
from kvstore.store.services.loopback import InnerClient, unknown

log = structlog.get_logger(__name__)

# The TTL in seconds of the lease that is created for a caller without one. As in etcd, it is never renewed.
SESSION_TTL: Final = 60
# Maximum number of waiting Lock and Election calls, as (per client, total). Each needs a task and a watch.
WAITER_SLOTS: Final = (10_000, 12_000)
TIDY_SECONDS: Final = 1.0  # time limit at shutdown for deleting the keys of cancelled calls
RETRY_SECONDS: Final = 0.5  # between the attempts to withdraw a key at an overloaded member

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

    async def adopt(self) -> TxnResponse:
        """Write the key unchanged. `succeeded` is false if it was deleted or recreated meanwhile."""
        return await self._if_key_unchanged(RequestOp(request_put=_rewrite(self.key)))

    async def delete(self) -> TxnResponse:
        """Leave the queue. Does nothing if the contender's key was deleted or recreated meanwhile."""
        return await self._if_key_unchanged(_deletion(self.key))

    async def get(self) -> RangeResponse:
        return await self._inner.range(RangeRequest(key=self.key))

    async def _if_key_unchanged(self, op: RequestOp) -> TxnResponse:
        compare = Compare(key=self.key, target=Compare.CREATE, create_revision=self.revision)
        return await self._inner.txn(TxnRequest(compare=[compare], success=[op]))


class Joined(NamedTuple):
    """One call's place in the queue."""

    contender: Contender
    header: ResponseHeader  # of the txn that created or found the key, or of its adoption if its turn came in between
    is_first: bool
    written_at: int  # the revision at which this call wrote the key


@final
class Queue:
    """The contenders for one lock or election, accessed on behalf of one caller."""

    def __init__(self, waiters: Waiters, inner: InnerClient, name: bytes) -> None:
        self._waiters = waiters
        self._inner = inner
        self._prefix = name + b"/"
        self._range_end = name + b"0"  # the character after "/"

    async def join(self, lease: int, value: bytes | None) -> Joined:
        """Create the lease's key, or adopt it with its position in the queue. None leaves the key's value as it is."""
        if not lease:
            lease = await new_lease(self._inner)
        put = PutRequest(key=b"%b%x" % (self._prefix, lease), value=value or b"", lease=lease)

        # Adopting is a second txn, so that a txn that outlives its call cannot take the key from a later call.
        while True:
            creation = await self._put_if_unchanged(put, mod_revision=0)
            own, is_first = _own_key(creation)
            contender = Contender(self._inner, own.key, own.create_revision, lease)
            if creation.succeeded:
                return Joined(contender, creation.header, is_first, written_at=own.mod_revision)

            keeps_value = value is None or value == own.value
            try:
                adoption = await self._put_if_unchanged(_rewrite(own.key) if keeps_value else put, own.mod_revision)
            except KvError as error:
                if error == unknown(LEASE_NOT_FOUND):  # as in etcd, a key that has outlived its lease makes way
                    await self._withdraw(own.key, own.mod_revision)
                raise
            if adoption.succeeded:
                was_first = is_first
                _, is_first = _own_key(adoption)
                header = adoption.header if is_first and not was_first else creation.header
                return Joined(contender, header, is_first, written_at=adoption.header.revision)

    async def _put_if_unchanged(self, put: PutRequest, mod_revision: int) -> TxnResponse:
        """Write the key if it has this revision, and read it and the oldest key. Withdraws the key if cancelled."""
        reads = [
            RequestOp(request_range=RangeRequest(key=put.key)),
            RequestOp(request_range=self._oldest_key_request()),
        ]
        request = TxnRequest(
            compare=[Compare(key=put.key, target=Compare.MOD, mod_revision=mod_revision)],
            success=[RequestOp(request_put=put), *reads],
            failure=reads,
        )
        writing = asyncio.ensure_future(self._inner.txn(request))
        try:
            await asyncio.wait([writing])  # `shield` would log a failure that the withdrawal handles
        except asyncio.CancelledError:
            self._waiters.tidy(self._withdraw_once_written(writing))
            raise
        return writing.result()

    async def _withdraw_once_written(self, writing: asyncio.Future[TxnResponse]) -> None:
        response = await writing
        if not response.succeeded:
            return
        own, is_first = _own_key(response)
        has_adopted_lock = is_first and own.version > 1
        if not has_adopted_lock:
            await self._withdraw(own.key, own.mod_revision)

    async def _withdraw(self, key: bytes, written_at: int) -> None:
        """Delete the key of an abandoned call, unless another call has adopted it."""
        compare = Compare(key=key, target=Compare.MOD, mod_revision=written_at)
        while True:
            try:
                await self._inner.txn(TxnRequest(compare=[compare], success=[_deletion(key)]))
                return
            except KvError as error:
                # A full waiting room refuses a greedy caller first, but its key would block the other contenders.
                if error != unknown(TOO_MANY_REQUESTS):
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def first(self) -> RangeResponse:
        """Read the oldest key, whose creator holds the lock or leads."""
        return await self._inner.range(self._oldest_key_request())

    async def wait_first(self, joined: Joined) -> ResponseHeader | None:
        """Wait until the call's key is the oldest, and return the header of the response that confirms it.

        Returns None if the key was deleted meanwhile. A wait that fails or is cancelled withdraws the call's write.
        """
        if joined.is_first:
            return joined.header
        contender = joined.contender
        try:
            await self._wait_for_older_keys(contender.revision)
            own = await contender.get()
        except BaseException:
            self._waiters.tidy(self._withdraw(contender.key, joined.written_at))
            raise

        if not own.kvs:
            return None
        if own.kvs[0].mod_revision == joined.written_at:
            return own.header
        adoption = await contender.adopt()
        return adoption.header if adoption.succeeded else None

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

    async def observe(self) -> AsyncGenerator[Value]:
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

    async def _values_until_deleted(self, key: bytes, revision: int) -> AsyncGenerator[Value]:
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
        return RangeRequest(
            key=self._prefix, range_end=self._range_end, limit=1, sort_target=RangeRequest.CREATE, **options
        )


async def new_lease(inner: InnerClient) -> int:
    granted = await inner.lease_grant(LeaseGrantRequest(TTL=SESSION_TTL))
    return granted.ID


def _deletion(key: bytes) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key))


def _rewrite(key: bytes) -> PutRequest:
    return PutRequest(key=key, ignore_value=True, ignore_lease=True)


def _own_key(response: TxnResponse) -> tuple[KeyValue, bool]:
    """Return the contender's key that `_put_if_unchanged` has read, and whether it is the oldest. It must exist."""
    own, oldest = [read.response_range.kvs[0] for read in response.responses[-2:]]
    return own, own.create_revision == oldest.create_revision
