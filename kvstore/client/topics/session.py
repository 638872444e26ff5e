"""The session of a consumer or an ordered subscriber. It survives outages, and handlers that block the event loop.

The lease is normally renewed on the handler's loop. A watchdog on the process's background loop pings the
handler's loop, and renews the lease over a connection of its own while that loop does not respond.

If the loop is blocked or the lease may have expired, the watchdog also sets `needs_pause`. The consumer checks that
flag before each delivery. If it is set, the consumer awaits `pause`, which waits until the lease's state is known.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Final, Self, final

from kvstore.client.background_loop import loop_thread
from kvstore.client.durations import Duration, duration_ms
from kvstore.client.errors import ClientError
from kvstore.client.keep_alive import KeepAlive
from kvstore.client.kv import KeysAndLeases
from kvstore.client.lease import LeaseCalls
from kvstore.client.recipes.session import RETRY_SECONDS, Session
from kvstore.client.topics.throttling import retry_rate_limited

# Stop renewing the lease if a handler blocks the event loop for this long. A `run_timeout` overrides this limit.
BLOCKED_SECONDS_MAX: Final = 300.0
PINGS_PER_TTL: Final = 10
PING_SECONDS_MAX: Final = 0.5
# A renewal may be noticed some time after it happened, so trust it for only this fraction of the TTL.
TRUSTED_PART: Final = 0.8
RENEWALS_PER_TTL: Final = 4  # while the handler's loop is blocked
RENEWAL_TIMEOUTS_PER_TTL: Final = 3  # one renewal may take a third of the TTL


@final
class _LastRenewal:
    """When the lease was last renewed. Both loops update this, and only ever with the current time."""

    def __init__(self) -> None:
        self._renewed_at = time.monotonic()
        self._renewals_seen = 0

    @property
    def age(self) -> float:
        return time.monotonic() - self._renewed_at

    def record(self) -> None:
        self._renewed_at = time.monotonic()

    def catch_up(self, keep_alive: KeepAlive) -> None:
        """Record a renewal if the session's ordinary keep-alive has made one since the last call."""
        if self._renewals_seen != keep_alive.renewals:
            self.record()
            self._renewals_seen = keep_alive.renewals


@final
class _Ping:
    """Detects a blocked event loop. The watchdog sends the ping, and the handler's loop answers it."""

    def __init__(self) -> None:
        self.is_unanswered = False
        self.answered_at = time.monotonic()

    def send(self, loop: asyncio.AbstractEventLoop) -> None:
        self.is_unanswered = True
        loop.call_soon_threadsafe(self._answer)

    def _answer(self) -> None:
        self.answered_at = time.monotonic()
        self.is_unanswered = False


@final
class SubscriptionSession(Session):
    """A session with a watchdog, whose calls wait out rate limits."""

    def __init__(self, client: KeysAndLeases, ttl: Duration) -> None:
        super().__init__(client, math.ceil(duration_ms("ttl", ttl) / 1000), outlasts_outages=True)
        self.run_timeout = 0.0  # the handler's run timeout in seconds, or 0 if it has none
        self.needs_pause = False  # set by the watchdog: the next delivery must first await `pause`
        self._ping = _Ping()
        self._last_renewal = _LastRenewal()

    @property
    def _lease_keep_alive(self) -> KeepAlive:
        """What renews the lease on the handler's loop. `Session` creates it on entering."""
        assert self._kept is not None
        return self._kept

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        watchdog = asyncio.run_coroutine_threadsafe(self._run_watchdog(asyncio.get_running_loop()), loop_thread().loop)
        self._stack.callback(watchdog.cancel)
        return self

    async def open(self) -> None:
        await self.__aenter__()

    async def close(self) -> None:
        await self.__aexit__(None, None, None)

    @property
    def is_client_closed(self) -> bool:
        return self._is_client_closed

    def raise_if_client_closed(self) -> None:
        self._raise_if_client_closed()

    async def _grant(self) -> int:
        return await retry_rate_limited(super()._grant)

    async def _retry[T](self, call: Callable[[], Awaitable[T]]) -> T:
        return await super()._retry(lambda: retry_rate_limited(call))

    async def pause(self) -> None:
        """Yield to the event loop. If the lease may have expired, wait until it is renewed, lost or given up."""
        await asyncio.sleep(0)
        # This polls, because either of two threads may renew the lease.
        while True:
            self._last_renewal.catch_up(self._lease_keep_alive)
            if not self._may_have_expired() or self._lease_keep_alive._is_closed:
                break
            await asyncio.sleep(RETRY_SECONDS)
        self.needs_pause = False

    def _may_have_expired(self) -> bool:
        return self._last_renewal.age > TRUSTED_PART * self._lease_keep_alive.ttl

    # The watchdog, which runs on the background loop

    async def _run_watchdog(self, handler_loop: asyncio.AbstractEventLoop) -> None:
        ttl = self._lease_keep_alive.ttl
        connect = self.client._connect_again  # creates a second client; None if the program supplies its own channels
        second_client: LeaseCalls | None = None
        async with AsyncExitStack() as stack:
            while not (self.is_lost or handler_loop.is_closed()):
                is_blocked = self._ping.is_unanswered
                self._last_renewal.catch_up(self._lease_keep_alive)
                if self._may_have_expired() or is_blocked:
                    self.needs_pause = True

                if not is_blocked:
                    self._ping.send(handler_loop)
                elif connect is not None and self._should_renew(ttl):
                    if second_client is None:  # connect only now, since most handlers never block for so long
                        connected: LeaseCalls = await stack.enter_async_context(connect())
                        second_client = connected
                    await self._renew(second_client, ttl)
                await asyncio.sleep(min(ttl / PINGS_PER_TTL, PING_SECONDS_MAX))

    def _should_renew(self, ttl: int) -> bool:
        is_due = self._last_renewal.age > ttl / RENEWALS_PER_TTL
        blocked_seconds = time.monotonic() - self._ping.answered_at
        return is_due and blocked_seconds < (self.run_timeout or BLOCKED_SECONDS_MAX)

    async def _renew(self, client: LeaseCalls, ttl: int) -> None:
        with suppress(ClientError):  # the watchdog's next round tries again
            await client.lease_keep_alive_once(self.lease, timeout=ttl / RENEWAL_TIMEOUTS_PER_TTL)
            self._last_renewal.record()
