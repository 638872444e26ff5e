"""Reports the outcome of an attempt to the cluster.

A `Success` is sent with `tasks.complete`, which commits the task's writes. If the cluster does not commit them, the
success becomes a `Failure`. A failure is sent with `tasks.fail`. If it is *released*, the task runs again without
using up a retry.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, final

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
    VersionConflict,
)
from kvstore.client.recipes.session import Session
from kvstore.common.queues.task_rules import ERROR_LENGTH_MAX, PROGRESS_LENGTH_MAX, shorten
from kvstore.common.transactions import TASKS_MAX
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.tasks.attempt.outcome import Failure, Outcome, Success
from kvstore.tasks.worker.job import Job
from kvstore.tasks.worker.reruns import ConflictHistory, released_outcome
from kvstore.tasks.worker.task_log import TaskLog

RETRY_SECONDS: Final = 1.0
# A completion is repeated after these errors, which say nothing about the task. Any other error fails the attempt.
TRANSIENT_ERRORS: Final = (Overloaded, DataLoss, ResponseDropped, Unauthenticated)


@final
class Reporter:
    """Sends and logs outcomes, and notes in each job what was reported and which state its task has reached."""

    def __init__(self, log: TaskLog) -> None:
        self._log = log
        self._conflicts = ConflictHistory()

    async def report(self, session: Session, job: Job, outcome: Outcome) -> None:
        """Report an outcome, retrying through outages until the cluster has it or the attempt is reassigned."""
        if isinstance(outcome, Success):
            failure = await self._complete(session, job, outcome)  # None if the cluster has committed it
        else:
            failure = outcome

        job.reported_failure = failure
        if failure is None:
            job.task_state = "done"
            self._log.completed(job)
        else:
            await self._log_and_send_failure(session, job, failure)

    async def _log_and_send_failure(self, session: Session, job: Job, failure: Failure) -> None:
        if failure.is_throttled:  # the task has met a rate limit or a lack of space, so it is released with a backoff
            failure = released_outcome(job, failure.error, is_unfit=failure.is_unfit)
        if failure.is_conflict:  # the task has lost a race with another write
            self._log.conflicted(job)
        elif not failure.is_stopped and not failure.is_unfit:  # those are logged below, when the state is known
            self._log.failed(job, failure)

        try:
            await self._send_failure(session, job, failure)
        except SessionExpired:  # the cluster takes back the attempts of an expired lease
            pass
        except PreconditionFailed:  # the cluster has ended the attempt itself, as it usually does at a timeout
            with suppress(ClientError):
                job.task_state = (await job.client.tasks.get(job.task.id, timeout=RETRY_SECONDS)).state

        if failure.is_stopped:
            self._log.stopped(job)
        elif failure.is_unfit:
            self._log.failed(job, failure)
        if job.task_state == "failed":
            self._log.dead_lettered(job)

    async def _complete(self, session: Session, job: Job, success: Success) -> Failure | None:
        """Commit the task's result and writes. Return None, or the failure to report if nothing was committed."""
        id_ = job.task.id
        tasks = job.client.tasks
        call = partial(
            tasks.complete,
            id_,
            job.assignment.token,
            success.result,
            success.txn,
            success.tasks,
            received_signals=success.received_signals,
            took_ms=int(1000 * job.run_seconds),
        )
        try:
            response = await self._retry(session, job, call, transient=TRANSIENT_ERRORS)
        except VersionConflict as conflict:
            failure = self._conflicts.record_as_failure(job, success.txn or TxnRequest())
            return failure if failure.is_released else _rejection(conflict, success)
        except ClientError as error:
            return _rejection(error, success)
        except Exception as error:  # the function has collected a write or a task that cannot be encoded
            return replace(Failure.of(error), is_final=isinstance(error, TypeError | ValueError))

        if not response.completed:  # a condition of the transaction was false
            return self._conflicts.record_as_failure(job, success.txn or TxnRequest())
        self._conflicts.by_task_id.pop(id_, None)  # forget the task's earlier conflicts
        if response.unread_signals:
            self._log.left_signals(job, response.unread_signals)
        return None

    async def _send_failure(self, session: Session, job: Job, failure: Failure) -> None:
        call = partial(
            job.client.tasks.fail,
            job.task.id,
            job.assignment.token,
            failure.error,
            is_final=failure.is_final,
            is_released=failure.is_released,
            is_leaving=failure.is_leaving,  # the worker is stopping
            delay=failure.delay,
            is_cancelled=failure.is_cancelled,
            is_astray=failure.is_astray,
            is_unfit=failure.is_unfit,
            suspension=failure.suspension,
            took_ms=int(1000 * job.run_seconds),
        )
        job.task_state = await self._retry(session, job, call, transient=(ClientError,))

    async def _retry[T](
        self, session: Session, job: Job, call: Callable[[], Awaitable[T]], transient: tuple[type[ClientError], ...]
    ) -> T:
        """Repeat a call while the cluster is unreachable or returns a `transient` error, as during an alarm.

        `PreconditionFailed` and `SessionExpired` are always raised, since the worker no longer holds the attempt.
        """
        while True:
            try:
                return await session.retry(call)
            except PreconditionFailed, SessionExpired:
                raise
            except transient as error:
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
