"""`TaskCalls`, with the calls that submit a task and change its state."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, final

from kvstore.client import tracing
from kvstore.client.calls import Calls
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.commits import require_features, txn_field, txn_result
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import PreconditionFailed, Unimplemented
from kvstore.client.logs import warn
from kvstore.client.task_ids import is_generated, new_id, stores_ids, warn_if_reused
from kvstore.client.tasks.administration import AdministrationCalls
from kvstore.client.tasks.completions import CompletionBatcher
from kvstore.client.tasks.deleting import DeletingCalls
from kvstore.client.tasks.groups import PART_TASKS, submit_in_parts
from kvstore.client.tasks.records import (
    Completed,
    JournalEntry,
    Submitted,
    state_name,
)
from kvstore.client.tasks.work import WorkStream
from kvstore.common import levels
from kvstore.common.transactions import AnyTxn
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.tasks_pb2 import Task

_COMPLETED: Final = Completed(completed=True, txn=None)


def _first_entry(journal: Sequence[JournalEntry], step: str | int) -> int:
    """Return the number of the first entry of a step or a child, given its name or the number of any of its entries."""
    entries = [entry for entry in journal if entry.kind in ("step", "retry", "child")]
    first_numbers: dict[str, int] = {}  # by `key`, which all entries of one step or child share
    for entry in entries:
        first_numbers.setdefault(entry.key, entry.number)

    matching_keys = {entry.key for entry in entries if step in (entry.name, entry.number)}
    numbers = sorted(first_numbers[key] for key in matching_keys)
    if len(numbers) == 1:
        return numbers[0]

    problem = f"several such steps; give one of the numbers {numbers[:20]}" if numbers else "no such step"
    raise InvalidOption(f"from_step is {step!r}, but the run's journal has {problem}")


def _duplicate_ids(tasks: Sequence[Task], response: pb.TaskSubmitResponse) -> tuple[str, ...]:
    if response.duplicates:
        return tuple(tasks[position].id for position in response.duplicates)

    # Below feature level 4, the response does not list the duplicates, but has the existing task's id in their place. A
    # new task has its requested id, perhaps with a prefix.
    duplicates = []
    for task, stored_id in zip(tasks, response.ids, strict=False):
        if response.repeated or not stored_id.endswith(task.id):
            duplicates.append(task.id)
    return tuple(duplicates)


@final
class TaskCalls(DeletingCalls, AdministrationCalls):
    """The low-level calls for tasks, queues, schedules and consumer groups, available as `client.tasks`."""

    def __init__(self, calls: Calls, pool: EndpointPool) -> None:
        super().__init__(calls)
        self._pool = pool
        self._completions = CompletionBatcher(calls)

    async def submit(
        self,
        tasks: Sequence[Task],
        txn: AnyTxn | None = None,
        *,
        timeout: float | None = None,
    ) -> Submitted:
        """Submit up to 1,000 tasks, atomically with `txn` if one is given. Tasks without an id are given one.

        A task whose id already exists is skipped. If all ids exist, the request counts as a retry and `txn` does not
        run. Nor does `txn` run if a task's unique key is taken.
        """
        await require_features(self._calls, tasks, txn, timeout)
        # The cluster normally recognises a retry by the tasks' ids, which saves an idempotency key.
        write = self._write_without_key if txn is None else self._write
        for task in tasks:
            if not task.id:
                task.id = new_id()
            # For these tasks the ID does not reliably identify a retry: the cluster may already have forgotten the ID,
            # or may report the retry as a duplicate task. So send an idempotency key.
            if task.unique_key or task.keep_ms or not is_generated(task.id):
                write = self._write
        request = pb.TaskSubmitRequest(tasks=tasks, **await self._txn_field(txn, timeout))
        with tracing.sending(request, self._calls):
            response = await write(lambda e: e.tasks.Submit, request, timeout)

        ids = tuple(response.ids[:])  # slicing a protobuf list is faster than iterating over it
        if txn is not None:
            return Submitted(ids, response.repeated, txn_result(response), _duplicate_ids(tasks, response))

        is_single_task = len(tasks) == 1 and ids == (tasks[0].id,)
        has_duplicates = response.repeated or response.duplicates
        if is_single_task and not has_duplicates:  # the common case
            return Submitted(ids, repeated=False, txn=None)
        return Submitted(ids, response.repeated, txn=None, duplicates=_duplicate_ids(tasks, response))

    async def _txn_field(self, txn: AnyTxn | None, timeout: float | None) -> dict[str, Any]:
        if isinstance(txn, KeysTxnRequest):
            await self._calls.require_level(levels.TRANSACTIONS, "TTLs and increments together with tasks", timeout)
        return txn_field(txn)

    async def submit_group(
        self, tasks: Sequence[Task], last: Task, *, part_tasks: int = PART_TASKS, timeout: float | None = None
    ) -> str:
        """Submit a group atomically: `tasks`, and the final task `last`, which waits for them. Returns its id.

        part_tasks: the maximum number of tasks in one request. `timeout` applies to each request.
        """
        final_id, _ = await self._submit_group(tasks, last, part_tasks, timeout)
        return final_id

    async def _submit_group(
        self, tasks: Sequence[Task], last: Task, part_tasks: int, timeout: float | None
    ) -> tuple[str, bool]:
        """Return the final task's id, and whether the group existed already."""
        group = [last, *tasks]
        if any(task.unique_key for task in group):
            raise InvalidOption("a task of a group cannot have a unique key: if it were skipped, the group would hang")

        last.id = last.id or new_id()
        last.waits_for = len(tasks)
        if not tasks:
            last.allow_failures = False  # the final task of an empty group is an ordinary task

        for task in tasks:
            task.id = task.id or new_id()
            task.then = last.id
        if len({task.id for task in group}) < len(group):
            raise InvalidOption("two tasks of the group have the same id")
        await require_features(self._calls, group, request=None, timeout=timeout)

        async def send(request: pb.TaskSubmitRequest) -> pb.TaskSubmitResponse:
            with tracing.sending(request, self._calls):
                return await self._write(lambda e: e.tasks.Submit, request, timeout)

        return await submit_in_parts(send, group, part_tasks)

    async def complete(
        self,
        id_: str,
        token: int,
        result: bytes = b"",
        txn: AnyTxn | None = None,
        tasks: Sequence[Task] = (),
        *,
        received_signals: int | None = None,
        took_ms: int | None = None,
        timeout: float | None = None,
    ) -> Completed:
        """Complete an attempt, atomically with its writes (`txn`) and follow-up `tasks`.

        Raises `StaleAttempt` if `token` is no longer the task's current fencing token.

        received_signals: for workflow runs, as in `TaskCompleteRequest`.
        took_ms: how long the attempt has run. By default, its time counts from its assignment.
        """
        if txn is None and not tasks:
            request = pb.TaskCompleteRequest(
                id=id_, token=token, result=result, received_signals=received_signals, took_ms=took_ms
            )
            response = await self._completions.complete(request, timeout)
            if response.unread_signals:
                return Completed(completed=True, txn=None, unread_signals=response.unread_signals)
            return _COMPLETED  # no comparison can have failed

        await require_features(self._calls, tasks, txn, timeout)
        for task in tasks:
            task.id = task.id or new_id()

        request = pb.TaskCompleteRequest(
            id=id_,
            token=token,
            result=result,
            tasks=tasks,
            received_signals=received_signals,
            took_ms=took_ms,
            **await self._txn_field(txn, timeout),
        )
        request.stores_ids = stores_ids(request)
        # A transaction with a failure branch needs an idempotency key. That branch does not complete the attempt, so a
        # retry would still be accepted, and would run the branch again.
        with tracing.sending(request, self._calls):
            if txn is not None and txn.failure:
                response = await self._write(lambda e: e.tasks.Complete, request, timeout)
            else:
                response = await self._completions.complete(request, timeout)

        duplicates = [tasks[position] for position in response.duplicates]
        warn_if_reused(duplicates)
        ids = tuple(task.id for task in duplicates)
        outcome = txn_result(response)
        return Completed(response.completed, outcome, ids, response.unread_signals)

    async def complete_many(self, attempts: Sequence[tuple[str, int]]) -> None:
        """Complete up to 1,000 attempts without writes, given as (id, token).

        Stale attempts are skipped, so their tasks may run again. Use `complete` to get `StaleAttempt` instead.
        """
        request = pb.TaskCompleteManyRequest(is_ack=True)
        for id_, token in attempts:
            request.attempts.add(id=id_, token=token)
        with suppress(Unimplemented):  # the member predates CompleteMany
            response = await self._write_without_key(lambda e: e.tasks.CompleteMany, request, timeout=None)
            outcomes = zip(attempts, response.attempts, strict=False)  # the cluster may return no outcomes at all
            # Keep the attempts that were refused, which are retried one by one below.
            attempts = [attempt for attempt, outcome in outcomes if outcome.code]
        for id_, token in attempts:
            with suppress(PreconditionFailed):
                await self.complete(id_, token)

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
        suspension: pb.Suspension | None = None,
        took_ms: int | None = None,
        timeout: float | None = None,
    ) -> str:
        """Report a failed attempt and return the task's new state.

        is_final: dead-letter the task without further retries.
        is_released: return the task to its queue without counting the attempt.
        is_leaving: assign no more tasks to this worker.
        delay: the seconds until the next attempt, instead of the backoff. A released task then shows `error`.
        is_cancelled, suspension: for workflow runs, as in `TaskFailRequest`.
        took_ms: as in `complete`.
        """
        request = pb.TaskFailRequest(id=id_, token=token, error=error, suspension=suspension, is_cancelled=is_cancelled)
        request.is_final = is_final
        request.is_released = is_released
        request.is_leaving = is_leaving
        if took_ms is not None:
            request.took_ms = took_ms
        if delay is not None:
            request.delay_ms = max(round(delay * 1000), 0)
        response = await self._write(lambda e: e.tasks.Fail, request, timeout)
        return state_name(response.state)

    async def cancel(
        self, id_: str, *, force: bool = False, exact: bool | None = None, timeout: float | None = None
    ) -> str:
        """Cancel a task and return its state, which stays "running" until its worker has stopped it.

        force: stop a workflow run without letting it compensate or cancel its children.
        exact: as for `get`.
        """
        request = pb.TaskCancelRequest(id=id_, force=force, is_exact=exact)
        response = await self._write(lambda e: e.tasks.Cancel, request, timeout)
        return state_name(response.state)

    async def _append_entry(self, request: pb.TaskCompleteRequest) -> pb.TaskCompleteResponse:
        """Send a checkpoint of a workflow run, which leaves its attempt open."""
        if request.checkpoint.is_status:
            await self._calls.require_level(levels.RUN_STATUS, "set_status", timeout=None)
        if request.checkpoint.drop:  # this checkpoint only deletes journal entries
            return await self._write_without_key(lambda e: e.tasks.Complete, request, timeout=None)
        if request.tasks:
            await require_features(self._calls, request.tasks, request=None, timeout=None)
            request.stores_ids = stores_ids(request)
        with tracing.sending(request, self._calls):
            return await self._completions.complete(request, timeout=None)

    async def retry(
        self,
        id_: str,
        *,
        from_step: str | int | None = None,
        confirmed: bool = False,
        exact: bool | None = None,
        timeout: float | None = None,
    ) -> None:
        """Requeue a dead-lettered or cancelled task. A workflow run resumes from the step at which it failed.

        from_step: the name or the journal number of a step or a child. It runs again, and so does all that the workflow
            run has begun after it. The run may also be completed.
        confirmed: do not warn if the run has compensated. Resuming a run does not undo its compensation.
        exact: as for `cancel`.
        """
        request = pb.TaskRetryRequest(id=id_, is_exact=exact)
        if from_step is not None:
            await self._calls.require_level(levels.RUN_STATUS, "from_step", timeout)
            request.from_entry = _first_entry(await self.journal(id_, timeout=timeout), from_step)
        response = await self._write(lambda e: e.tasks.Retry, request, timeout)
        if response.has_compensated and not confirmed:
            warn(f"the run {id_} was resumed although it has compensated; that is not undone")

    def work(self, worker: int, queues: Sequence[str], capacity: int, *, reports_starts: bool = False) -> WorkStream:
        """Return a stream of attempts for a worker. `worker` is the id of a lease that the caller keeps alive.

        reports_starts: the caller calls `WorkStream.start` before each attempt. Timeouts then count from that call.
            If the worker is lost, only the attempts whose start the cluster has stored count against their retries.
        """
        return WorkStream(self._pool, worker, queues, capacity, reports_starts=reports_starts)
