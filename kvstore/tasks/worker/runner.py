"""Runs a worker's attempts in a limited number of slots: on its event loop, in threads or in child processes.

A `Job` is the worker's record of an attempt. An `Attempt` is what the task's function sees as `current()`, and a
`FunctionCall` combines it with that function and its arguments.

A *workflow* is a task that records its steps in a *journal*, so that a later attempt can resume it.
"""

import asyncio
import inspect
import math
import time
from dataclasses import replace
from typing import Any, Final, final

from kvstore.client.errors import ClientError
from kvstore.client.recipes.session import Session
from kvstore.client.tasks.work import WorkStream
from kvstore.tasks.app import App
from kvstore.tasks.attempt.call import FunctionCall
from kvstore.tasks.attempt.group_results import group_results
from kvstore.tasks.attempt.outcome import Failure, Outcome
from kvstore.tasks.change import Attempt, assigned_attempt
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.processes.child import Child
from kvstore.tasks.processes.keeper import Keeper
from kvstore.tasks.processes.pool import Children
from kvstore.tasks.worker.job import NOT_STARTED, Job
from kvstore.tasks.worker.loop_calls import LoopCalls
from kvstore.tasks.worker.observers import start_span
from kvstore.tasks.worker.task_log import TaskLog
from kvstore.tasks.worker.thread_calls import ThreadCalls
from kvstore.tasks.workflows.cache import RunCache

# The time that a function has to stop by itself. Then a coroutine is abandoned, and a thread's `TimeLimit` expires.
CANCEL_SECONDS: Final = 3.0
KILL_SECONDS: Final = 1.0  # the time that a function has to clean up after its time limit, before its process is killed


@final
class Runner:
    """Runs the attempts of a worker.

    A function that cannot be stopped is *abandoned*: it keeps running without a slot, and its outcome is discarded.
    """

    def __init__(
        self,
        app: App,
        concurrency: int,
        children: Children,
        keeper: Keeper,
        log: TaskLog,
        stopping: asyncio.Event,
    ) -> None:
        self._app = app
        self._stopping = stopping
        self._run_cache = RunCache()  # keeps waiting workflows in memory between their attempts
        self._children = children
        self._keeper = keeper  # the process that acts for the worker while its event loop is blocked
        self._log = log
        self._concurrency = concurrency
        self._slots = asyncio.Semaphore(concurrency)
        self._suspect_lock = asyncio.Lock()
        self.is_tracing = False
        self.abandoned: set[Attempt] = set()
        self.loop_calls = LoopCalls(keeper, self.abandoned)
        self.thread_calls = ThreadCalls(self.abandoned)

    @property
    def busy_slots(self) -> int:
        return self._concurrency - self._slots._value  # `_value` is the number of free slots

    async def run(self, job: Job, function: TaskFunction[..., Any], session: Session, stream: WorkStream) -> Outcome:
        """Wait for a slot, and run the attempt. Cancelling this call stops the attempt."""
        task = job.task
        journal = None  # without a copy from its assignment, a workflow reads its journal from the cluster
        if task.is_workflow:
            self._discard_journal_if_waiting(job)
            if job.assignment.HasField("journal"):
                journal = job.assignment.journal

        async with self._slots:
            attempt = assigned_attempt(
                self._app,
                task,
                name=function.name,
                number=job.assignment.number,
                token=job.assignment.token,
                limits=job.client._calls.limits,  # the cluster's limits on a transaction, as the client knows them
                report_progress=job.set_progress,
                on_outage=job.note_outage,
                is_stopping=self._stopping.is_set,
                run_cache=self._run_cache,
                journal=journal,
                on_append=job.on_journal_append,
            )
            call = FunctionCall(self._app, function, attempt, task.payload, results=())
            job.call = call

            if task.waits_for:  # the final task of a group gets the results of the group's other tasks
                try:
                    call.results = await session.retry(lambda: group_results(job.client.tasks, task))
                except (ClientError, PermissionError) as error:
                    return Failure.of(error)

            if self._children.runs(function):
                return await self._take_child_and_execute(job, call, stream)
            return await self._execute(job, call, stream)

    async def run_suspect(
        self, job: Job, function: TaskFunction[..., Any], session: Session, stream: WorkStream
    ) -> Outcome:
        """Run a task that is suspected of killing workers. Only one runs at a time, so that a crash identifies it."""
        await self._suspect_lock.acquire()
        holds_lock = True

        def release_once() -> None:
            nonlocal holds_lock
            if holds_lock:
                holds_lock = False
                self._suspect_lock.release()

        job.on_journal_append = release_once  # a workflow run that makes progress is no longer a suspect
        try:
            return await self.run(job, function, session, stream)
        finally:
            release_once()

    async def close(self) -> None:
        self.thread_calls.pool.close()
        await self._run_cache.close()
        await self._children.close()

    def _discard_journal_if_waiting(self, job: Job) -> None:
        """Drop the assignment's copy of the journal if the job must wait, since it would miss a later cancellation."""
        must_wait = job.assignment.is_suspect or job.must_confirm_start or self._slots.locked()
        if must_wait:
            job.assignment.ClearField("journal")

    async def _take_child_and_execute(self, job: Job, call: FunctionCall, stream: WorkStream) -> Outcome:
        child = await self._children.take(call.function)
        if isinstance(child, Failure):  # no child process could load the function
            return child
        try:
            return await self._execute(job, call, stream, child)
        finally:
            self._children.give_back(child, call.attempt)

    async def _execute(self, job: Job, call: FunctionCall, stream: WorkStream, child: Child | None = None) -> Outcome:
        """Have the cluster record the start if the task requires that, and call the function under its timeout."""
        if job.must_confirm_start and not await stream.start(job.assignment, job.limits):
            return NOT_STARTED

        task = job.task
        if self.is_tracing:
            start_span(job)
        self._log.started(job)

        job.started_at = time.monotonic()
        timer = None
        if task.run_timeout_ms:  # the cluster enforces the timeout too, but may be unreachable
            job.deadline = job.started_at + task.run_timeout_ms / 1000
            timer = asyncio.get_running_loop().call_later(task.run_timeout_ms / 1000, job.time_out)
        if task.heartbeat_timeout_ms:
            # The keeper must send heartbeats if the function blocks the loop. This call gives it no deadline to watch.
            self._keeper.announce(deadline=math.inf, needs_heartbeats=True)

        try:
            if child is not None:
                return await self._run_in_child(job, call, child)
            if inspect.iscoroutinefunction(call.function.function):
                return await self.loop_calls.run(job, call, CANCEL_SECONDS)
            return await self.thread_calls.run(job, call, CANCEL_SECONDS)
        finally:
            job.run_seconds = time.monotonic() - job.started_at
            if timer is not None:
                timer.cancel()

    async def _run_in_child(self, job: Job, call: FunctionCall, child: Child) -> Outcome:
        """Run the function in a child process. After a timeout, it gets KILL_SECONDS to clean up."""
        is_workflow = job.task.is_workflow
        calling = asyncio.create_task(child.run(call, job.note_outage, self._stopping if is_workflow else None))
        try:
            return await asyncio.shield(calling)  # a timeout cancels this wait, but the child may still respond
        except asyncio.CancelledError:
            if is_workflow:  # it resumes in its next attempt, so it has nothing to clean up
                if self._stopping.is_set():  # but it must record the steps that it leaves to another worker
                    child.interrupt()
                    await asyncio.wait([calling], timeout=CANCEL_SECONDS)
            elif job.has_timed_out:
                failure = await _interrupt_after_timeout(job, child, calling)
                if failure is not None:
                    return failure
            raise  # the caller reports why the job was stopped
        finally:
            calling.cancel()


async def _interrupt_after_timeout(job: Job, child: Child, calling: asyncio.Task[Outcome]) -> Failure | None:
    """Return the timeout with a traceback of where the function was, or None if the child sends no failure in time."""
    child.interrupt()
    await asyncio.wait([calling], timeout=KILL_SECONDS)
    if not calling.done():
        return None
    outcome = calling.result()
    if not isinstance(outcome, Failure):
        return None
    return replace(job.timeout_failure(), traceback=outcome.traceback)
