"""A worker's stream: it registers the worker, receives its attempts, and reports their starts and heartbeats."""

import asyncio
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import aclosing
from typing import Final, final

from kvstore.client.calls.endpoint import Endpoint
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.calls.level_check import check_level, has_floor
from kvstore.client.calls.resumption import Resumption, requests_from
from kvstore.client.errors import ClientError, Unavailable
from kvstore.common.queues.task_rules import needs_start
from kvstore.pb import tasks_pb2 as pb

CONNECT_SECONDS: Final = 2.0
RESEND_SECONDS: Final = 1.0  # resend interval for start reports, since Raft may drop them silently


def must_confirm(attempt: pb.TaskAttempt, limits: pb.TaskLimits | None = None) -> bool:
    """Whether `WorkStream.start` must wait until the cluster has confirmed the start of this attempt."""
    return attempt.awaits_start and (limits is not None or needs_start(attempt.task, attempt.is_suspect))


@final
class WorkStream:
    """The attempts assigned to a worker, from any reachable member. It can be iterated once.

    After a reconnect, the member resends all attempts that the worker holds, so an attempt may arrive more than once.
    While the user's quota has no room for the stream, it logs a warning and keeps trying. It also keeps trying while
    the cluster's feature level is too low.
    """

    def __init__(
        self, pool: EndpointPool, worker: int, queues: Sequence[str], capacity: int, *, reports_starts: bool = False
    ) -> None:
        self.resumption = Resumption(pool, lambda e: e.for_workers, waits_for_quota=True)
        self._registration = pb.TaskWorkRequest(
            worker=worker, queues=queues, capacity=capacity, reports_starts=reports_starts
        )
        self._outbox: asyncio.Queue[pb.TaskWorkRequest] = asyncio.Queue()
        self._starts: dict[int, asyncio.Future[bool]] = {}  # starts that await confirmation, by fencing token
        self._has_ended = False
        self.reconnects = True  # if False, iteration stops when the first connection closes
        self._held: Collection[int] = ()  # a live view of the fencing tokens that the caller holds

    def set_capacity(self, capacity: int, queues: Sequence[str] = ()) -> None:
        """Set how many attempts the worker may hold, and optionally its queues. With 0, it is assigned no more."""
        if queues:
            self._registration.queues[:] = queues
        self._registration.capacity = capacity
        self._outbox.put_nowait(self._registration)

    def set_prefetch(self, prefetch: int) -> None:
        """Set how much of the worker's capacity is for prefetched attempts. Call this before iterating.

        Nothing is prefetched while one of the worker's queues has a rate or concurrency limit.
        """
        self._registration.prefetch = prefetch

    def beat(self, progress: dict[int, str], stalled: Sequence[int] = ()) -> None:
        """Send a heartbeat for running attempts. `progress` maps each fencing token to a progress text.

        stalled: the tokens of attempts that are waiting for the cluster. Their run timeouts are stopped.
        """
        beats = [pb.TaskBeat(token=token, progress=text) for token, text in progress.items()]
        self._outbox.put_nowait(pb.TaskWorkRequest(beats=beats, stalled=stalled, is_beat=True))

    def _report_unfit(self, refused: Sequence[pb.TaskAttempt]) -> None:
        """Tell the cluster that these tasks of a response's `refused` need not wait for this worker."""
        unfit = [pb.TaskRefusal(id=attempt.task.id, token=attempt.token) for attempt in refused]
        self._outbox.put_nowait(pb.TaskWorkRequest(unfit=unfit, is_beat=True))

    async def start(self, attempt: pb.TaskAttempt, limits: pb.TaskLimits | None = None) -> bool:
        """Report that an attempt is about to run, as `reports_starts` requires. Returns False if the attempt is over.

        The call usually returns at once. It may wait for the cluster's response, so another asyncio task must be
        iterating over this stream.

        limits: the retries and timeouts of this attempt, where its task sets none.
        """
        if not must_confirm(attempt, limits):
            return True
        # `is_beat` marks every message that is not a registration.
        report = pb.TaskWorkRequest(starting=[attempt.token], is_beat=True)
        if limits is not None:
            report.limits.append(limits)
            report.limits[0].token = attempt.token
        response: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._starts[attempt.token] = response
        try:
            while not (response.done() or self._has_ended):
                self._outbox.put_nowait(report)
                await asyncio.wait([response], timeout=RESEND_SECONDS)
        finally:
            del self._starts[attempt.token]
        return response.done() and response.result()

    def _resolve_starts(self, tokens: Sequence[int], is_started: bool) -> None:
        for token in tokens:
            if token in self._starts and not self._starts[token].done():
                self._starts[token].set_result(is_started)

    async def __aiter__(self) -> AsyncIterator[pb.TaskWorkResponse]:
        """Yield assignments. Raises `ClientError` if the worker cannot continue, or `NotFound` if its lease expired."""
        try:
            while True:
                endpoint = self.resumption.pick()
                try:
                    await self.resumption.connect(CONNECT_SECONDS)
                    async for message in self._follow(endpoint):
                        self._resolve_starts(message.cancelled, is_started=False)
                        self._resolve_starts(message.started, is_started=True)
                        yield message
                except ClientError as error:
                    if not await self.resumption.wait_to_resume(error):
                        raise
                if not self.reconnects:
                    return
        finally:
            self._has_ended = True
            self._resolve_starts(list(self._starts), is_started=False)

    async def _follow(self, endpoint: Endpoint) -> AsyncIterator[pb.TaskWorkResponse]:
        if not has_floor(endpoint.for_workers):
            await check_level(endpoint.for_workers, CONNECT_SECONDS)
        outbox = self._outbox = asyncio.Queue()
        outbox.put_nowait(self._registration)
        # The member resends these attempts. By the time that a copy arrives, the caller may have finished with it.
        known = set(self._held)
        call = endpoint.for_workers.tasks.Work(requests_from(outbox), metadata=self.resumption.metadata)
        async with aclosing(self.resumption.messages(call)) as messages:
            async for message in messages:
                self.resumption.succeeded()
                if known:
                    _remove_attempts(message, known)
                yield message
        raise Unavailable(f"{endpoint.url} closed the worker's stream")


def _remove_attempts(message: pb.TaskWorkResponse, tokens: set[int]) -> None:
    for position in reversed(range(len(message.attempts))):
        if message.attempts[position].token in tokens:
            del message.attempts[position]
