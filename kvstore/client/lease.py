"""The client's calls for leases, and keep-alives. All leases of a client are renewed over one stream.

Each lease is renewed every third of its TTL. If the stream breaks, or the member is unreachable or has no leader, the
client immediately renews all leases on the next member, which forwards renewals to the leader. A lease therefore
survives a leader change if any member responds within its TTL.

A lease is lost when the server reports that it has expired, or when a full TTL has passed since the last confirmed
renewal. The server may have revoked it by then, so the holder of a lock must stop.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from types import TracebackType
from typing import Any, Final, Self, cast

from kvstore.client import types
from kvstore.client.calls import Calls
from kvstore.client.calls.attempts import Method
from kvstore.client.calls.endpoints import Endpoint, EndpointPool
from kvstore.client.calls.resumption import Resumption
from kvstore.client.errors import ClientError, LeaseNotFound, NotFound, Unavailable, Unimplemented
from kvstore.client.types import Header
from kvstore.errors import LEASE_NOT_FOUND
from kvstore.pb import rpc_pb2

RENEWALS_PER_TTL: Final = 3
RESPONSE_SECONDS_MAX: Final = 2.0  # maximum time to wait for a response before trying another member
POLL_SECONDS: Final = 0.25


class LeaseCalls:
    """The part of `Client` for leases."""

    _calls: Calls
    _leases: LeaseHub

    async def lease_grant(
        self, ttl: int, lease: int = 0, *, idempotency_key: str | None = None, timeout: float | None = None
    ) -> types.LeaseGrant:
        """Create a lease. Pass the result's `id` to `put` to have a key deleted when the lease expires.

        ttl: the seconds until the lease expires unless it is renewed. The server may grant more; see the result's
            `ttl`.
        lease: the id to use, or 0 to let the server choose one.
        idempotency_key: your own name for this write. A repeat within five minutes only returns the first result.
        """
        request = rpc_pb2.LeaseGrantRequest(TTL=ttl, ID=lease)
        return types.LeaseGrant.of(
            await self._calls.mutate(lambda e: e.lease.LeaseGrant, request, timeout, idempotency_key)
        )

    async def lease_revoke(self, lease: int, *, timeout: float | None = None) -> types.LeaseRevoked:
        """Revoke a lease and delete its keys atomically.

        lease: the lease id. Raises `NotFound` if there is no such lease.
        """
        request = rpc_pb2.LeaseRevokeRequest(ID=lease)
        response = await self._calls.mutate(lambda e: e.lease.LeaseRevoke, request, timeout)
        return types.LeaseRevoked(Header.of(response.header))

    async def lease_time_to_live(
        self, lease: int, *, keys: bool = False, timeout: float | None = None
    ) -> types.LeaseTtl:
        """Return the seconds that a lease has left in the result's `ttl`, which is -1 if there is no such lease.

        lease: the lease id.
        keys: also return the keys attached to the lease.
        """
        request = rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=keys)
        return types.LeaseTtl.of(await self._calls.read(lambda e: e.lease.LeaseTimeToLive, request, timeout))

    async def leases(self, *, only_readable: bool = False, timeout: float | None = None) -> types.LeaseList:
        """Return the ids of all leases.

        only_readable: omit other users' workers, and the leases with keys that the user may not read; if there are
            such keys, also the leases without keys. Otherwise, such a key raises `PermissionDenied`.
        """
        request = rpc_pb2.LeaseLeasesRequest()
        if only_readable:
            with suppress(Unimplemented):  # etcd, or an older member
                return types.LeaseList.of(await self._calls.read(lambda e: e.keys.Leases, request, timeout))
        return types.LeaseList.of(await self._calls.read(lambda e: e.lease.LeaseLeases, request, timeout))

    async def lease_keep_alive_once(self, lease: int, *, timeout: float | None = None) -> types.LeaseKept:
        """Renew a lease once, for its full TTL.

        lease: the lease id. Raises `NotFound` if there is no such lease.
        """
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease)
        # Renewal is idempotent, so it is retried like a read.
        kept = types.LeaseKept.of(await self._calls.read_small(_keep_alive_once, request, timeout))
        if not kept.ttl:
            raise LeaseNotFound(LEASE_NOT_FOUND.message)
        return kept

    def lease_keep_alive(self, lease: int, *, timeout: float | None = None) -> KeepAlive:
        """Renew a lease in the background during an `async with` block.

        lease: the lease id. Raises `NotFound` if there is no such lease.
        timeout: the seconds to wait for the first renewal before raising `Unavailable`.

        Renewal continues across leader changes. Use `session` to also grant and revoke the lease.
        """
        return KeepAlive(self._leases, lease, timeout or self._calls.timeout)


class KeepAlive:
    """Keeps a lease alive during an `async with` block. It is returned by `Client.lease_keep_alive`.

    Entering renews the lease once, and raises `NotFound` if it does not exist. After the block, the lease lasts for the
    rest of its TTL. Iteration yields each renewal until the lease is lost.
    """

    def __init__(self, hub: LeaseHub, lease: int, timeout: float) -> None:
        self.lease = lease
        self.ttl = 0  # the granted TTL in seconds, or 0 before the first renewal
        self.renewals = 0
        self.last: types.LeaseKept | None = None  # the most recent renewal
        self._hub = hub
        self._timeout = timeout
        self._is_entered = self._is_closed = False
        self._expires_locally = True  # whether a full TTL without a response counts as losing the lease
        self._sent_at: float | None = None  # when the pending renewal was sent
        self._renewed = asyncio.Event()  # cleared by the iterator when it waits for the next renewal
        self._lost = asyncio.Event()
        self._error: ClientError | None = None
        self._next: asyncio.TimerHandle | None = None
        self._expiry: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        self._is_entered = True
        self._is_closed = False
        self._renewed.clear()
        self._hub.add(self)
        try:
            async with asyncio.timeout(self._timeout):
                await self._renewed.wait()
        except TimeoutError:
            self.close()
            raise self._hub.resumption.timeout_error("no member renewed the lease", self._timeout) from None
        except asyncio.CancelledError:
            self.close()
            raise
        if self._error is not None:
            raise self._error
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    @property
    def is_lost(self) -> bool:
        """Whether the lease may have expired."""
        return self._lost.is_set()

    async def lost(self) -> None:
        """Wait until `is_lost` is True. Leaving the block does not end the wait."""
        self._check_entered()
        await self._lost.wait()

    def _check_entered(self) -> None:
        if not self._is_entered:
            raise RuntimeError("the lease is not being kept alive; use `lease_keep_alive` in a `with` block")

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> types.LeaseKept:
        self._check_entered()
        self._renewed.clear()
        if not (self.is_lost or self._is_closed):
            await self._renewed.wait()
        if self.is_lost or self._is_closed or self.last is None:
            raise StopAsyncIteration
        return self.last

    def close(self) -> None:
        """Stop renewing the lease. It lasts for the rest of its TTL."""
        self._hub.remove(self)
        self._is_closed = True
        self._renewed.set()
        for timer in (self._next, self._expiry):
            if timer is not None:
                timer.cancel()

    # ---- called by LeaseHub ----

    def ask(self) -> None:
        self._sent_at = _now()
        self._hub.send(self.lease)

    def answered(self, message: rpc_pb2.LeaseKeepAliveResponse) -> None:
        ttl = message.TTL
        if not ttl:
            self.lose(NotFound(LEASE_NOT_FOUND.message))
            return
        sent_at = self._sent_at or _now()
        self._sent_at = None
        loop = asyncio.get_running_loop()
        for timer in (self._next, self._expiry):
            if timer is not None:
                timer.cancel()
        self._next = loop.call_at(sent_at + ttl / RENEWALS_PER_TTL, self.ask)
        if self._expires_locally:
            expired = Unavailable(f"no keep-alive response for {ttl} s; the lease may have expired")
            self._expiry = loop.call_at(sent_at + ttl, self.lose, expired)
        self.ttl = ttl
        self.last = types.LeaseKept.of(message)
        self.renewals += 1
        self._renewed.set()

    def lose(self, error: ClientError) -> None:
        self._error = error
        self.close()
        self._lost.set()

    @property
    def waits(self) -> bool:
        """Whether a renewal is pending."""
        return self._sent_at is not None

    @property
    def patience(self) -> float:
        """The response timeout in seconds. It is short enough to try another member before the lease expires."""
        return min(RESPONSE_SECONDS_MAX, self.ttl / (2 * RENEWALS_PER_TTL)) if self.ttl else RESPONSE_SECONDS_MAX


class LeaseHub:
    def __init__(self, pool: EndpointPool, dial_timeout: float) -> None:
        self._pool = pool
        self._dial_timeout = dial_timeout
        self._kept: dict[int, list[KeepAlive]] = defaultdict(list)
        self._outbox: asyncio.Queue[int] | None = None
        self._task: asyncio.Task[None] | None = None
        self._waited = 0.0  # seconds without a response while a renewal is pending
        self.resumption = Resumption(pool, is_urgent=True)

    def add(self, kept: KeepAlive) -> None:
        self._kept[kept.lease].append(kept)
        if self._outbox is not None:
            kept.ask()
        if self._task is None:
            self.resumption = Resumption(self._pool, is_urgent=True)
            self._task = asyncio.create_task(self._run(), name="lease stream")
            self._task.add_done_callback(self._ended)

    def remove(self, kept: KeepAlive) -> None:
        same = self._kept.get(kept.lease, [])
        if kept in same:
            same.remove(kept)
        if not same:
            self._kept.pop(kept.lease, None)
        if not self._kept and self._task is not None:
            self._task.cancel()
            self._task = self._outbox = None

    def send(self, lease: int) -> None:
        if self._outbox is not None:
            self._outbox.put_nowait(lease)

    async def close(self) -> None:
        task = self._task
        for kept in self._all():
            kept.lose(Unavailable("the client was closed"))
        if task is not None:
            with suppress(asyncio.CancelledError):
                await task

    def _all(self) -> list[KeepAlive]:
        return [kept for same in self._kept.values() for kept in same]

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail_all(ClientError(f"lease stream: {error}"))

    def _fail_all(self, error: ClientError) -> None:
        self._task = None
        for kept in self._all():
            kept.lose(error)

    async def _run(self) -> None:
        self._fail_all(await self.resumption.run(self._follow, self._dial_timeout))

    async def _follow(self, endpoint: Endpoint) -> None:
        """Keep all leases alive on one stream until it ends."""
        outbox = self._outbox = asyncio.Queue()
        for kept in self._all():
            kept.ask()
        call = endpoint.lease.LeaseKeepAlive(_requests(outbox), metadata=self.resumption.metadata)
        self._waited = 0.0
        reading = asyncio.create_task(self._read(call))
        try:
            while True:
                await asyncio.wait([reading], timeout=POLL_SECONDS)
                if reading.done():
                    reading.result()
                    raise Unavailable(f"{endpoint.url} closed the lease stream")
                if self._is_overdue():
                    self.resumption.avoid(endpoint)
                    raise Unavailable(f"{endpoint.url} is not responding to keep-alives")
        finally:
            reading.cancel()
            call.cancel()
            if self._outbox is outbox:
                self._outbox = None

    async def _read(self, call: Any) -> None:
        async with aclosing(self.resumption.messages(call)) as messages:
            async for message in messages:
                self._waited = -POLL_SECONDS  # the next poll ends an interval that has had a response
                self.resumption.succeeded()
                for kept in list(self._kept.get(message.ID, ())):
                    kept.answered(message)

    def _is_overdue(self) -> bool:
        """Count a poll. The timeout counts from the last response, so the client stays with a member that is busy."""
        self._waited += POLL_SECONDS
        if not self._waited:
            return False
        timeouts = [kept.patience for kept in self._all() if kept.waits]
        if not timeouts:
            self._waited = 0.0
            return False
        return self._waited >= min(timeouts)


async def _requests(outbox: asyncio.Queue[int]) -> AsyncIterator[rpc_pb2.LeaseKeepAliveRequest]:
    while True:
        yield rpc_pb2.LeaseKeepAliveRequest(ID=await outbox.get())


def _keep_alive_once(endpoint: Endpoint) -> Method[rpc_pb2.LeaseKeepAliveRequest, rpc_pb2.LeaseKeepAliveResponse]:
    """Return LeaseKeepAlive as a unary method, which opens a stream for a single request."""

    async def renew(request: rpc_pb2.LeaseKeepAliveRequest, /, **options: Any) -> rpc_pb2.LeaseKeepAliveResponse:
        call = endpoint.lease.LeaseKeepAlive(iter([request]), **options)
        try:
            response: Any = await call.read()
        finally:
            call.cancel()
        if not response:  # EOF
            raise Unavailable(f"{endpoint.url} closed the lease stream")
        return cast(rpc_pb2.LeaseKeepAliveResponse, response)

    return renew


def _now() -> float:
    return asyncio.get_running_loop().time()
