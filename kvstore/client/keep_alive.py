"""Keeps one lease alive, by renewing it every third of its TTL. `LeaseHub` sends the renewals to the cluster.

A lease is lost when the server reports that it has expired, or when a full TTL has passed since the last confirmed
renewal. The server may have revoked it by then, so the holder of a lock must stop.
"""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import Final, Self

from kvstore.client import types
from kvstore.client.errors import ClientError, NotFound, Unavailable
from kvstore.client.lease_hub import LeaseHub
from kvstore.common import timeouts
from kvstore.errors import LEASE_NOT_FOUND
from kvstore.pb import rpc_pb2

RENEWALS_PER_TTL: Final = 3
RESPONSE_SECONDS_MAX: Final = 2.0  # maximum time to wait for a response before also trying another member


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
        self._is_entered = False
        self._is_closed = False
        # Whether a full TTL without a response counts as a loss. A `Session` that outlasts outages turns this off.
        self._expires_locally = True
        self._is_renewal_pending = False
        self._changed = asyncio.Event()  # set by a renewal, by the loss of the lease, and by `close`
        self._lost = asyncio.Event()
        self._error: ClientError | None = None
        self._renewal_timer: asyncio.TimerHandle | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        self._is_entered = True
        self._is_closed = False
        self._changed.clear()
        self._hub.add(self)
        try:
            async with timeouts.timeout(self._timeout):
                await self._changed.wait()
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
        self._changed.clear()
        if not (self.is_lost or self._is_closed):
            await self._changed.wait()
        if self.is_lost or self._is_closed or self.last is None:
            raise StopAsyncIteration
        return self.last

    def close(self) -> None:
        """Stop renewing the lease. It lasts for the rest of its TTL."""
        self._hub.remove(self)
        self._is_closed = True
        self._changed.set()
        self._cancel_timers()

    def _cancel_timers(self) -> None:
        for timer in (self._renewal_timer, self._expiry_timer):
            if timer is not None:
                timer.cancel()

    # ---- called by LeaseHub ----

    def send_renewal(self) -> None:
        self._is_renewal_pending = True
        self._hub.send(self.lease)

    def on_response(self, message: rpc_pb2.LeaseKeepAliveResponse, sent_at: float | None = None) -> None:
        ttl = message.TTL
        if not ttl:  # a TTL of 0 means that the lease does not exist
            self.lose(NotFound(LEASE_NOT_FOUND.message))
            return

        self._is_renewal_pending = False
        loop = asyncio.get_running_loop()
        if sent_at is None:
            sent_at = loop.time()
        self._cancel_timers()
        self._renewal_timer = loop.call_at(sent_at + ttl / RENEWALS_PER_TTL, self.send_renewal)
        if self._expires_locally:
            expired = Unavailable(f"no keep-alive response for {ttl} s; the lease may have expired")
            self._expiry_timer = loop.call_at(sent_at + ttl, self.lose, expired)

        self.ttl = ttl
        self.last = types.LeaseKept.of(message)
        self.renewals += 1
        self._changed.set()

    def lose(self, error: ClientError) -> None:
        self._error = error
        self.close()
        self._lost.set()

    @property
    def is_renewal_pending(self) -> bool:
        return self._is_renewal_pending

    @property
    def response_timeout(self) -> float:
        if not self.ttl:
            return RESPONSE_SECONDS_MAX
        # This leaves time to try another member before the lease expires.
        return min(RESPONSE_SECONDS_MAX, self.ttl / (2 * RENEWALS_PER_TTL))
