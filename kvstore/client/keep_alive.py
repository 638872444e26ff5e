"""Keeps one lease alive, by renewing it every third of its TTL. `LeaseHub` sends the renewals to the cluster.

A lease is lost when the server reports that it has expired, or when a full TTL has passed since the last confirmed
renewal was sent. The server may have revoked it by then, so the holder of a lock must stop. `is_lost` reads the clock
itself, because no timer runs while the event loop is blocked.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final, Self

from kvstore.client import types
from kvstore.client.errors import ClientError, NotFound, Unavailable
from kvstore.client.lease_hub import LeaseHub, lease_time
from kvstore.errors import LEASE_NOT_FOUND
from kvstore.pb import rpc_pb2

RENEWALS_PER_TTL: Final = 3
# A lock that is released within this time needs no stream. It is short, to leave time for connecting to another member.
FIRST_RENEWAL_SECONDS: Final = 0.1
RESPONSE_SECONDS_MAX: Final = 2.0  # maximum time to wait for a response before also trying another member
# The event loop's timers stand still while the machine sleeps, so the expiry is checked at least this often.
EXPIRY_CHECK_SECONDS_MAX: Final = 1.0
EXPIRY_CHECK_SECONDS_MIN: Final = 0.001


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
        self._valid_until = math.inf  # the `lease_time` before which the lease cannot expire
        # With this `lease_time`, at which its grant was sent, and with `ttl`, a new lease is entered without a renewal.
        self._granted_at = -math.inf
        self._changed = asyncio.Event()  # set by a renewal, by the loss of the lease, and by `close`
        self._lost = asyncio.Event()
        self._error: ClientError | None = None
        self._renewal_timer: asyncio.TimerHandle | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        self._is_entered = True
        self._is_closed = False
        self._valid_until = math.inf
        self._changed.clear()
        self._hub.add(self)
        if lease_time() < self._granted_at + FIRST_RENEWAL_SECONDS:
            self._trust_from(self._granted_at, renew_after=FIRST_RENEWAL_SECONDS)
            return self

        self.send_renewal()
        try:
            async with asyncio.timeout(self._timeout):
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

    async def __aexit__(self, *_: object) -> None:
        self.close()

    @property
    def is_lost(self) -> bool:
        """Whether the lease may have expired."""
        return (not self._is_closed and self._has_run_out) or self._lost.is_set()

    @property
    def _has_run_out(self) -> bool:
        return lease_time() >= self._valid_until

    @property
    def _loss(self) -> str:
        """Why the lease was lost, or "" if it was not."""
        if self._error is not None:
            return self._error.message
        return f"no keep-alive response for {self.ttl} s; the lease may have expired" if self.is_lost else ""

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
        if self.is_lost:
            self._lost.set()
        self._hub.remove(self)
        self._is_closed = True
        self._changed.set()
        self._cancel_timers()

    def _trust_from(self, sent_at: float, renew_after: float) -> None:
        """Count the TTL from when a confirmed grant or renewal was sent, and schedule the next renewal."""
        self._cancel_timers()
        renew_in = sent_at + renew_after - lease_time()
        self._renewal_timer = asyncio.get_running_loop().call_later(renew_in, self.send_renewal)
        if self._expires_locally:
            self._valid_until = sent_at + self.ttl
            self._check_expiry_later()

    def _cancel_timers(self) -> None:
        for timer in (self._renewal_timer, self._expiry_timer):
            if timer is not None:
                timer.cancel()

    def _check_expiry(self) -> None:
        if self._has_run_out:
            self.lose(Unavailable(self._loss))
        else:
            self._check_expiry_later()

    def _check_expiry_later(self) -> None:
        seconds = min(max(self._valid_until - lease_time(), EXPIRY_CHECK_SECONDS_MIN), EXPIRY_CHECK_SECONDS_MAX)
        self._expiry_timer = asyncio.get_running_loop().call_later(seconds, self._check_expiry)

    # ---- called by LeaseHub ----

    def send_renewal(self) -> None:
        self._hub.send(self.lease)

    def on_response(self, message: rpc_pb2.LeaseKeepAliveResponse, sent_at: float) -> None:
        ttl = message.TTL
        if not ttl:  # a TTL of 0 means that the lease does not exist
            self.lose(NotFound(LEASE_NOT_FOUND.message))
            return
        if self._has_run_out:  # the program may have read `is_lost` already, so the loss is final
            self._check_expiry()
            return

        self.ttl = ttl
        self._trust_from(sent_at, renew_after=ttl / RENEWALS_PER_TTL)
        self.last = types.LeaseKept.of(message)
        self.renewals += 1
        self._changed.set()

    def lose(self, error: ClientError) -> None:
        self._error = error
        self._lost.set()
        if isinstance(error, NotFound):
            self._valid_until = -math.inf
        self.close()

    @property
    def response_timeout(self) -> float:
        if not self.ttl:
            return RESPONSE_SECONDS_MAX
        # This leaves time to try another member before the lease expires.
        return min(RESPONSE_SECONDS_MAX, self.ttl / (2 * RENEWALS_PER_TTL))
