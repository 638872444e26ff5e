"""The queue behind locks and elections, built on plain keys as in etcd's client/v3/concurrency.

    name/<lease in hexadecimal>     created once, attached to the contender's lease; the oldest key holds the lock

A contender waits until no key is older than its own. It watches only its predecessor, so a deletion wakes one client.

The server's Lock and Election services use the same queue (services/lock_queue.py). There, a failed call removes the
contender. Here, each step is retried until the session is lost.

A session uses the same key each time that it takes a lock. So a release deletes only the key with its own create
revision, and the session finishes that release before it joins the queue again.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from kvstore.client import txn
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.errors import CLIENT_CLOSED, ClientError, Compacted, LeaseNotFound, LockTimeout, SessionExpired
from kvstore.client.kv import KeysAndLeases
from kvstore.client.recipes.session import Session, SessionLeaseNotFound
from kvstore.client.types import Bytes, GetResult, Header, KeyValue, TxnResult, to_bytes
from kvstore.client.watch import Watch
from kvstore.common import timeouts

_OLDEST_KEY: Any = {"prefix": True, "limit": 1, "sort_by": "create", "order": "ascend"}


class Contender:
    """A client's place in the queue for a lock or an election: a key, ordered by its create revision."""

    def __init__(self, session: Session, name: Bytes) -> None:
        self._session = session
        self._client = session.client
        self._prefix = _prefix_of(name)
        self.key = b"%b%x" % (self._prefix, session.lease)
        self.revision = 0  # the revision that created the key, once the contender has joined
        self.header: Header | None = None  # header of the response that confirmed first place in the queue
        self._unsettled_join: Callable[[], Awaitable[TxnResult]] | None = None  # it may still create the key
        self.may_have_key = False
        self._deleting = asyncio.Lock()

    async def win(self, value: Bytes = b"", timeout: float | None = None) -> None:
        """Wait until this contender is first in the queue. Call `delete` when giving up.

        Raises `SessionExpired`, or `LockTimeout` after `timeout` seconds behind other contenders.
        """
        await self._session.run(self._win(to_bytes(value), timeout))

    async def _win(self, value: bytes, timeout: float | None) -> None:
        header, holder = await self._join(value)
        if holder.key == self.key:
            self.header = header
            return

        limit = timeouts.timeout(timeout)
        try:
            async with limit:
                await self._wait_first()
        except TimeoutError:
            if not limit.expired():
                raise
            name = self._prefix.removesuffix(b"/").decode(errors="replace")
            raise LockTimeout(f"the lock {name!r} was not free within {timeout:g} s") from None

        # The contender's own key may have expired during the wait.
        own = await self._session.retry(partial(self._client.get, self.key))
        if not own.kvs or own.kvs[0].create_revision != self.revision:
            raise SessionExpired("the session expired while waiting")
        self.header = own.header

    async def _join(self, value: bytes) -> tuple[Header, KeyValue]:
        """Create the key unless the session already has it. Returns the response header and the queue's first key."""
        while self.key in self._session._releases:
            await self._session._releases[self.key]()

        is_absent = txn.create_revision(self.key).equals(0)
        put = txn.put(self.key, value, lease=self._session.lease)
        reads = [txn.get(self.key), txn.get(self._prefix, **_OLDEST_KEY)]
        self.may_have_key = True
        result = await self._send_join(keeping_keys(partial(self._client.txn, [is_absent], [put, *reads], reads)))

        *_, own_read, holder_read = result.responses  # both branches end with `reads`
        own = _only_kv(own_read)
        holder = _only_kv(holder_read)
        self.revision = own.create_revision
        if own.value != value:  # the key existed already
            await self.put(value)
        return result.header, holder

    async def _send_join(self, join: Callable[[], Awaitable[TxnResult]]) -> TxnResult:
        self._unsettled_join = join
        try:
            result = await self._session.retry(join)
        except ClientError as error:
            self._unsettled_join = None
            if isinstance(error, LeaseNotFound):
                raise SessionLeaseNotFound(error.message) from None
            raise
        self._unsettled_join = None
        return result

    async def _wait_first(self) -> None:
        """Wait until the queue has no key that is older than this contender's."""
        predecessor_options = _OLDEST_KEY | {"order": "descend", "max_create_revision": self.revision - 1}
        while True:
            ahead = await self._session.retry(partial(self._client.get, self._prefix, **predecessor_options))
            if not ahead.kvs:
                return
            await self._session.retry(partial(wait_deleted, self._client, ahead.kvs[0].key, ahead.header.revision))

    async def put(self, value: Bytes) -> bool:
        """Change the value. Returns False if the contender's key has been deleted since it joined the queue."""
        is_same_key = [txn.create_revision(self.key).equals(self.revision)]
        put = txn.put(self.key, value, lease=self._session.lease)
        result = await self._session.retry(keeping_keys(partial(self._client.txn, is_same_key, [put])))
        return result.succeeded

    async def delete(self) -> None:
        """Leave the queue. If this fails, the key is deleted when the session ends or joins this queue again."""
        releases = self._session._releases
        async with self._deleting:
            if not self.may_have_key:
                return
            releases[self.key] = self.delete
            revision = self.revision or await self._find_revision()
            if revision:
                is_same_key = [txn.create_revision(self.key).equals(revision)]
                await self._session.retry(partial(self._client.txn, is_same_key, [txn.delete(self.key)]))
            self.may_have_key = False
            releases.pop(self.key, None)

    async def _find_revision(self) -> int:
        """Return the create revision of the key after a join that was cancelled or has failed, or 0 without a key."""
        if self._unsettled_join is not None:
            await self._send_join(self._unsettled_join)  # after this repeat, the cluster ignores the first copy
        own = await self._session.retry(partial(self._client.get, self.key))
        return own.kvs[0].create_revision if own.kvs else 0


class LockBase(ABC):
    """The base class of Lock and Election. It holds a contender, and a session that is private or shared."""

    def __init__(self, client: KeysAndLeases, name: Bytes, ttl: int, session: Session | None) -> None:
        """Use `session`, which must outlive this object, or create a session with `ttl` if it is None."""
        self._own_session = session is None
        self._session = Session(client, ttl) if session is None else session
        self._name = name
        self._contender: Contender | None = None
        self._has_told_loss = False  # the program has learned of the loss, so it need not be logged

    @property
    def key(self) -> bytes:
        """The holder's key. It exists while the lock or leadership is held, which a transaction can check."""
        return self._held.key

    @property
    def revision(self) -> int:
        """The fencing token: the revision that created the key. Every later holder has a higher one."""
        return self._held.revision

    @property
    def is_lost(self) -> bool:
        """Whether the lease may have expired, so that another client may have taken over."""
        self._has_told_loss = self._session.is_lost
        return self._has_told_loss

    async def lost(self) -> None:
        """Wait until `is_lost` is True. Leaving the block does not end the wait."""
        await self._session.lost()
        self._has_told_loss = True

    @property
    def _held(self) -> Contender:
        if self._contender is None:
            raise self._not_held()
        return self._contender

    @abstractmethod
    def _not_held(self) -> Exception: ...


async def first(client: KeysAndLeases, name: Bytes) -> GetResult:
    """Return the oldest key, whose owner holds the lock or is the leader."""
    return await client.get(_prefix_of(name), **_OLDEST_KEY)


async def wait_deleted(client: KeysAndLeases, key: bytes, revision: int) -> None:
    """Wait until a key that existed at `revision` is deleted. Also returns if later revisions were compacted."""
    async with client.watch(key, start_revision=revision + 1, only="DELETE") as watch:
        try:
            await anext(watch)
        except Compacted:
            return
        except StopAsyncIteration:
            raise SessionExpired(CLIENT_CLOSED) from None


async def observe(client: KeysAndLeases, name: Bytes) -> AsyncIterator[GetResult]:
    """Yield the current holder, and then every new value and every new holder. Compacted values are skipped."""
    last_yielded = None
    while True:
        holders = await first(client, name)
        start = holders.header.revision + 1
        if not holders.kvs:  # wait for a first contender
            async with client.watch(_prefix_of(name), prefix=True, only="PUT", start_revision=start) as watch:
                with suppress(Compacted):
                    await anext(watch, None)
            continue

        holder = holders.kvs[0]
        if holder != last_yielded:  # a restart after a compaction may find the same holder again
            last_yielded = holder
            yield holders

        async with client.watch(holder.key, start_revision=start) as watch:
            async for result in _values_until_deleted(watch):
                last_yielded = result.kvs[0]
                yield result


async def _values_until_deleted(watch: Watch) -> AsyncIterator[GetResult]:
    with suppress(Compacted):
        async for response in watch:
            for event in response.events:
                if event.type == "DELETE":
                    return
                yield GetResult(response.header, (event.kv,), more=False, count=1)


def _prefix_of(name: Bytes) -> bytes:
    return to_bytes(name) + b"/"


def _only_kv(result: Any) -> KeyValue:
    assert isinstance(result, GetResult)
    return result.kvs[0]
