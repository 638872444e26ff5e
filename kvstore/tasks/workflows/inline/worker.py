"""The worker of an `InlineRun`. It runs one attempt at a time on a simulated cluster, and skips all waits."""

import asyncio
import inspect
from collections.abc import Sequence
from contextvars import copy_context
from math import inf
from typing import Any, cast

from kvstore.common.queues.task_rules import backoff_ms, retries
from kvstore.pb import tasks_pb2 as pb
from kvstore.tasks import Attempt
from kvstore.tasks.attempt.call import FunctionCall
from kvstore.tasks.attempt.outcome import CONDITION_FALSE, Failure, Outcome, Success
from kvstore.tasks.connections import in_inline_run
from kvstore.tasks.workflows.inline.client import CrashPlan, InlineClient
from kvstore.tasks.workflows.inline.cluster import InlineCluster
from kvstore.tasks.workflows.inline.keys import not_simulated, warn_not_simulated
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.store import ignore_progress


class InlineWorker:
    def __init__(self, app: Any, cluster: InlineCluster, crash_plan: CrashPlan) -> None:
        self.client = InlineClient(cluster, crash_plan)
        self._app = app
        self._cluster = cluster
        self._crash_plan = crash_plan

    async def run(self, task: pb.Task, events: Sequence[pb.JournalEntry]) -> dict[str, Any]:
        """Run until the task has finished or is stuck, and return its "result", "keys" and "steps".

        The caller compares these between runs with and without simulated crashes.

        events: the signals and cancellations for the task. Their `time_ms` counts from the start.
        """
        cluster = self._cluster
        start_ms = cluster.now_ms
        pending = sorted(events, key=lambda event: event.time_ms)
        cluster.submit([task])
        while cluster.unfinished:
            # Two things can happen next: a task becomes due, or an event arrives. The time `inf` means never.
            earliest = min(cluster.unfinished.values(), key=lambda record: record.due_ms)
            event_ms = start_ms + pending[0].time_ms if pending else inf
            next_ms = min(earliest.due_ms, event_ms)
            if next_ms == inf:  # nothing can wake any task
                break
            if task.id not in cluster.unfinished and next_ms > cluster.now_ms:
                # The main task has finished, so the clock no longer skips ahead for the other tasks.
                break

            cluster.skip_to(int(next_ms))
            if earliest.due_ms <= event_ms:
                await self._attempt(earliest.task)
            else:
                cluster.append(task.id, pending.pop(0))
        return self._summary(task.id)

    def _summary(self, id_: str) -> dict[str, Any]:
        outcome = self._cluster.records[id_].outcome
        result = None
        if outcome is not None:
            result = outcome.data or pb.TaskState.Name(outcome.state)  # without a result, the state is compared
        entries = [entry for journal in self._cluster.journals.values() for entry in journal]
        return {
            "result": result,
            "keys": {key.decode(errors="surrogateescape"): value for key, value in self._cluster.keys.values.items()},
            "steps": sorted(f"{entry.name} ({entry.key})" for entry in entries if entry.kind == Kind.STEP),
        }

    async def _attempt(self, task: pb.Task) -> None:
        if task.deadline_ms and self._cluster.now_ms > task.start_time_ms + task.deadline_ms:
            raise not_simulated("deadline")
        token = self._crash_plan.token
        outcome = await self._call(task)
        if self._cluster.refusal is not None:
            raise self._cluster.refusal
        has_crashed = token != self._crash_plan.token  # each crash changes the fencing token
        if has_crashed:
            return  # the task is still due

        if isinstance(outcome, Success):
            self._complete(task, outcome)
        elif outcome.suspension is None:
            self._fail(task, outcome)
        else:
            self._cluster.suspend(task.id, outcome.suspension)

    def _new_attempt(self, task: pb.Task) -> Attempt:
        # An attempt uses only the `client` of its app, so this worker can take the app's place.
        number = self._cluster.records[task.id].attempt_number
        attempt = Attempt(task.id, number, tell=ignore_progress, token=self._crash_plan.token, app=cast(Any, self))
        attempt.name = task.name
        attempt._task = task
        return attempt

    async def _call(self, task: pb.Task) -> Outcome:
        function = self._app.functions[task.name]
        attempt = self._new_attempt(task)
        call = FunctionCall(self._app, function, attempt, task.payload, results=())

        context = copy_context()
        context.run(in_inline_run.set, True)
        is_async = inspect.iscoroutinefunction(function.function)
        calling = call.run_async() if is_async else asyncio.to_thread(call.run)
        return await asyncio.create_task(calling, context=context)

    def _complete(self, task: pb.Task, success: Success) -> None:
        if self._cluster.commit(success.txn, success.tasks):
            self._cluster.finish(task.id, state=pb.DONE, data=success.result)
        else:
            self._cluster.finish(task.id, state=pb.FAILED, error=CONDITION_FALSE)

    def _fail(self, task: pb.Task, failure: Failure) -> None:
        if failure.is_cancelled:
            self._cluster.finish(task.id, state=pb.CANCELLED, error=failure.error)
            return

        record = self._cluster.records[task.id]
        is_retryable = not failure.is_final and not task.is_workflow
        if is_retryable and record.attempt_number <= retries(task):
            wait_ms = backoff_ms(task, record.attempt_number) if failure.delay is None else 1000 * failure.delay
            record.due_ms = self._cluster.now_ms + int(wait_ms)
            record.attempt_number += 1
            return

        if task.HasField("on_failure"):
            warn_not_simulated("on_failure")
        self._cluster.finish(task.id, state=pb.FAILED, error=failure.error)
