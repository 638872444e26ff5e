"""Reports the outcome of an attempt to the cluster, and decides whether a failure counts against its task."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar, final

from kvstore.client.errors import (
    ClientError,
    DataLoss,
    DuplicateKey,
    NoSpace,
    Overloaded,
    PreconditionFailed,
    RateLimited,
    RequestTooLarge,
    ResponseDropped,
    SessionExpired,
    StaleAttempt,
    TooManyOperations,
    Unauthenticated,
)
from kvstore.client.recipes.session import Session
from kvstore.common.task_rules import ERROR_LENGTH_MAX, PROGRESS_LENGTH_MAX, shorten
from kvstore.common.transactions import TASKS_MAX, AnyTxn
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.tasks.attempt.outcome import CONDITION_FALSE, CONFLICTS_MAX, STOPPED, Failure, Outcome, Success
from kvstore.tasks.worker.job import Job
from kvstore.tasks.worker.task_log import TaskLog

T = TypeVar("T")

RETRY_SECONDS: Final = 1.0
PUT_BACK_SECONDS: Final = 0.5  # initial delay before reassigning a task that this worker cannot run
# The delay before a task reruns after its commit conditions have failed twice. The first rerun has no delay.
CONFLICT_SECONDS: Final = 0.02
DELAY_SECONDS_MAX: Final = 10.0
REMEMBERED_MAX: Final = 10_000  # the number of tasks whose conflicts are remembered


def put_back(job: Job, reason: str) -> Failure:
    """Return the outcome of an attempt that this worker cannot run, although another worker may be able to."""
    delay = _backoff(PUT_BACK_SECONDS, job.assigned.releases)
    return Failure(shorten(reason, ERROR_LENGTH_MAX), is_released=True, delay=delay)


@final
class Reporter:
    def __init__(self, log: TaskLog) -> None:
        self._log = log
        self._conflicts: dict[str, tuple[int, int]] = {}  # by task id: the conflict count and a hash of the conditions
        self._ignores_delays = False  # True if the cluster has an older member, which ignores retry delays

    async def report(self, session: Session, job: Job, outcome: Outcome) -> None:
        """Report an outcome, retrying through outages until the cluster has it or the attempt is reassigned."""
        failure = await self._complete(session, job, outcome) if isinstance(outcome, Success) else outcome
        job.failure = failure
        if failure is None:
            job.state = "done"
            self._log.completed(job)
            return

        if failure.is_throttled:
            failure = put_back(job, failure.error)
        try:
            await self._fail(session, job, failure)
        except SessionExpired:  # the cluster takes back the attempts of an expired lease
            pass
        except PreconditionFailed:  # the cluster has ended the attempt itself, as it usually does at a timeout
            with suppress(ClientError):
                job.state = (await job.client.tasks.get(job.task.id, timeout=RETRY_SECONDS)).state

        if failure.error == STOPPED.error:
            self._log.stopped(job)
        if job.state == "failed":
            self._log.dead_lettered(job)

    async def _complete(self, session: Session, job: Job, success: Success) -> Failure | None:
        """Commit the task's result and writes. Return None, or the failure to report if nothing was committed."""
        id_ = job.task.id
        tasks = job.client.tasks
        call = partial(
            tasks.complete,
            id_,
            job.assigned.token,
            success.result,
            success.txn,
            success.tasks,
            received_signals=success.received_signals,
            took_ms=int(1000 * job.seconds),
        )
        try:
            response = await self._retry(session, job, call, (Overloaded, DataLoss, ResponseDropped, Unauthenticated))
        except ClientError as error:
            return _rejection(error, success)
        except Exception as error:  # the task has put something into `current()` that cannot be encoded
            return replace(Failure.of(error), is_final=isinstance(error, TypeError | ValueError))
        if not response.completed:
            return self._conflict(job, success.txn or TxnRequest())
        self._conflicts.pop(id_, None)
        if response.unread_signals:
            self._log.left_signals(job, response.unread_signals)
        return None

    def _conflict(self, job: Job, txn: AnyTxn) -> Failure:
        """Return the outcome of an attempt whose conditions were false.

        A task that lost a race reads newer values in its next attempt, so it is released without using up a retry. If
        its conditions are the same as last time, there was no race, and the attempt counts as a failure.
        """
        id_ = job.task.id
        conditions = hash(frozenset(compare.SerializeToString() for compare in txn.compare))
        count, last_conditions = self._conflicts.pop(id_, (0, None))
        self._conflicts[id_] = (count + 1, conditions)
        if len(self._conflicts) > REMEMBERED_MAX:
            oldest_id = next(iter(self._conflicts))
            del self._conflicts[oldest_id]
        if conditions == last_conditions or count >= CONFLICTS_MAX:
            return Failure(CONDITION_FALSE, kind="refused")
        reruns = max(count, job.assigned.releases)  # the cluster also counts the releases by other workers
        delay = _backoff(CONFLICT_SECONDS, reruns - 1) if reruns else 0.0
        return Failure(CONDITION_FALSE, is_released=True, delay=delay)

    async def _fail(self, session: Session, job: Job, failure: Failure) -> None:
        """Log and report a failure, and note the task's new state in the job."""
        if failure.is_released and failure.error == CONDITION_FALSE:
            self._log.conflicted(job)
        elif failure.error != STOPPED.error:  # a stopped attempt is logged later, when its state is known
            self._log.failed(job, failure)

        delay = failure.delay if failure.is_released else None
        if delay and self._ignores_delays:
            await asyncio.sleep(min(delay, RETRY_SECONDS))  # the cluster would reassign the task at once, so wait here
        call = partial(
            job.client.tasks.fail,
            job.task.id,
            job.assigned.token,
            failure.error,
            is_final=failure.is_final,
            is_released=failure.is_released,
            is_leaving=failure.is_leaving,
            delay=failure.delay,
            is_cancelled=failure.is_cancelled,
            suspension=failure.suspension,
            took_ms=int(1000 * job.seconds),
        )
        job.state = await self._retry(session, job, call, (ClientError,))
        if delay:
            self._ignores_delays = job.state == "waiting"  # a cluster that honours the delay reports "delayed"

    async def _retry(
        self, session: Session, job: Job, call: Callable[[], Awaitable[T]], transient: tuple[type[ClientError], ...]
    ) -> T:
        """Repeat a call while the cluster is unreachable or returns a `transient` error, as during an alarm."""
        while True:
            try:
                return await session.retry(call)
            except transient as error:
                if isinstance(error, PreconditionFailed | SessionExpired):
                    raise
                if isinstance(error, RateLimited | NoSpace):
                    job.is_held_back = True
                self._log.not_reported(job, error.message)
                job.set_progress(shorten(f"held back: {error.message}", PROGRESS_LENGTH_MAX))
            await asyncio.sleep(RETRY_SECONDS)


def _rejection(error: ClientError, success: Success) -> Failure:
    """Return the outcome of an attempt whose completion the cluster has rejected."""
    text = shorten(f"the cluster rejected the task's completion: {error.message}", ERROR_LENGTH_MAX)
    is_final = isinstance(error, RequestTooLarge | TooManyOperations | DuplicateKey) or len(success.tasks) > TASKS_MAX
    is_lost = isinstance(error, StaleAttempt | SessionExpired)
    return Failure(text, is_final=is_final, kind="lost" if is_lost else "refused")


def _backoff(first_seconds: float, doublings: int) -> float:
    seconds = first_seconds * 2.0 ** min(doublings, 30)  # a large exponent would overflow
    return min(seconds, DELAY_SECONDS_MAX) * random.uniform(0.5, 1)
