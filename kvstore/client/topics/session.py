"""The session of a consumer or an ordered subscriber. It survives outages, and handlers that block the event loop.

The lease is normally renewed on the handler's loop. A watchdog on the process's background loop (blocking/) pings the
handler's loop, and renews the lease over a connection of its own while that loop does not respond.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from enum import Enum, auto
from typing import Final, Self, final

from kvstore.client.blocking import loop_thread
from kvstore.client.durations import Duration, duration_ms
from kvstore.client.errors import ClientError
from kvstore.client.kv import KeysAndLeases
from kvstore.client.recipes.session import RETRY_SECONDS, Session, T
from kvstore.client.topics.throttling import retry_rate_limited

# Stop renewing the lease if a handler blocks the event loop for this long. A `run_timeout` overrides this limit.
BLOCKED_SECONDS_MAX: Final = 300.0
PINGS_PER_TTL: Final = 10
PING_SECONDS_MAX: Final = 0.5
# A renewal may be noticed some time after it happened, so trust it for only this fraction of the TTL.
TRUSTED_PART: Final = 0.8


class _Lease(Enum):
    ALIVE = auto()
    IN_DOUBT = auto()  # it may have expired


@final
class SubscriptionSession(Session):
    """A session with a watchdog, whose calls wait out rate limits."""

    def __init__(self, client: KeysAndLeases, ttl: Duration) -> None:
        super().__init__(client, math.ceil(duration_ms("ttl", ttl) / 1000), outlasts_outages=True)
        self.run_timeout = 0.0  # the handler's run timeout in seconds, or 0 if it has none
        self.needs_pause = False  # the next delivery must first await `pause`
        self._is_ping_pending = False
        self._loop_ran_at = time.monotonic()  # when the handler's loop last ran
        self._renewed_at = self._loop_ran_at
        self._renewals_seen = 0  # how many renewals of `_kept`, the session's keep-alive, have been noticed

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        watchdog = asyncio.run_coroutine_threadsafe(self._run_watchdog(asyncio.get_running_loop()), loop_thread().loop)
        self._stack.callback(watchdog.cancel)
        return self

    async def _grant(self) -> int:
        return await retry_rate_limited(super()._grant)

    async def retry(self, call: Callable[[], Awaitable[T]]) -> T:
        return await super().retry(lambda: retry_rate_limited(call))

    async def pause(self) -> None:
        """Yield to the event loop. If the lease may have expired, wait until it is renewed or known to be lost."""
        await asyncio.sleep(0)
        # This polls, because either of two threads may renew the lease.
        while self._poll_lease() is _Lease.IN_DOUBT and not self.is_lost:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_SECONDS)
        self.needs_pause = False

    def _poll_lease(self) -> _Lease:
        """Record any new renewal, and return IN_DOUBT if the last renewal is too old to rely on."""
        keep_alive = self._kept
        assert keep_alive is not None
        if self._renewals_seen != keep_alive.renewals:
            self._renewed_at = time.monotonic()
            self._renewals_seen = keep_alive.renewals

        age = time.monotonic() - self._renewed_at
        return _Lease.IN_DOUBT if age > TRUSTED_PART * keep_alive.ttl else _Lease.ALIVE

    def _receive_ping(self) -> None:
        self._loop_ran_at = time.monotonic()
        self._is_ping_pending = False

    async def _run_watchdog(self, loop: asyncio.AbstractEventLoop) -> None:
        """Ping the handler's loop, and renew the lease while a ping is unanswered. Runs on the background loop."""
        assert self._kept is not None
        ttl = self._kept.ttl
        second_client = None
        async with AsyncExitStack() as stack:
            while not (self.is_lost or loop.is_closed()):
                if self._poll_lease() is _Lease.IN_DOUBT or self._is_ping_pending:
                    self.needs_pause = True
                if not self._is_ping_pending:
                    self._is_ping_pending = True
                    loop.call_soon_threadsafe(self._receive_ping)
                elif self._should_renew(ttl) and self.client._connect_again is not None:
                    if second_client is None:
                        second_client = await stack.enter_async_context(self.client._connect_again())
                    with suppress(ClientError):
                        await second_client.lease_keep_alive_once(self.lease, timeout=ttl / 3)
                        self._renewed_at = time.monotonic()
                await asyncio.sleep(min(ttl / PINGS_PER_TTL, PING_SECONDS_MAX))

    def _should_renew(self, ttl: int) -> bool:
        now = time.monotonic()
        is_due = now - self._renewed_at > ttl / 4
        blocked_seconds_max = self.run_timeout or BLOCKED_SECONDS_MAX
        return is_due and now - self._loop_ran_at < blocked_seconds_max
