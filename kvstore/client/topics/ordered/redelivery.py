"""Redelivers an ordered subscription's dead letters after a user retries them.

A retried dead letter is a task in the subscription's queue, so the active subscriber also acts as a worker for that
queue. The subscription's offset is already past these changes, so they are delivered out of order, between ordinary
changes. The worker's stream also tells the subscriber when the queue is paused.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, final

from kvstore.client import txn
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.errors import ClientError, PreconditionFailed, StaleAttempt
from kvstore.client.logs import Logger
from kvstore.client.tasks import TaskCalls
from kvstore.client.tasks.work import WorkStream
from kvstore.client.topics.failures import ALREADY_DONE, PRUNED
from kvstore.client.topics.ordered.turn import Turn
from kvstore.client.types import Change
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task, TaskAttempt, TaskWorkResponse

log = Logger(__name__)

REOPEN_SECONDS: Final = 5.0  # the pause before a stream that has failed is opened again


@dataclass(slots=True)
class _Attempt:
    task_id: str
    token: int
    is_open: bool = True  # until the attempt is acknowledged, has failed, or is released
    writes: list[txn.Operation] | None = None  # those of the acknowledgement that has committed, or still may


@final
class Redelivery:
    """A worker that holds one retried dead letter at a time, for as long as the subscriber has the lock (`Turn`)."""

    def __init__(self, turn: Turn, tasks: TaskCalls, name: str) -> None:
        self.next_attempt: TaskAttempt | None = None  # a retried dead letter that is assigned but not yet delivered
        self.change: Change | None = None  # the change that was delivered last
        self._attempt: _Attempt | None = None  # the newest attempt, to which `change` belongs
        self._turn = turn
        self._tasks = tasks
        self._queue = SUBSCRIPTION_QUEUE + name
        self._stream = self._open_stream()

    @property
    def is_attempt_open(self) -> bool:
        return self._attempt is not None and self._attempt.is_open

    def _open_stream(self) -> WorkStream:
        return self._tasks.work(self._turn.session.lease, [self._queue], capacity=1, reports_starts=True)

    async def watch(self) -> None:
        """Receive assignments. Run this in the background."""
        while True:
            with suppress(ClientError):  # ignore errors: ordinary changes do not depend on this stream
                async for response in self._stream:
                    await self._receive(response)
            await asyncio.sleep(REOPEN_SECONDS)
            self._stream = self._open_stream()

    async def _receive(self, response: TaskWorkResponse) -> None:
        if response.HasField("is_paused"):
            self._turn.is_paused = response.is_paused
            self._turn.wakeup.set()
        for attempt in response.attempts:
            is_resent = self._attempt is not None and attempt.token == self._attempt.token  # as after a reconnect
            if not is_resent:
                self.next_attempt = attempt
                self._turn.wakeup.set()
        if self._attempt is not None and self._attempt.token in response.cancelled:
            await self.fail("cancelled")

    async def start_next(self) -> Change | None:
        """Start the attempt of the waiting change, and return the change. Returns None if it cannot be delivered."""
        assignment = self.next_attempt
        assert assignment is not None
        self.next_attempt = None
        self.change = None
        self._attempt = _Attempt(assignment.task.id, assignment.token)
        if not assignment.HasField("change"):
            log.warning("dead-lettering a message", id=assignment.task.id, reason=PRUNED)
            await self.fail(PRUNED, is_final=True)
            return None

        has_started = await self._turn.session.run(self._stream.start(assignment))
        if has_started:
            self.change = Change.of(assignment.change)
        self._attempt.is_open = has_started
        return self.change

    async def acknowledge(
        self, operations: Sequence[txn.AnyRequest], compares: Sequence[Compare], tasks: Sequence[Task]
    ) -> bool:
        """Acknowledge `change` with these writes. Returns False if a comparison fails or the attempt is over."""
        attempt = self._attempt
        assert attempt is not None
        writes: list[txn.Operation] = [*operations, *tasks]
        earlier_writes = attempt.writes
        if earlier_writes is None:
            attempt.writes = writes
        elif writes and writes != earlier_writes:  # the cluster would take this for a retry, and ignore the writes
            raise ValueError(ALREADY_DONE)

        request = txn.txn(compares, operations)
        send = keeping_keys(partial(self._tasks.complete, attempt.task_id, attempt.token, txn=request, tasks=tasks))
        try:
            outcome = await self._turn.session.retry(send)
        except ClientError as error:
            if not error.outcome_unknown:
                attempt.writes = earlier_writes
            if not isinstance(error, StaleAttempt):
                raise
            attempt.is_open = False
            return False
        if not outcome.completed:
            attempt.writes = earlier_writes
        attempt.is_open = not outcome.completed
        return outcome.completed

    async def fail(self, error: str, *, is_final: bool = False, delay: float | None = None) -> None:
        """Report that the open attempt has failed, if there is one."""
        attempt = self._attempt
        if attempt is None or not attempt.is_open:
            return
        attempt.is_open = False
        send = partial(self._tasks.fail, attempt.task_id, attempt.token, error, is_final=is_final, delay=delay)
        with suppress(PreconditionFailed):  # the attempt is over already
            await self._turn.session.retry(send)

    async def release(self) -> None:
        """Return the assigned dead letters to the queue, without counting an attempt."""
        waiting = self.next_attempt
        if self._attempt is not None and self._attempt.is_open:
            self._attempt.is_open = False
            await self._release(self._attempt.task_id, self._attempt.token)
        if waiting is not None:
            await self._release(waiting.task.id, waiting.token)

    async def _release(self, task_id: str, token: int) -> None:
        with suppress(PreconditionFailed):  # the attempt is over already
            await self._tasks.fail(task_id, token, is_released=True, is_leaving=True)
