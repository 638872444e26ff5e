"""Sends the renewals of all leases of a client over one stream.

If the stream breaks, or the member is unreachable or has no leader, the client immediately renews all leases on the
next member, which forwards renewals to the leader. A lease therefore survives a leader change if any member responds
within its TTL.

One task runs the stream. The first `add` starts that task, and the last `remove` cancels it.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import aclosing, suppress
from typing import Any, Final, Protocol, final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.resumption import Resumption
from kvstore.client.errors import ClientError, Unavailable
from kvstore.pb import rpc_pb2

POLL_SECONDS: Final = 0.25


class Renewer(Protocol):
    """What the hub needs of a `KeepAlive`, which decides when to renew one lease and then calls `LeaseHub.send`."""

    lease: int

    @property
    def is_renewal_pending(self) -> bool: ...
    @property
    def response_timeout(self) -> float: ...
    def send_renewal(self) -> None: ...
    def on_response(self, message: rpc_pb2.LeaseKeepAliveResponse) -> None: ...
    def lose(self, error: ClientError) -> None:
        """Give the lease up, and call `LeaseHub.remove`."""


@final
class _ResponseTimer:
    """Measures how long a stream has had pending renewals and no response.

    A response for any lease restarts the timer, so the client stays with a member that is merely busy. The timer counts
    polls, because a clock would also count the time during which the program blocks its own event loop.
    """

    def __init__(self) -> None:
        self.waited_seconds = 0.0
        self._has_new_response = False  # since the last tick

    def note_response(self) -> None:
        self._has_new_response = True

    def tick(self, renewers: Iterable[Renewer]) -> None:
        if not self._has_new_response and any(renewer.is_renewal_pending for renewer in renewers):
            self.waited_seconds += POLL_SECONDS
        else:
            self.waited_seconds = 0.0
        self._has_new_response = False


class LeaseHub:
    """Renews all leases of a client over one stream."""

    def __init__(self, pool: EndpointPool, dial_timeout: float) -> None:
        self._pool = pool
        self._dial_timeout = dial_timeout
        self._by_lease: dict[int, list[Renewer]] = defaultdict(list)
        self._outbox: asyncio.Queue[int] | None = None  # the leases to renew; None while there is no stream
        self._task: asyncio.Task[None] | None = None
        self._has_abandoned_stream = False  # a stream has been given up since the last response
        self.resumption = Resumption(pool, is_urgent=True)  # chooses the member, and reopens a broken stream

    def add(self, renewer: Renewer) -> None:
        self._by_lease[renewer.lease].append(renewer)
        if self._outbox is not None:
            renewer.send_renewal()
        if self._task is None:
            self._start_task()

    def _start_task(self) -> None:
        self._has_abandoned_stream = False
        self.resumption = Resumption(self._pool, is_urgent=True)
        self._task = asyncio.create_task(self._run(), name="lease stream")
        self._task.add_done_callback(self._report_crash)

    def remove(self, renewer: Renewer) -> None:
        same_lease = self._by_lease.get(renewer.lease, [])
        if renewer in same_lease:
            same_lease.remove(renewer)
        if not same_lease:
            self._by_lease.pop(renewer.lease, None)
        if not self._by_lease and self._task is not None:
            self._task.cancel()
            self._task = self._outbox = None

    def send(self, lease: int) -> None:
        if self._outbox is not None:
            self._outbox.put_nowait(lease)

    async def close(self) -> None:
        task = self._task
        for renewer in self._renewers():
            renewer.lose(Unavailable("the client was closed"))  # the last one's `remove` cancels the task
        if task is not None:
            with suppress(asyncio.CancelledError):
                await task

    def _renewers(self) -> list[Renewer]:
        return [renewer for same_lease in self._by_lease.values() for renewer in same_lease]

    def _report_crash(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._fail_all(ClientError(f"lease stream: {error}"))

    def _fail_all(self, error: ClientError) -> None:
        self._task = None  # it is ending by itself, so `remove` must not cancel it
        for renewer in self._renewers():
            renewer.lose(error)

    async def _run(self) -> None:
        permanent_error = await self.resumption.run(self._run_stream, self._dial_timeout)
        self._fail_all(permanent_error)

    async def _run_stream(self, endpoint: Endpoint) -> None:
        """Keep all leases alive on one stream until it ends."""
        outbox = self._outbox = asyncio.Queue()
        for renewer in self._renewers():
            renewer.send_renewal()

        call = endpoint.lease.LeaseKeepAlive(_requests(outbox), metadata=self.resumption.metadata)
        timer = _ResponseTimer()
        reading = asyncio.create_task(self._read(call, timer))
        try:
            await self._raise_when_broken(endpoint, reading, timer)
        finally:
            reading.cancel()
            call.cancel()
            if self._outbox is outbox:  # after `remove` and `add`, a new task may already have its own outbox
                self._outbox = None

    async def _raise_when_broken(self, endpoint: Endpoint, reading: asyncio.Task[None], timer: _ResponseTimer) -> None:
        """Poll until the stream has ended or a renewal is overdue, and then raise ClientError."""
        while True:
            await asyncio.wait([reading], timeout=POLL_SECONDS)
            if reading.done():
                reading.result()  # raises the stream's error, if any
                raise Unavailable(f"{endpoint.url} closed the lease stream")
            timer.tick(self._renewers())
            if self._is_overdue(timer):
                self._has_abandoned_stream = True
                self.resumption.avoid(endpoint)
                raise Unavailable(f"{endpoint.url} is not responding to keep-alives")

    async def _read(self, call: Any, timer: _ResponseTimer) -> None:
        async with aclosing(self.resumption.messages(call)) as messages:
            async for message in messages:
                timer.note_response()
                self._has_abandoned_stream = False
                self.resumption.succeeded()
                for renewer in list(self._by_lease.get(message.ID, ())):
                    renewer.on_response(message)

    def _is_overdue(self, timer: _ResponseTimer) -> bool:
        """Return whether the most urgent of the pending renewals has waited too long."""
        if not timer.waited_seconds:
            return False
        # The timer runs only while a renewal is pending, so this list is not empty.
        pending = [renewer for renewer in self._renewers() if renewer.is_renewal_pending]
        timeout = min(renewer.response_timeout for renewer in pending)

        # If the previous member was too slow, and this member is alive but slow too, the whole cluster may be
        # overloaded. Wait longer then, because a client that keeps changing members would never get a renewal.
        may_be_overload = self._has_abandoned_stream and self.resumption.has_responded
        if may_be_overload:
            timeout *= 2
        return timer.waited_seconds >= timeout


async def _requests(outbox: asyncio.Queue[int]) -> AsyncIterator[rpc_pb2.LeaseKeepAliveRequest]:
    while True:
        yield rpc_pb2.LeaseKeepAliveRequest(ID=await outbox.get())
