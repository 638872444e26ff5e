"""Redelivers an ordered subscription's dead letters after a user retries them.

A retried dead letter is a task in the subscription's queue, so the active subscriber also acts as a worker for that
queue. The subscription's offset is already past these changes, so they are delivered out of order, between ordinary
changes. The worker's stream also tells the subscriber when the queue is paused.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, final

from kvstore.client import txn
from kvstore.client.errors import ClientError, PreconditionFailed, StaleAttempt
from kvstore.client.logs import Logger
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics.failures import PRUNED
from kvstore.client.topics.ordered.turn import Turn
from kvstore.client.types import Change
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task, TaskAttempt, TaskWorkResponse

log = Logger(__name__)

REOPEN_SECONDS: Final = 5.0  # the pause before a stream that has failed is opened again


@final
class Redelivery:
    """A worker that holds one retried dead letter at a time."""

    def __init__(self, turn: Turn, tasks: TaskCalls, name: str) -> None:
        self.next_attempt: TaskAttempt | None = None  # a retried dead letter that is assigned but not yet delivered
        self.change: Change | None = None  # the change that was delivered last
        self.is_attempt_open = False  # True until `change` is acknowledged or reported as failed
        self._attempt = TaskAttempt()  # the attempt that delivered `change`
        self._turn = turn
        self._tasks = tasks
        self._queue = SUBSCRIPTION_QUEUE + name
        self._stream = tasks.work(turn.session.lease, [self._queue], capacity=1, reports_starts=True)

    async def watch(self) -> None:
        """Receive assignments. Run this in the background."""
        while True:
            with suppress(ClientError):  # ignore errors: ordinary changes do not depend on this stream
                async for response in self._stream:
                    await self._receive(response)
            await asyncio.sleep(REOPEN_SECONDS)
            self._stream = self._tasks.work(self._turn.session.lease, [self._queue], capacity=1, reports_starts=True)

    async def _receive(self, response: TaskWorkResponse) -> None:
        if response.HasField("is_paused"):
            self._turn.is_paused = response.is_paused
            self._turn.wakeup.set()
        for attempt in response.attempts:
            if attempt.token != self._attempt.token:  # assignments are resent after a reconnect
                self.next_attempt = attempt
                self._turn.wakeup.set()
        if self._attempt.token in response.cancelled:
            await self.fail("cancelled")

    async def start_next(self) -> Change | None:
        """Start the attempt of the waiting change, and return the change. Returns None if it cannot be delivered."""
        assert self.next_attempt is not None
        self._attempt = self.next_attempt
        self.next_attempt = None
        self.change = None
        self.is_attempt_open = True  # set first, since `fail` does nothing otherwise
        if not self._attempt.HasField("change"):
            log.warning("dead-lettering a message", id=self._attempt.task.id, reason=PRUNED)
            await self.fail(PRUNED, is_final=True)
        elif await self._turn.session.run(self._stream.start(self._attempt)):
            self.change = Change.of(self._attempt.change)
        self.is_attempt_open = self.change is not None
        return self.change

    async def done(
        self, operations: Sequence[txn.AnyRequest], compares: Sequence[Compare], tasks: Sequence[Task]
    ) -> bool:
        """Acknowledge `change` with these writes. Returns False if a comparison fails or the attempt is over."""
        id_ = self._attempt.task.id
        token = self._attempt.token
        request = txn.txn(compares, operations)
        try:
            outcome = await self._turn.session.retry(lambda: self._tasks.complete(id_, token, txn=request, tasks=tasks))
        except StaleAttempt:
            self.is_attempt_open = False
            return False
        self.is_attempt_open = not outcome.completed
        return outcome.completed

    async def fail(self, error: str, *, is_final: bool = False, delay: float | None = None) -> None:
        if self.is_attempt_open:
            id_ = self._attempt.task.id
            token = self._attempt.token
            self.is_attempt_open = False
            with suppress(PreconditionFailed):  # the attempt is over already
                fail = partial(self._tasks.fail, id_, token, error, is_final=is_final, delay=delay)
                await self._turn.session.retry(fail)

    async def release(self) -> None:
        """Return the assigned dead letters to the queue, without counting an attempt."""
        assigned = []
        if self.is_attempt_open:
            assigned.append(self._attempt)
        if self.next_attempt is not None:
            assigned.append(self.next_attempt)
        self.is_attempt_open = False

        for attempt in assigned:
            with suppress(PreconditionFailed):
                await self._tasks.fail(attempt.task.id, attempt.token, is_released=True, is_leaving=True)
