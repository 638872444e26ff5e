"""The client's calls for leases."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, cast

from kvstore.client import types
from kvstore.client.calls import Calls
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.methods import Method
from kvstore.client.errors import LeaseNotFound, Unavailable, Unimplemented
from kvstore.client.keep_alive import KeepAlive
from kvstore.client.lease_hub import LeaseHub
from kvstore.client.types import Header
from kvstore.errors import LEASE_NOT_FOUND
from kvstore.pb import rpc_pb2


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
            with suppress(Unimplemented):  # etcd
                return types.LeaseList.of(await self._calls.read(lambda e: e.keys.Leases, request, timeout))
        return types.LeaseList.of(await self._calls.read(lambda e: e.lease.LeaseLeases, request, timeout))

    async def lease_keep_alive_once(self, lease: int, *, timeout: float | None = None) -> types.LeaseKept:
        """Renew a lease once, for its full TTL.

        lease: the lease id. Raises `NotFound` if there is no such lease.
        """
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease)
        renewal = types.LeaseKept.of(await self._calls.renew(_keep_alive_once, request, timeout))
        if not renewal.ttl:
            raise LeaseNotFound(LEASE_NOT_FOUND.message)
        return renewal

    def lease_keep_alive(self, lease: int, *, timeout: float | None = None) -> KeepAlive:
        """Renew a lease in the background during an `async with` block.

        lease: the lease id. Raises `NotFound` if there is no such lease.
        timeout: the seconds to wait for the first renewal before raising `Unavailable`.

        Renewal continues across leader changes. Use `session` to also grant and revoke the lease.
        """
        return KeepAlive(self._leases, lease, timeout or self._calls.timeout)


def _keep_alive_once(endpoint: Endpoint) -> Method[rpc_pb2.LeaseKeepAliveRequest, rpc_pb2.LeaseKeepAliveResponse]:
    """Return LeaseKeepAlive as a unary method, which opens a stream for a single request."""

    async def renew(request: rpc_pb2.LeaseKeepAliveRequest, /, **options: Any) -> rpc_pb2.LeaseKeepAliveResponse:
        call = endpoint.for_renewals.lease.LeaseKeepAlive(iter([request]), **options)
        try:
            response: Any = await call.read()
        finally:
            call.cancel()
        if not response:  # EOF
            raise Unavailable(f"{endpoint.url} closed the lease stream")
        return cast(rpc_pb2.LeaseKeepAliveResponse, response)

    return renew
