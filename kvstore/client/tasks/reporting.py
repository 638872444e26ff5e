"""The calls with which a worker reports on an attempt, which the task's id and a fencing token identify."""

from collections.abc import Sequence
from typing import Final

from kvstore.client import tracing
from kvstore.client.commits import txn_field, txn_result
from kvstore.client.errors import PreconditionFailed
from kvstore.client.task_ids import mentions_skippable_task_id, new_id, warn_if_reused
from kvstore.client.tasks.base import TaskCallsBase
from kvstore.client.tasks.completions import CompletionBatcher
from kvstore.client.tasks.records import Completed, state_name
from kvstore.common.transactions import AnyTxn
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Task

_COMPLETED: Final = Completed(completed=True, txn=None)


class ReportingCalls(TaskCallsBase):
    """The part of `TaskCalls` that completes and fails attempts."""

    _completions: CompletionBatcher  # sends concurrent completions in one request

    async def complete(
        self,
        id_: str,
        token: int,
        result: bytes = b"",
        txn: AnyTxn | None = None,
        tasks: Sequence[Task] = (),
        *,
        acks: Sequence[tuple[str, int]] = (),
        received_signals: int | None = None,
        took_ms: int | None = None,
        timeout: float | None = None,
    ) -> Completed:
        """Complete an attempt, atomically with its writes (`txn`) and follow-up `tasks`.

        Raises `StaleAttempt` if `token` is no longer the task's current fencing token.

        acks: other messages of the same consumer group, as (id, token), which complete together with this one.
        received_signals: for workflow runs, as in `TaskCompleteRequest`.
        took_ms: how long the attempt has run. By default, its time counts from its assignment.
        """
        if txn is None and not tasks and not acks:  # the common case, which needs no tracing
            request = pb.TaskCompleteRequest(
                id=id_, token=token, result=result, received_signals=received_signals, took_ms=took_ms
            )
            response = await self._completions.complete(request, timeout)
            if response.unread_signals:
                return Completed(completed=True, txn=None, unread_signals=response.unread_signals)
            return _COMPLETED  # no comparison can have failed

        for task in tasks:
            task.id = task.id or new_id()

        request = pb.TaskCompleteRequest(
            id=id_,
            token=token,
            result=result,
            tasks=tasks,
            acks=[pb.TaskAck(id=ack_id, token=ack_token) for ack_id, ack_token in acks],
            received_signals=received_signals,
            took_ms=took_ms,
            **txn_field(txn),
        )
        # If the program stores the id of a task that is skipped for its unique key, the cluster must resolve that id.
        request.stores_ids = mentions_skippable_task_id(request)

        # A false comparison leaves the attempt open, so only the idempotency key keeps a late copy from committing.
        # Such a completion is sent alone, because one that is resent from a batch gets another key.
        # CompleteMany takes no `acks` either.
        with tracing.sending(request, self._calls):
            if acks or (txn is not None and txn.compare):
                response = await self._write(lambda e: e.tasks.Complete, request, timeout)
            else:
                response = await self._completions.complete(request, timeout)

        duplicates = [tasks[position] for position in response.duplicates]
        warn_if_reused(duplicates)
        ids = tuple(task.id for task in duplicates)
        outcome = txn_result(response, txn)
        return Completed(response.completed, outcome, ids, response.unread_signals)

    async def complete_many(self, attempts: Sequence[tuple[str, int]]) -> None:
        """Complete up to 1,000 attempts without writes, given as (id, token).

        Stale attempts are skipped, so their tasks may run again. Use `complete` to get `StaleAttempt` instead.
        """
        request = pb.TaskCompleteManyRequest(is_ack=True)
        for id_, token in attempts:
            request.attempts.add(id=id_, token=token)
        response = await self._write(lambda e: e.tasks.CompleteMany, request, timeout=None)
        outcomes = zip(attempts, response.attempts, strict=False)  # the cluster may return no outcomes at all
        refused = [attempt for attempt, outcome in outcomes if outcome.code]

        for id_, token in refused:
            try:
                await self.complete(id_, token)
            except PreconditionFailed as error:
                if error.outcome_unknown:  # otherwise the attempt is stale
                    raise

    async def fail(
        self,
        id_: str,
        token: int,
        error: str = "",
        *,
        is_final: bool = False,
        is_released: bool = False,
        is_leaving: bool = False,
        delay: float | None = None,
        is_cancelled: bool = False,
        is_astray: bool = False,
        is_unfit: bool = False,
        suspension: pb.Suspension | None = None,
        took_ms: int | None = None,
        timeout: float | None = None,
    ) -> str:
        """Report a failed attempt and return the task's new state.

        is_final: dead-letter the task without further retries.
        is_released: return the task to its queue without counting the attempt.
        is_leaving: assign no more tasks to this worker.
        delay: the seconds until the next attempt, instead of the backoff. A released task then shows `error`.
        is_unfit: the task does not fit this worker's code, so offer it to the queue's other workers first.
        is_cancelled, is_astray, suspension: for workflow runs, as in `TaskFailRequest`.
        took_ms: as in `complete`.
        """
        request = pb.TaskFailRequest(id=id_, token=token, error=error, suspension=suspension, is_cancelled=is_cancelled)
        request.is_final = is_final
        request.is_released = is_released
        request.is_leaving = is_leaving
        request.is_astray = is_astray
        request.is_unfit = is_unfit
        if took_ms is not None:
            request.took_ms = took_ms
        if delay is not None:
            request.delay_ms = max(round(delay * 1000), 0)
        response = await self._write(lambda e: e.tasks.Fail, request, timeout)
        return state_name(response.state)

    async def _append_entry(self, request: pb.TaskCompleteRequest) -> pb.TaskCompleteResponse:
        """Send a checkpoint of a workflow run, which leaves its attempt open. tasks/workflows/store.py calls this."""
        if request.checkpoint.drop:  # this checkpoint only deletes journal entries
            return await self._write(lambda e: e.tasks.Complete, request, timeout=None)
        if request.tasks:
            request.stores_ids = mentions_skippable_task_id(request)
        with tracing.sending(request, self._calls):
            return await self._completions.complete(request, timeout=None)
