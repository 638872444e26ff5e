"""Keeps leases alive. All leases of a client are renewed over one stream.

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
from typing import Any, Final, Self

from kvstore.client import types
from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.resumption import Resumption
from kvstore.client.errors import ClientError, NotFound, Unavailable
from kvstore.errors import LEASE_NOT_FOUND
from kvstore.pb import rpc_pb2

RENEWALS_PER_TTL: Final = 3
RESPONSE_SECONDS_MAX: Final = 2.0  # maximum time to wait for a response before trying another member
POLL_SECONDS: Final = 0.25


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
        self._expires_locally = True  # whether a full TTL without a response counts as losing the lease
        self._sent_at: float | None = None  # when the pending renewal was sent
        self._renewed = asyncio.Event()  # cleared by the iterator when it waits for the next renewal
        self._lost = asyncio.Event()
        self._error: ClientError | None = None
        self._renewal_timer: asyncio.TimerHandle | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None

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
        self._cancel_timers()

    def _cancel_timers(self) -> None:
        for timer in (self._renewal_timer, self._expiry_timer):
            if timer is not None:
                timer.cancel()

    # ---- called by LeaseHub ----

    def ask(self) -> None:
        # Send a renewal.
        self._sent_at = _now()
        self._hub.send(self.lease)

    def answered(self, message: rpc_pb2.LeaseKeepAliveResponse) -> None:
        # Handle the response to a renewal, and schedule the next renewal.
        ttl = message.TTL
        if not ttl:  # a TTL of 0 means that the lease does not exist
            self.lose(NotFound(LEASE_NOT_FOUND.message))
            return

        # No renewal is pending here if the response is to another `KeepAlive` of the same lease.
        sent_at = self._sent_at or _now()
        self._sent_at = None
        loop = asyncio.get_running_loop()
        self._cancel_timers()
        self._renewal_timer = loop.call_at(sent_at + ttl / RENEWALS_PER_TTL, self.ask)
        if self._expires_locally:
            expired = Unavailable(f"no keep-alive response for {ttl} s; the lease may have expired")
            self._expiry_timer = loop.call_at(sent_at + ttl, self.lose, expired)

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
        if not self.ttl:
            return RESPONSE_SECONDS_MAX
        return min(RESPONSE_SECONDS_MAX, self.ttl / (2 * RENEWALS_PER_TTL))


class LeaseHub:
    """Renews all leases of a client over one stream."""

    def __init__(self, pool: EndpointPool, dial_timeout: float) -> None:
        self._pool = pool
        self._dial_timeout = dial_timeout
        self._by_lease: dict[int, list[KeepAlive]] = defaultdict(list)
        self._outbox: asyncio.Queue[int] | None = None  # the leases to renew; None while there is no stream
        self._task: asyncio.Task[None] | None = None
        self._waited_seconds = 0.0  # seconds without a response while a renewal is pending
        self._has_new_response = False  # a response has arrived since the last poll
        self._has_abandoned_stream = False  # a stream has been given up since the last response
        self.resumption = Resumption(pool, is_urgent=True)

    def add(self, keep_alive: KeepAlive) -> None:
        self._by_lease[keep_alive.lease].append(keep_alive)
        if self._outbox is not None:
            keep_alive.ask()
        if self._task is None:
            self._has_abandoned_stream = False
            self.resumption = Resumption(self._pool, is_urgent=True)
            self._task = asyncio.create_task(self._run(), name="lease stream")
            self._task.add_done_callback(self._report_crash)

    def remove(self, keep_alive: KeepAlive) -> None:
        same_lease = self._by_lease.get(keep_alive.lease, [])
        if keep_alive in same_lease:
            same_lease.remove(keep_alive)
        if not same_lease:
            self._by_lease.pop(keep_alive.lease, None)
        if not self._by_lease and self._task is not None:
            self._task.cancel()
            self._task = self._outbox = None

    def send(self, lease: int) -> None:
        if self._outbox is not None:
            self._outbox.put_nowait(lease)

    async def close(self) -> None:
        task = self._task
        for keep_alive in self._keep_alives():
            keep_alive.lose(Unavailable("the client was closed"))
        if task is not None:
            with suppress(asyncio.CancelledError):
                await task

    def _keep_alives(self) -> list[KeepAlive]:
        return [keep_alive for same_lease in self._by_lease.values() for keep_alive in same_lease]

    def _report_crash(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._fail_all(ClientError(f"lease stream: {error}"))

    def _fail_all(self, error: ClientError) -> None:
        self._task = None
        for keep_alive in self._keep_alives():
            keep_alive.lose(error)

    async def _run(self) -> None:
        permanent_error = await self.resumption.run(self._run_stream, self._dial_timeout)
        self._fail_all(permanent_error)

    async def _run_stream(self, endpoint: Endpoint) -> None:
        """Keep all leases alive on one stream until it ends."""
        outbox = self._outbox = asyncio.Queue()
        for keep_alive in self._keep_alives():
            keep_alive.ask()

        call = endpoint.lease.LeaseKeepAlive(_requests(outbox), metadata=self.resumption.metadata)
        self._waited_seconds = 0.0
        self._has_new_response = False
        reading = asyncio.create_task(self._read(call))
        try:
            while True:
                await asyncio.wait([reading], timeout=POLL_SECONDS)
                if reading.done():
                    reading.result()  # raises the stream's error, if any
                    raise Unavailable(f"{endpoint.url} closed the lease stream")
                is_overdue = self._count_poll()
                if is_overdue:
                    self._has_abandoned_stream = True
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
                self._has_new_response = True
                self._has_abandoned_stream = False
                self.resumption.succeeded()
                for keep_alive in list(self._by_lease.get(message.ID, ())):
                    keep_alive.answered(message)

    def _count_poll(self) -> bool:
        """Add one poll interval to the wait, and return whether a response is overdue.

        The wait starts at the last response for any lease, so the client stays with a member that is merely busy. The
        wait is measured by counting polls, because a clock would also count the time during which the program blocks
        its own event loop.
        """
        if self._has_new_response:
            self._has_new_response = False
            self._waited_seconds = 0.0
            return False

        self._waited_seconds += POLL_SECONDS
        response_timeouts = [keep_alive.patience for keep_alive in self._keep_alives() if keep_alive.waits]
        if not response_timeouts:
            self._waited_seconds = 0.0
            return False

        # If the previous member was too slow, and this member is alive but slow too, the whole cluster may be
        # overloaded. Wait longer then, because a client that keeps changing members would never get a renewal.
        may_be_overload = self._has_abandoned_stream and self.resumption.has_responded
        factor = 2 if may_be_overload else 1
        return self._waited_seconds >= factor * min(response_timeouts)


async def _requests(outbox: asyncio.Queue[int]) -> AsyncIterator[rpc_pb2.LeaseKeepAliveRequest]:
    while True:
        yield rpc_pb2.LeaseKeepAliveRequest(ID=await outbox.get())


def _now() -> float:
    return asyncio.get_running_loop().time()
