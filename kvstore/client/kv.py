"""The client's calls that read, write and watch keys."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from typing import Any, Final, Unpack

from kvstore.client import txn as ops
from kvstore.client.calls import Calls, with_header
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.commits import commit, with_etcd_hint
from kvstore.client.durations import Duration
from kvstore.client.errors import Unimplemented
from kvstore.client.lease import LeaseCalls
from kvstore.client.range_streams import ResumableRange
from kvstore.client.txn import DeleteOptions, GetOptions, PutOptions
from kvstore.client.types import (
    Bytes,
    CompactResult,
    DeleteResult,
    FolderSize,
    GetResult,
    Header,
    KeyValue,
    PutResult,
    TtlResult,
    TxnResult,
    key_range,
    to_bytes,
)
from kvstore.client.watch import Watch, WatchOptions, watch_request
from kvstore.client.watch_hub import WatchHub
from kvstore.pb import keys_pb2, rpc_pb2

TIMEOUT_SECONDS: Final = 5.0
DIAL_TIMEOUT_SECONDS: Final = 2.0
STALENESS_SECONDS_MAX: Final = 1e9


class KeyCalls:
    """The part of `Client` for keys and watches."""

    _calls: Calls
    _watches: WatchHub

    async def get(
        self,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        max_staleness: float = 0,
        timeout: float | None = None,
        **options: Unpack[GetOptions],
    ) -> GetResult:
        """Read a key or a range of keys. The read is linearizable by default.

        The result's `value` is the value of the first key, or None if no key matched.

        key: the key, or the start of the range.
        range_end: read the keys from `key` up to, but not including, this key.
        prefix: read all keys that start with `key`.
        from_key: read all keys from `key` on.
        revision: the revision to read at, or 0 for the current one. Raises `Compacted` or `FutureRevision`.
        limit: the maximum number of keys to return, or 0 for no limit.
        sort_by: "key", "version", "create", "mod" or "value".
        order: "ascend" or "descend".
        keys_only, count_only: omit the values, or return only `count`.
        max_staleness: allow a result that is up to this many seconds old. It includes every write acknowledged that
            long before the request. The member, which may be a learner, then rarely contacts the leader. etcd ignores
            this argument.
        serializable: read the member's local state, however stale. This works without a quorum.
        min_mod_revision, max_mod_revision: return only keys last modified within these revisions.
        min_create_revision, max_create_revision: return only keys created within these revisions.
        """
        if options or range_end is not None:
            request = ops.get(key, range_end, **options)
        else:  # a fast path for the common case; `ops.get` would set a dozen fields to their defaults
            request = rpc_pb2.RangeRequest(key=to_bytes(key))

        is_small = not request.range_end or request.limit == 1
        read = self._calls.read_small if is_small else self._calls.read
        if not max_staleness:
            return GetResult.of(await read(lambda e: e.kv.Range, request, timeout), request.count_only)
        if request.serializable or not 0 < max_staleness < STALENESS_SECONDS_MAX:
            raise ValueError("max_staleness must be a positive number of seconds and cannot be used with serializable")
        staleness_header = ("max-staleness-ms", str(int(max_staleness * 1000)))
        response = await read(lambda e: with_header(e.kv.Range, staleness_header), request, timeout)
        return GetResult.of(response, request.count_only)

    async def put(
        self,
        key: Bytes,
        value: Bytes = b"",
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        idempotency_key: str | None = None,
        timeout: float | None = None,
        **options: Unpack[PutOptions],
    ) -> PutResult:
        """Write a key.

        key, value: bytes, or a `str`, which is encoded as UTF-8.
        ttl: delete the key after this many seconds, or this `timedelta`. A put without it removes the key's TTL.
        keep_ttl: keep the key's TTL, if it has one. A missing or expired key is created without a TTL.
        lease: the id of a lease whose expiry deletes the key. Raises `NotFound` if there is no such lease.
        prev_kv: return the key's previous state in `prev_kv`.
        ignore_value, ignore_lease: keep the current value or lease. Raises `KeyNotFound` if the key does not exist.
        idempotency_key: your own name for this write. A repeat within five minutes only returns the first result.

        After an error with `outcome_unknown`, the key may have been written.

        Any call with an `idempotency_key` has a timeout of at most four minutes. It raises `IdempotencyKeyReused` if
        the key was used with other arguments, and `Unimplemented`, without sending anything, if the cluster does not
        support such keys.
        """
        if ttl is not None or keep_ttl:
            expiring: Any = ops.put(key, value, ttl=ttl, keep_ttl=keep_ttl, **options)
            call = self._calls.mutate(lambda e: e.keys.Put, expiring, timeout, idempotency_key)
            return PutResult.of(await with_etcd_hint(call))
        request = ops.put(key, value, **options)
        return PutResult.of(await self._calls.mutate(lambda e: e.kv.Put, request, timeout, idempotency_key))

    async def delete(
        self,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        idempotency_key: str | None = None,
        timeout: float | None = None,
        **options: Unpack[DeleteOptions],
    ) -> DeleteResult:
        """Delete a key or a range of keys. The result's `deleted` is the number of deleted keys.

        key, range_end, prefix, from_key: the keys to delete, as for `get`.
        prev_kv: return the deleted keys in `prev_kvs`.
        idempotency_key: your own name for this write. A repeat within five minutes only returns the first result.

        After an error with `outcome_unknown`, the keys may have been deleted.
        """
        request = ops.delete(key, range_end, **options)
        return DeleteResult.of(await self._calls.mutate(lambda e: e.kv.DeleteRange, request, timeout, idempotency_key))

    async def increment(
        self,
        key: Bytes,
        by: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
        ttl: Duration | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Add to the decimal number in a key's value, atomically, and return the new number.

        key: the counter. A missing key counts as 0. The key keeps its TTL and its lease.
        by: the amount to add, which may be negative.
        minimum, maximum: raise `OutOfBounds`, and change nothing, if the new number would be outside these bounds.
        ttl: the TTL that the key gets if this call creates it, in seconds or as a `timedelta`.
        idempotency_key: your own name for this write. A repeat within five minutes only returns the first result.

        Raises `OutOfBounds` if the number would overflow 64 bits, and `NotANumber` if the key has any other value.
        """
        request = ops.increment(key, by, minimum=minimum, maximum=maximum, ttl=ttl)
        return (await self._increment(request, idempotency_key, timeout)).value

    async def _increment(
        self, request: keys_pb2.IncrementRequest, idempotency_key: str | None, timeout: float | None = None
    ) -> keys_pb2.IncrementResponse:
        call = self._calls.mutate(lambda e: e.keys.Increment, request, timeout, idempotency_key)
        return await with_etcd_hint(call)

    async def ttl(self, key: Bytes, *, timeout: float | None = None) -> float | None:
        """Return the seconds until a key expires, or None if it has no TTL or does not exist.

        key: the key. Its lease, if it has one, is not considered.
        """
        response = await with_etcd_hint(self._calls.read_small(lambda e: e.keys.TimeToLive, ops.ttl(key), timeout))
        return TtlResult.of(response).ttl

    async def find_ttl(self, prefix: Bytes, *, timeout: float | None = None) -> bytes | None:
        """Return the first key under a prefix that has a TTL, or None.

        prefix: the prefix, which may be empty. etcd has no TTLs, so the result is None there.
        """
        key, range_end = key_range(prefix, range_end=None, prefix=True, from_key=False)
        request = keys_pb2.FindTtlRequest(key=key, range_end=range_end)
        try:
            response = await self._calls.read(lambda e: e.keys.FindTtl, request, timeout)
            return response.key or None
        except Unimplemented:
            return None

    async def sizes(
        self, prefix: Bytes = "", *, depth: int = 1, timeout: float | None = None
    ) -> AsyncIterator[FolderSize]:
        """Yield the sizes of the folders and keys below a prefix, in key order. No value is transferred.

        prefix: the prefix, which may be empty.
        depth: a folder ends at this many slashes after the prefix. A key with fewer is yielded by itself.
        timeout: the seconds to wait for each page.

        A large prefix is read in pages, each at the newest revision. etcd and older members raise `Unimplemented`.
        """
        key, range_end = key_range(prefix, range_end=None, prefix=True, from_key=False)
        depth += to_bytes(prefix).count(b"/")
        last: FolderSize | None = None  # the next page may continue it
        while key:
            request = keys_pb2.SizesRequest(key=key, range_end=range_end, depth=depth)
            page = await self._calls.read(lambda e: e.keys.Sizes, request, timeout)
            for part in page.sizes:
                if last and last.name == part.name:
                    last = FolderSize(last.name, last.keys + part.keys, last.size + part.size)
                    continue
                if last:
                    yield last
                last = FolderSize(part.name, part.keys, part.size)
            key = page.next_key
        if last:
            yield last

    async def expire(
        self, key: Bytes, ttl: Duration | None, *, idempotency_key: str | None = None, timeout: float | None = None
    ) -> bool:
        """Set or renew the TTL of a key, and return whether the key exists. Watchers see no change.

        key: the key.
        ttl: the seconds from now, or a `timedelta`, after which the key is deleted. None removes the TTL.
        idempotency_key: your own name for this write. A repeat within five minutes only returns the first result.
        """
        request = ops.expire(key, ttl)
        call = self._calls.mutate(lambda e: e.keys.Expire, request, timeout, idempotency_key)
        return (await with_etcd_hint(call)).exists

    async def txn(
        self,
        when: Sequence[rpc_pb2.Compare] = (),
        then: Sequence[ops.Operation] = (),
        otherwise: Sequence[ops.AnyRequest] = (),
        *,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> TxnResult:
        """Evaluate comparisons and run one of two lists of operations, atomically.

        when: comparisons such as `txn.value("color").equals("green")`. An empty list counts as true.
        then: the operations to run if all comparisons are true. Build them with `kvstore.client.txn`.
        otherwise: the operations to run if any comparison is false.
        idempotency_key: your own name for this write. A repeat within five minutes only returns the first result.

        The result's `succeeded` is True if `then` ran, and `responses` holds the result of each operation. Raises
        `DuplicateKey` if a key is written twice. After an error with `outcome_unknown`, the transaction may have been
        applied.
        """
        return await commit(self._calls, when, then, otherwise, idempotency_key, timeout)

    async def compact(self, revision: int, *, physical: bool = False, timeout: float | None = None) -> CompactResult:
        """Compact old revisions. `get` and `watch` can no longer read them; `history` can, until they are pruned.

        revision: the oldest revision that stays readable. Raises `Compacted` or `FutureRevision` if it is out of range.
        physical: wait until the serving member has removed the data that the history does not retain.
        """
        request = rpc_pb2.CompactionRequest(revision=revision, physical=physical)
        response = await self._calls.mutate(lambda e: e.kv.Compact, request, timeout)
        return CompactResult(Header.of(response.header))

    def watch(
        self,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        timeout: float | None = None,
        **options: Unpack[WatchOptions],
    ) -> Watch:
        """Watch a key or a range of keys. Enter the watch with `async with`, and iterate over it.

        key, range_end, prefix, from_key: the keys to watch, as for `get`.
        start_revision: the first revision to deliver, or 0 to start with the next change.
        prev_kv: include the key's previous state in each event.
        progress_notify: also deliver periodic progress notifications while nothing changes.
        only: "PUT" or "DELETE" to deliver only events of that type.
        timeout: the seconds to wait for the watch to be created before raising `Unavailable`.

        Iteration raises `Compacted` if a needed revision was compacted, and `WatchCanceled` if the server cancels the
        watch.
        """
        return Watch(self._watches, watch_request(key, range_end, **options), timeout or self._calls.timeout)

    async def get_stream(
        self,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        prefix: bool = False,
        from_key: bool = False,
        revision: int = 0,
        limit: int = 0,
        keys_only: bool = False,
        serializable: bool = False,
        timeout: float | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Stream a range of any size in key order, from a single revision. Requires kvstore or etcd 3.7.

        key, range_end, prefix, from_key, revision, limit, keys_only, serializable: as for `get`.
        timeout: the seconds to wait for each part of the response.

        If the connection breaks, the stream resumes on another member. If its revision is compacted after the first
        key, it continues from kvstore's history, unless that is pruned. A compaction before the first key, or on etcd,
        makes it fail. Older versions of etcd raise `Unimplemented`.
        """
        timeout = timeout or self._calls.timeout
        # A read of the current state must omit expired keys, even though it is pinned to a revision below.
        skips_expired = not revision
        is_range = range_end or prefix or from_key
        if is_range and not revision:  # a range must resume at the same revision
            # This get only finds out the current revision. An empty key would be refused, so use a NUL byte instead.
            current = await self.get(key or b"\0", keys_only=True, serializable=serializable)
            revision = current.header.revision

        request = ops.get(key, range_end, prefix=prefix, from_key=from_key, revision=revision, limit=limit)
        request.keys_only = keys_only
        request.serializable = serializable
        read = ResumableRange(self._calls, request, timeout, skips_expired=skips_expired)
        async with aclosing(read.chunks()) as chunks:
            async for chunk in chunks:
                for kv in chunk:
                    yield KeyValue.of(kv)


class KeysAndLeases(KeyCalls, LeaseCalls):
    """The type of `Client` as seen by sessions, locks and topics, which need only keys and leases.

    This class has no code. It exists because those modules cannot import `Client` without an import cycle.
    """

    _pool: EndpointPool
    # Creates a second client, for another event loop. It is None if the caller passed `make_channel`.
    _connect_again: Callable[[], AbstractAsyncContextManager[LeaseCalls]] | None
