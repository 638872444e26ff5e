"""Sends the renewals of all leases of a client over one stream, on a connection that carries no data.

If the stream breaks, or its member has no leader, the client renews all leases on the next member, which forwards
renewals to the leader. If a response is merely late, the stream is hedged like a call: it stays open, and the leases
are renewed on a further stream too. The first stream that gets a response stays, and the others are closed.

Each stream has a task. The first `send` starts one, and the last `remove` cancels them all.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import aclosing
from functools import partial
from typing import Any, Final, Protocol, final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.resumption import Resumption
from kvstore.client.errors import ClientError, Unavailable
from kvstore.common.boot_clock import time_since_boot
from kvstore.pb import rpc_pb2

POLL_SECONDS: Final = 0.25
STREAMS_MAX: Final = 4  # beyond this many streams without a response, the oldest is closed


def lease_time() -> float:
    """Read, in seconds, the clock for leases. They also expire while this machine sleeps."""
    return time_since_boot() / 1e9


class Renewer(Protocol):
    """What the hub needs of a `KeepAlive`, which decides when to renew one lease and then calls `LeaseHub.send`."""

    lease: int

    @property
    def response_timeout(self) -> float: ...
    def on_response(self, message: rpc_pb2.LeaseKeepAliveResponse, sent_at: float) -> None: ...
    def lose(self, error: ClientError) -> None:
        """Give the lease up, and call `LeaseHub.remove`."""


@final
class _Renewals:
    """The renewals that are pending on one stream."""

    def __init__(self) -> None:
        self.sent_at: dict[int, list[float]] = {}  # by lease, the oldest first
        # The wait is counted in polls, because a clock would also count the time during which the program blocks its
        # own event loop. A response for any lease ends it.
        self.waited_seconds = 0.0
        self._outbox: asyncio.Queue[int] = asyncio.Queue()

    def send(self, lease: int) -> None:
        self.sent_at.setdefault(lease, []).append(lease_time())
        self._outbox.put_nowait(lease)

    async def requests(self) -> AsyncIterator[rpc_pb2.LeaseKeepAliveRequest]:
        while True:
            yield rpc_pb2.LeaseKeepAliveRequest(ID=await self._outbox.get())

    def note_response(self, lease: int) -> float:
        """Return when the request was sent. The lease's TTL cannot have restarted before that time."""
        self.waited_seconds = 0.0
        oldest, *later = self.sent_at.pop(lease)
        if later:
            self.sent_at[lease] = later
        return oldest


class LeaseHub:
    """Renews all leases of a client."""

    def __init__(self, pool: EndpointPool, dial_timeout: float) -> None:
        self._pool = pool
        self._dial_timeout = dial_timeout
        self._by_lease: dict[int, list[Renewer]] = defaultdict(list)
        # A `Resumption` chooses a stream's member, and reopens the stream if it breaks.
        self._tasks: dict[Resumption, asyncio.Task[None]] = {}  # the oldest first
        self._open_streams: list[_Renewals] = []
        self.resumption = Resumption(pool)  # that of the newest stream

    def add(self, renewer: Renewer) -> None:
        self._by_lease[renewer.lease].append(renewer)

    def remove(self, renewer: Renewer) -> None:
        same_lease = self._by_lease.get(renewer.lease, [])
        if renewer in same_lease:
            same_lease.remove(renewer)
        if not same_lease:
            self._by_lease.pop(renewer.lease, None)
        if not self._by_lease:
            self._cancel_tasks()

    def send(self, lease: int) -> None:
        for renewals in self._open_streams:
            renewals.send(lease)
        if not self._tasks:
            self._start(Resumption(self._pool, lambda e: e.for_renewals, is_urgent=True))

    async def close(self) -> None:
        tasks = list(self._tasks.values())
        self._fail_all(Unavailable("the client was closed"))
        if tasks:
            await asyncio.wait(tasks)

    def _fail_all(self, error: ClientError) -> None:
        renewers = [renewer for same_lease in self._by_lease.values() for renewer in same_lease]
        for renewer in renewers:
            renewer.lose(error)  # the last one's `remove` cancels the tasks

    def _start(self, resumption: Resumption) -> None:
        self.resumption = resumption
        self._tasks[resumption] = asyncio.create_task(self._run(resumption), name="lease stream")

    def _cancel_tasks(self, keep: Resumption | None = None) -> None:
        for resumption in list(self._tasks):
            if resumption is not keep:
                self._tasks.pop(resumption).cancel()

    async def _run(self, resumption: Resumption) -> None:
        try:
            permanent_error = await resumption.run(partial(self._run_stream, resumption), self._dial_timeout)
        except Exception as error:  # the holders of the leases must learn that nothing renews them
            permanent_error = ClientError(f"lease stream: {error}")
        self._tasks.pop(resumption, None)
        if self._tasks:  # another stream may still get a response
            self.resumption = next(reversed(self._tasks))
        else:
            self._fail_all(permanent_error)

    async def _run_stream(self, resumption: Resumption, endpoint: Endpoint) -> None:
        """Keep all leases alive on one stream until it ends."""
        renewals = _Renewals()
        for lease in self._by_lease:
            renewals.send(lease)

        call = endpoint.for_renewals.lease.LeaseKeepAlive(renewals.requests(), metadata=resumption.metadata)
        polling = asyncio.create_task(self._hedge_when_late(resumption, endpoint, renewals))
        self._open_streams.append(renewals)
        try:
            await self._read(resumption, call, renewals)
        finally:
            self._open_streams.remove(renewals)
            polling.cancel()

    async def _read(self, resumption: Resumption, call: Any, renewals: _Renewals) -> None:
        async with aclosing(resumption.messages(call)) as messages:
            async for message in messages:
                if message.ID not in renewals.sent_at:
                    continue  # a response without a request does not tell when the TTL has restarted
                sent_at = renewals.note_response(message.ID)
                resumption.succeeded()
                self.resumption = resumption
                self._cancel_tasks(keep=resumption)
                for renewer in list(self._by_lease.get(message.ID, ())):
                    renewer.on_response(message, sent_at)

    async def _hedge_when_late(self, resumption: Resumption, endpoint: Endpoint, renewals: _Renewals) -> None:
        """Start a further stream whenever this one is the newest, and its most urgent renewal is late."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            pending = [renewer for lease in renewals.sent_at for renewer in self._by_lease.get(lease, ())]
            if not pending or resumption is not self.resumption:
                continue
            renewals.waited_seconds += POLL_SECONDS
            if renewals.waited_seconds > min(renewer.response_timeout for renewer in pending):
                renewals.waited_seconds = 0.0
                self._hedge(endpoint)

    def _hedge(self, slow: Endpoint) -> None:
        if len(self._tasks) == STREAMS_MAX:
            oldest = next(iter(self._tasks))
            self._tasks.pop(oldest).cancel()

        self._pool.failed(slow)
        # The slow stream counts towards the user's quota of streams, so there may be no room for another yet.
        resumption = Resumption(self._pool, lambda e: e.for_renewals, waits_for_quota=True, is_urgent=True)
        resumption.last_failure = Unavailable(f"{slow.url} is not responding to keep-alives")
        self._start(resumption)
