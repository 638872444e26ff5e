"""The stand-in for a cluster on which `InlineRun` runs tasks and workflows, with a clock that skips all waits."""

import asyncio
import inspect
from collections import defaultdict
from collections.abc import Sequence
from contextvars import copy_context
from copy import copy
from math import inf
from typing import Any, Final, cast

from kvstore.client import errors
from kvstore.client.types import Bytes, GetResult, to_bytes
from kvstore.common.transactions import AnyTxn, txn_of
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.rpc_pb2 import RangeResponse
from kvstore.tasks import Attempt
from kvstore.tasks.attempt.call import Call
from kvstore.tasks.attempt.outcome import CONDITION_FALSE, Failure, Outcome, Success
from kvstore.tasks.connections import in_inline_run
from kvstore.tasks.inline import fake_revision
from kvstore.tasks.workflows.entries import Kind
from kvstore.tasks.workflows.inline_keys import InlineKeys, warn_not_simulated

NO_CRASH: Final = 0


class InlineCluster:
    """Stands in for the app, its client and the client's `tasks`. It runs one attempt at a time.

    values: the random values and child ids, by run and key. A rerun with a crash reuses those of the first run.
    crash_at: where the worker crashes, counted from 1. There is a crash point before and after each commit.
    """

    def __init__(
        self,
        app: Any,
        keys: dict[bytes, bytes],
        now_ms: int,
        values: dict[tuple[str, str], bytes],
        crash_at: int = NO_CRASH,
    ) -> None:
        # An attempt calls `app.client` and `app.client.tasks`. Both lead to the methods at the end of this class.
        self.client = self
        self.tasks = self
        self.now_ms = now_ms
        self.values = values
        self.crash_points: list[str] = []  # the moments so far at which the worker could have crashed
        self._app = app
        self._keys = InlineKeys(keys)
        self._crash_at = crash_at
        self._token = 1  # the fencing token, which each crash increments

        # By task id
        self.journals: dict[str, list[pb.JournalEntry]] = defaultdict(list)
        self.reasons: dict[str, str] = {}  # what a suspended run waits for
        self.ends: dict[str, pb.JournalEntry] = {}  # the outcome of a finished task
        self._submitted: dict[str, pb.Task] = {}
        self._due_ms: dict[str, float] = {}  # when an unfinished task runs next; infinity if only an entry wakes it

    async def run(self, task: pb.Task, events: Sequence[pb.JournalEntry]) -> dict[str, Any]:
        """Run until the task has finished or is stuck, and return what a crash must not change.

        events: the signals and cancellations for the task. Their `time_ms` counts from the start.
        """
        start_ms = self.now_ms
        pending = sorted(events, key=lambda event: event.time_ms)
        self._submit([task])
        while self._due_ms:
            next_id = min(self._due_ms, key=self._due_ms.__getitem__)
            task_ms = self._due_ms[next_id]
            event_ms = start_ms + pending[0].time_ms if pending else inf
            next_ms = min(task_ms, event_ms)
            if next_ms == inf:  # nothing can wake any task
                break
            if task.id in self.ends and next_ms > self.now_ms:
                # The main task has finished, so the clock no longer skips ahead for the other tasks.
                break

            self.now_ms = max(self.now_ms, int(next_ms))
            self._keys.remove_expired(self.now_ms)
            if task_ms <= event_ms:
                await self._attempt(self._submitted[next_id])
            else:
                self._append(task.id, pending.pop(0))
        return self._summary(task.id)

    def _summary(self, id_: str) -> dict[str, Any]:
        result = None
        if id_ in self.ends:
            end = self.ends[id_]
            result = end.data or pb.TaskState.Name(end.state)  # without a result, the state is compared
        entries = [entry for journal in self.journals.values() for entry in journal]
        return {
            "result": result,
            "keys": {key.decode(errors="surrogateescape"): value for key, value in self._keys.values.items()},
            "steps": sorted(f"{entry.name} ({entry.key})" for entry in entries if entry.kind == Kind.STEP),
        }

    async def _attempt(self, task: pb.Task) -> None:
        if task.deadline_ms and self.now_ms > task.start_time_ms + task.deadline_ms:
            warn_not_simulated("deadline")
        token = self._token
        outcome = await self._call(task)
        if token != self._token:
            return  # the worker has crashed, and the task is still due

        if isinstance(outcome, Success):
            self._complete(task, outcome)
        elif outcome.suspension is None:
            self._fail(task, outcome)
        else:
            self._suspend(task, outcome.suspension)

    def _suspend(self, task: pb.Task, suspension: pb.Suspension) -> None:
        has_unseen_entries = suspension.seen != len(self.journals[task.id])
        if has_unseen_entries:
            return  # the run stays due
        self._due_ms[task.id] = suspension.until_ms or inf  # 0 means that it waits without a time limit
        self.reasons[task.id] = suspension.reason

    async def _call(self, task: pb.Task) -> Outcome:
        function = self._app.functions[task.name]
        attempt = Attempt(task.id, number=1, tell=lambda _: None, token=self._token, app=cast(Any, self))
        attempt.name = task.name
        attempt._task = task
        call = Call(self._app, function, attempt, task.payload, results=())

        context = copy_context()
        context.run(in_inline_run.set, True)
        is_async = inspect.iscoroutinefunction(function.function)
        calling = call.run_async() if is_async else asyncio.to_thread(call.run)
        return await asyncio.create_task(calling, context=context)

    def _complete(self, task: pb.Task, success: Success) -> None:
        if self._commit(success.txn, success.tasks):
            self._end(task, state=pb.DONE, data=success.result)
        else:
            self._end(task, state=pb.FAILED, error=CONDITION_FALSE)

    def _fail(self, task: pb.Task, failure: Failure) -> None:
        if failure.is_cancelled:
            self._end(task, state=pb.CANCELLED, error=failure.error)
            return

        has_retries = task.retries > 0 or not task.HasField("retries")  # a task is retried by default
        is_retryable = not failure.is_final and not task.is_workflow
        if has_retries and is_retryable:
            warn_not_simulated("the retries of a task")
        if task.HasField("on_failure"):
            warn_not_simulated("on_failure")
        self._end(task, state=pb.FAILED, error=failure.error)

    def _end(self, task: pb.Task, **outcome: Any) -> None:
        """Finish a task, and notify its parent. Without a parent, the entry goes to the unused journal of the id ""."""
        del self._due_ms[task.id]
        end = pb.JournalEntry(kind=Kind.CHILD_END, key=task.parent.key, **outcome)
        self.ends[task.id] = end
        self._append(task.parent.id, end)

    def _append(self, id_: str, entry: pb.JournalEntry) -> None:
        """Append an entry to a run's journal, which makes the run due."""
        stored = copy(entry)
        stored.number = len(self.journals[id_]) + 1
        stored.time_ms = self.now_ms
        self.journals[id_].append(stored)
        if id_ in self._due_ms:
            self._due_ms[id_] = self.now_ms

    def _commit(self, request: AnyTxn | None, tasks: Sequence[pb.Task]) -> bool:
        """Apply the writes, tasks and signals, and return True, unless a condition is false."""
        if request is None:
            self._submit(tasks)
            return True
        if not all(map(self._keys.holds, request.compare)):
            return False

        self._keys = self._keys.after(request, self.now_ms)
        self._submit(tasks)
        for operation in request.success:
            if isinstance(operation, KeysOp) and operation.HasField("request_signal"):
                signal = operation.request_signal
                if signal.id not in self._submitted:
                    warn_not_simulated("a signal to a run that it does not know")
                self._append(signal.id, pb.JournalEntry(kind=Kind.SIGNAL, name=signal.name, data=signal.data))
        return True

    def _submit(self, tasks: Sequence[pb.Task]) -> None:
        earlier_states = [self.ends[task.id].state for task in tasks if task.id in self.ends]
        if pb.CANCELLED in earlier_states:
            warn_not_simulated("the reuse of a cancelled task's id")

        new_tasks = [copy(task) for task in tasks if task.id not in self._submitted]
        for task in new_tasks:
            if task.waits_for:
                warn_not_simulated("groups")
            if task.unique_key and self._is_taken(task.unique_key):
                warn_not_simulated("unique_key")
            task.start_time_ms = max(self.now_ms + task.delay_ms, task.start_time_ms)
            self._submitted[task.id] = task
            self._due_ms[task.id] = task.start_time_ms

    def _is_taken(self, unique_key: str) -> bool:
        return any(self._submitted[id_].unique_key == unique_key for id_ in self._due_ms)

    def _pass_crash_point(self, where: str, token: int) -> None:
        """Count a crash point, and crash if it is the chosen one. Raises if the attempt with this token has crashed."""
        self.crash_points.append(where)
        if len(self.crash_points) == self._crash_at:
            self._token += 1
        if token != self._token:
            raise errors.StaleAttempt("the worker has crashed")

    # The calls that an attempt makes

    def clock(self) -> float:
        return 0.0  # no time passes during an attempt

    async def get(self, key: bytes) -> GetResult:
        values = self._keys.values
        response = RangeResponse()
        if key in values:
            response.kvs.add(value=values[key], mod_revision=fake_revision(key, values))
        return GetResult.of(response)

    async def ttl(self, key: Bytes) -> float | None:
        return self._keys.ttl(to_bytes(key), self.now_ms)

    async def cancel(self, id_: str, *, exact: bool) -> None:
        is_started_run = bool(self.journals[id_])
        if is_started_run:  # it gets the chance to compensate
            self._append(id_, pb.JournalEntry(kind=Kind.CANCEL))
        elif id_ in self._due_ms:
            self._end(self._submitted[id_], state=pb.CANCELLED)

    async def _journal_page(self, id_: str, after: int) -> pb.TaskJournalResponse:
        return pb.TaskJournalResponse(entries=self.journals[id_][after:], now_ms=self.now_ms)

    async def _append_entry(self, request: pb.TaskCompleteRequest) -> pb.TaskCompleteResponse:
        entry = request.checkpoint.entry
        entry_text = f"the {Kind.Kind.Name(entry.kind).lower()} {entry.name}".rstrip()
        self._pass_crash_point(f"before the commit of {entry_text}", request.token)

        # Reuse the random value or the child's id from the run without a crash, so that the results can be compared.
        if entry.kind in (Kind.VALUE, Kind.CHILD):
            entry.data = self.values.setdefault((request.id, entry.key), entry.data)
        if entry.kind == Kind.CHILD:
            for child in request.tasks:
                child.id = entry.data.decode()
                child.parent.id = request.id
                child.parent.key = entry.key
                if child.id in self._submitted:
                    warn_not_simulated("a child whose id is taken")
        completed = self._commit(txn_of(request), request.tasks)
        has_entry = entry.kind != Kind.UNKNOWN  # a request that only deletes obsolete entries has none
        if completed and has_entry:
            self._append(request.id, entry)

        self._pass_crash_point(f"after the commit of {entry_text}", request.token)
        # The response has no entry number, which makes the worker read the entry as it was stored.
        return pb.TaskCompleteResponse(completed=completed)
