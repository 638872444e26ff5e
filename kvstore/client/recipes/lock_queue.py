"""The queue behind locks and elections, built on plain keys as in etcd's client/v3/concurrency.

    name/<lease in hexadecimal>     created once, attached to the contender's lease; the oldest key holds the lock

A contender waits until no key is older than its own. It watches only its predecessor, so a deletion wakes one client.

The server's Lock and Election services use the same queue (services/lock_queue.py). There, a failed call removes the
contender. Here, each step is retried until the session is lost.

A session uses the same key each time that it takes a lock. So a release deletes only the key with its own create
revision, and the session finishes that release before it joins the queue again.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Final, Literal, TypeAlias

from kvstore.client import txn
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.errors import (
    CLIENT_CLOSED,
    ClientError,
    Compacted,
    LeaseNotFound,
    PreconditionFailed,
    SessionExpired,
    Unimplemented,
)
from kvstore.client.kv import KeysAndLeases
from kvstore.client.recipes.session import Session, SessionLeaseNotFound
from kvstore.client.types import Bytes, GetResult, Header, KeyValue, TxnResult, to_bytes
from kvstore.client.watch import Watch

_OLDEST_KEY: Any = {"prefix": True, "limit": 1, "sort_by": "create", "order": "ascend"}
EXPIRY_MARGIN_SECONDS: Final = 0.1  # how long after the end of a key's TTL a waiter looks again

WaitLimit: TypeAlias = Callable[[], AbstractAsyncContextManager[None]]  # encloses each wait for another holder


class Contender:
    """A client's place in the queue for a lock or an election: a key, ordered by its create revision."""

    def __init__(self, session: Session, name: Bytes) -> None:
        self._session = session
        self._client = session.client
        self._prefix = prefix_of(name)
        self.key = b"%b%x" % (self._prefix, session.lease)
        self.revision = 0  # the revision that created the key, once the contender has joined
        self.header: Header | None = None  # header of the response that confirmed first place in the queue
        self._unsettled_join: Callable[[], Awaitable[TxnResult]] | None = None  # it may still create the key
        self._may_have_key = False
        self._is_deletion_unsettled = False  # a release of unknown outcome may have deleted the key
        self._deleting = asyncio.Lock()

    async def win(self, value: Bytes = b"", limit: WaitLimit = nullcontext) -> None:
        """Wait until this contender is first in the queue. Call this in `Session.run`, and `delete` when giving up."""
        header, holder = await self._join(to_bytes(value))
        if holder.key == self.key:
            self.header = header
            return

        await self._patience_with(holder)
        async with limit():
            await self._wait_first()

        # The contender's own key may have expired during the wait.
        own = await self._session._retry(partial(self._client.get, self.key))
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
        self._may_have_key = True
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
            result = await self._session._retry(join)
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
            ahead = await self._session._retry(partial(self._client.get, self._prefix, **predecessor_options))
            if not ahead.kvs:
                return
            predecessor = ahead.kvs[0]
            wait = partial(wait_deleted, self._client, predecessor.key, ahead.header.revision, only=None)
            with suppress(TimeoutError):
                async with asyncio.timeout(await self._patience_with(predecessor)):
                    await self._session._retry(wait)  # a put ends the wait too, since it may take the key's lease

    async def _patience_with(self, ahead: KeyValue) -> float | None:
        """Return the seconds after which to look at a key again, if any. Raises if the key would stay for ever."""
        if ahead.lease:
            return None
        with suppress(Unimplemented):  # etcd has no TTLs
            ttl = await self._session._retry(partial(self._client.ttl, ahead.key))
            if ttl is not None:
                return ttl + EXPIRY_MARGIN_SECONDS  # no watch tells of the removal of a TTL

        is_unchanged = txn.mod_revision(ahead.key).equals(ahead.mod_revision)
        if not (await self._session._retry(partial(self._client.txn, [is_unchanged]))).succeeded:
            return EXPIRY_MARGIN_SECONDS
        raise PreconditionFailed(
            f"the key {quoted(ahead.key)} has no lease and no TTL, so it would block {quoted(self._prefix[:-1])} for "
            "ever; delete the key, or give the lock or election a name under which no data is stored"
        )

    async def put(self, value: Bytes) -> bool:
        """Change the value. Returns False if the contender's key has been deleted since it joined the queue."""
        is_same_key = [txn.create_revision(self.key).equals(self.revision)]
        put = txn.put(self.key, value, lease=self._session.lease)
        result = await self._session._retry(keeping_keys(partial(self._client.txn, is_same_key, [put])))
        return result.succeeded

    async def delete(self) -> bool | None:
        """Leave the queue. If this fails, the key is deleted when the session ends or joins this queue again.

        Returns whether the key was still there, or None if that is unknown.
        """
        releases = self._session._releases
        async with self._deleting:
            if not self._may_have_key:
                return None
            releases[self.key] = self.delete
            revision = self.revision or await self._find_revision()
            had_key = await self._session._retry(partial(self._delete_key, revision)) if revision else False
            self._may_have_key = False
            releases.pop(self.key, None)
            return had_key

    async def _delete_key(self, revision: int) -> bool | None:
        try:
            result = await self._client.txn([txn.create_revision(self.key).equals(revision)], [txn.delete(self.key)])
        except ClientError as error:
            self._is_deletion_unsettled |= error.outcome_unknown
            raise
        return None if self._is_deletion_unsettled and not result.succeeded else result.succeeded

    async def _find_revision(self) -> int:
        """Return the create revision of the key after a join that was cancelled or has failed, or 0 without a key."""
        if self._unsettled_join is not None:
            await self._send_join(self._unsettled_join)  # after this repeat, the cluster ignores the first copy
        own = await self._session._retry(partial(self._client.get, self.key))
        return own.kvs[0].create_revision if own.kvs else 0


async def first(client: KeysAndLeases, name: Bytes) -> GetResult:
    """Return the oldest key, whose owner holds the lock or is the leader."""
    return await client.get(prefix_of(name), **_OLDEST_KEY)


async def wait_deleted(
    client: KeysAndLeases, key: bytes, revision: int, only: Literal["DELETE"] | None = "DELETE"
) -> None:
    """Wait until a key that existed at `revision` is deleted. Also returns if later revisions were compacted.

    only: None to return after a put too.
    """
    async with client.watch(key, start_revision=revision + 1, only=only) as watch:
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
            async with client.watch(prefix_of(name), prefix=True, only="PUT", start_revision=start) as watch:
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


def prefix_of(name: Bytes) -> bytes:
    return to_bytes(name) + b"/"


def quoted(name: Bytes) -> str:
    return repr(to_bytes(name).decode(errors="replace"))


def _only_kv(result: Any) -> KeyValue:
    assert isinstance(result, GetResult)
    return result.kvs[0]
