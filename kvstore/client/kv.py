"""Keys, watches and leases: the part of Client that locks and elections are built on."""

from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Final, Self, Unpack

from kvstore import rpc
from kvstore.client import txn as ops
from kvstore.client.calls import Calls, with_header
from kvstore.client.credentials import Credentials
from kvstore.client.endpoints import EndpointPool
from kvstore.client.errors import NotFound, Unavailable
from kvstore.client.lease import KeepAlive, LeaseHub, keep_alive_once
from kvstore.client.txn import DeleteOptions, GetOptions, PutOptions
from kvstore.client.types import (
    Bytes,
    CompactResult,
    DeleteResult,
    GetResult,
    Header,
    KeyValue,
    LeaseGrant,
    LeaseKept,
    LeaseList,
    LeaseRevoked,
    LeaseTtl,
    PutResult,
    TxnResult,
)
from kvstore.client.watch import Watch, WatchHub, WatchOptions, watch_request
from kvstore.errors import LEASE_NOT_FOUND
from kvstore.pb import rpc_pb2

TIMEOUT_SECONDS: Final = 5.0
DIAL_TIMEOUT_SECONDS: Final = 2.0
STALENESS_SECONDS_MAX: Final = 1e9


class KvClient:
    """Users make a Client, which has all of this and says what the arguments are."""

    def __init__(
        self,
        endpoints: str | Sequence[str] = ("127.0.0.1:2379",),
        *,
        timeout: float = TIMEOUT_SECONDS,
        dial_timeout: float = DIAL_TIMEOUT_SECONDS,
        tls: rpc.ChannelTls | None = None,
        user: str = "",
        password: str = "",
        make_channel: Callable[[str], Any] | None = None,
    ) -> None:
        if make_channel is None:
            # grpcio cannot be told to accept any certificate.
            front = "native" if tls is not None and not tls.verify else None
            make_channel = partial(rpc.make_channel, options=rpc.ChannelOptions(tls=tls), front=front)
        self._pool = EndpointPool(endpoints, make_channel, Credentials(user, password) if user else None)
        self._calls = Calls(self._pool, timeout, dial_timeout)
        self._watches = WatchHub(self._pool, dial_timeout)
        self._leases = LeaseHub(self._pool, dial_timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """End all watches and leases of this client and close its connections. `async with` does it by itself."""
        await self._watches.close()
        await self._leases.close()
        await self._pool.close()

    # ---- keys ----

    async def get(
        self,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        max_staleness: float = 0,
        timeout: float | None = None,
        **options: Unpack[GetOptions],
    ) -> GetResult:
        """Read a key, or many keys at once. `value` of the result is the first key's value, None if there is no key.

        key: the key, or with one of the next three the first of many keys.
        range_end: take all keys from `key` up to this one, which is not included.
        prefix: take all keys that begin with `key`.
        from_key: take all keys from `key` on.
        revision: read the keys as they were at this revision; 0: as they are now. Raises Compacted, or FutureRevision.
        limit: return at most so many keys; 0: all.
        sort_by: "key", "version", "create", "mod" or "value".
        order: "ascend" or "descend".
        keys_only, count_only: return no values, or only `count`.
        max_staleness: how many seconds old the answer may be. The asked member, which may be a learner, then seldom has
        to ask the leader. The answer has everything that was acknowledged so long before the request. etcd ignores it.
        serializable: take what the asked member has, however old. It is there even without a majority.
        min_mod_revision, max_mod_revision: leave out keys that were last written before or after.
        min_create_revision, max_create_revision: leave out keys that were created before or after.
        """
        request = ops.get(key, range_end, **options)
        if not max_staleness:
            return GetResult.of(await self._calls.read(lambda e: e.kv.Range, request, timeout))
        if request.serializable or not 0 < max_staleness < STALENESS_SECONDS_MAX:
            raise ValueError("max_staleness is a positive number of seconds, and goes without serializable")
        bound = ("max-staleness-ms", str(int(max_staleness * 1000)))
        return GetResult.of(await self._calls.read(lambda e: with_header(e.kv.Range, bound), request, timeout))

    async def put(
        self, key: Bytes, value: Bytes = b"", *, timeout: float | None = None, **options: Unpack[PutOptions]
    ) -> PutResult:
        """Write a key.

        key, value: a str is stored as UTF-8.
        lease: the id of a lease; the key is deleted when that ends. Raises NotFound if there is no such lease.
        prev_kv: return in `prev_kv` what the key was before.
        ignore_value, ignore_lease: keep the key's value, or its lease. Raises KeyNotFound if there is no such key.

        If the error says `outcome_unknown`, the key may have been written.
        """
        request = ops.put(key, value, **options)
        return PutResult.of(await self._calls.mutate(lambda e: e.kv.Put, request, timeout))

    async def delete(
        self,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        timeout: float | None = None,
        **options: Unpack[DeleteOptions],
    ) -> DeleteResult:
        """Delete a key, or many keys at once. `deleted` of the result says how many there were.

        key: the key, or with one of the next three the first of many keys.
        range_end: take all keys from `key` up to this one, which is not included.
        prefix: take all keys that begin with `key`.
        from_key: take all keys from `key` on.
        prev_kv: return in `prev_kvs` what was deleted.

        If the error says `outcome_unknown`, they may have been deleted.
        """
        request = ops.delete(key, range_end, **options)
        return DeleteResult.of(await self._calls.mutate(lambda e: e.kv.DeleteRange, request, timeout))

    async def txn(
        self,
        when: Sequence[rpc_pb2.Compare] = (),
        then: Sequence[ops.Request] = (),
        otherwise: Sequence[ops.Request] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Compare keys, then do one of two lists of operations; all of it in one step that nobody can come between.

        when: comparisons, such as `txn.value("color").equals("green")`. All must be true; an empty list is.
        then: what is done if so: any of `txn.put`, `txn.get`, `txn.delete` and `txn.txn`, of kvstore.client.txn.
        otherwise: what is done if not.

        `succeeded` of the result says which list it was, and `responses` has the result of each operation. Raises
        InvalidRequest if a key is written twice. If the error says `outcome_unknown`, the changes may have been made.
        """
        request = ops.txn(when, then, otherwise)
        call = self._calls.read if ops.reads_only(request) else self._calls.mutate
        return TxnResult.of(await call(lambda e: e.kv.Txn, request, timeout))

    async def compact(self, revision: int, *, physical: bool = False, timeout: float | None = None) -> CompactResult:
        """Discard old revisions to free space: `get` and `watch` can no longer use them, `history` still can.

        revision: the oldest one that stays readable. Raises Compacted or FutureRevision if there is no such one.
        physical: return only when the asked member has removed what history no longer keeps.
        """
        request = rpc_pb2.CompactionRequest(revision=revision, physical=physical)
        return CompactResult(Header.of((await self._calls.mutate(lambda e: e.kv.Compact, request, timeout)).header))

    # ---- streams ----

    def watch(
        self,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        timeout: float | None = None,
        **options: Unpack[WatchOptions],
    ) -> Watch:
        """Follow the changes of a key, or of many keys: use it in `async with`, and iterate over what that gives.

        key: the key, or with one of the next three the first of many keys.
        range_end: take all keys from `key` up to this one, which is not included.
        prefix: take all keys that begin with `key`.
        from_key: take all keys from `key` on.
        start_revision: begin with the changes of this revision; 0: with the next change.
        prev_kv: give each event the key's state before it.
        progress_notify: also report from time to time how far the watch has got, when nothing changes.
        only: "PUT" or "DELETE" leaves out the other events.
        timeout: seconds for the beginning of the watch, after which Unavailable is raised. The watch itself has no end.

        Iterating raises Compacted if the wanted revisions are gone, and WatchCanceled if the server ends the watch.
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
        """Read a range of any size, key by key in their order, all as of one revision. Needs kvstore, or etcd 3.7.

        key: the key, or with one of the next three the first of many keys.
        range_end: take all keys from `key` up to this one, which is not included.
        prefix: take all keys that begin with `key`.
        from_key: take all keys from `key` on.
        revision, limit, keys_only, serializable: as for `get`.
        timeout: seconds for each part of the answer.

        If the connection breaks, it goes on at another member. Raises Unimplemented where the server has no such call.
        """
        timeout = timeout or self._calls.timeout
        if not revision:
            revision = (await self.get(key or b"\0", keys_only=True, serializable=serializable)).header.revision
        request = ops.get(key, range_end, prefix=prefix, from_key=from_key, revision=revision, limit=limit)
        request.keys_only, request.serializable = keys_only, serializable
        while True:
            last = b""
            stream = await self._calls.open(lambda e: e.kv.RangeStream, request, timeout)
            try:
                async for message in stream.messages(timeout):
                    for kv in map(KeyValue.of, message.range_response.kvs):
                        last = kv.key
                        if limit:
                            request.limit -= 1
                        yield kv
                return
            except Unavailable:
                if limit and not request.limit:
                    return
                if not last:
                    raise
                request.key = last + b"\0"

    # ---- leases ----

    async def lease_grant(self, ttl: int, lease: int = 0, *, timeout: float | None = None) -> LeaseGrant:
        """Make a lease. `id` of the result is what `put` takes: the keys are deleted when the lease ends.

        ttl: how many seconds it lives unless it is renewed. The server may raise it: see `ttl` of the result.
        lease: its id; 0: the server chooses one.
        """
        request = rpc_pb2.LeaseGrantRequest(TTL=ttl, ID=lease)
        return LeaseGrant.of(await self._calls.mutate(lambda e: e.lease.LeaseGrant, request, timeout))

    async def lease_revoke(self, lease: int, *, timeout: float | None = None) -> LeaseRevoked:
        """End a lease now, and delete all its keys at once. Raises NotFound if there is no such lease.

        lease: its id.
        """
        request = rpc_pb2.LeaseRevokeRequest(ID=lease)
        response = await self._calls.mutate(lambda e: e.lease.LeaseRevoke, request, timeout)
        return LeaseRevoked(Header.of(response.header))

    async def lease_time_to_live(self, lease: int, *, keys: bool = False, timeout: float | None = None) -> LeaseTtl:
        """How many seconds a lease has left: `ttl` of the result, which is -1 if there is no such lease.

        lease: its id.
        keys: return its keys too.
        """
        request = rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=keys)
        return LeaseTtl.of(await self._calls.read(lambda e: e.lease.LeaseTimeToLive, request, timeout))

    async def leases(self, *, timeout: float | None = None) -> LeaseList:
        """The ids of all leases."""
        request = rpc_pb2.LeaseLeasesRequest()
        return LeaseList.of(await self._calls.read(lambda e: e.lease.LeaseLeases, request, timeout))

    async def lease_keep_alive_once(self, lease: int, *, timeout: float | None = None) -> LeaseKept:
        """Renew a lease: it has its full time again. Raises NotFound if there is no such lease.

        lease: its id.
        """
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease)
        # Renewing twice does no harm, so this is retried like a read.
        kept = LeaseKept.of(await self._calls.read(keep_alive_once, request, timeout))
        if not kept.ttl:
            raise NotFound(LEASE_NOT_FOUND.message)
        return kept

    def lease_keep_alive(self, lease: int, *, timeout: float | None = None) -> KeepAlive:
        """Renew a lease again and again in the background, for as long as an `async with` block runs.

        lease: its id. Raises NotFound if there is no such lease.
        timeout: seconds for the first renewal, after which Unavailable is raised.

        It also goes on when the cluster's leader changes. `session` makes the lease as well, and ends it.
        """
        return KeepAlive(self._leases, lease, timeout or self._calls.timeout)
