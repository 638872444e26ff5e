"""Runs a worker's attempts in a limited number of slots: on its event loop, in threads or in child processes."""

import asyncio
import inspect
import math
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any, Final, final

from kvstore.client.errors import ClientError
from kvstore.client.recipes.session import Session
from kvstore.client.tasks.work import WorkStream
from kvstore.tasks.app import App
from kvstore.tasks.attempt.call import Call
from kvstore.tasks.attempt.group_results import group_results
from kvstore.tasks.attempt.outcome import Failure, Outcome, Success
from kvstore.tasks.attempt.time_limit import TimeLimit
from kvstore.tasks.change import Attempt, running
from kvstore.tasks.django import close_connections
from kvstore.tasks.errors import FailedTask
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.processes.child import Child
from kvstore.tasks.processes.keeper import Keeper
from kvstore.tasks.processes.keeper_main import INTERRUPT_SIGNAL
from kvstore.tasks.processes.pool import Children
from kvstore.tasks.threads import Threads
from kvstore.tasks.worker.job import NOT_STARTED, Job
from kvstore.tasks.worker.observers import start_span
from kvstore.tasks.worker.task_log import TaskLog
from kvstore.tasks.workflows.cache import RunCache

# The time that a function has to stop by itself. Then a coroutine is abandoned, and a timed-out thread is interrupted.
CANCEL_SECONDS: Final = 3.0
KILL_SECONDS: Final = 1.0  # the time that a function has to clean up after its time limit, before its process is killed


@final
class Runner:
    """Runs the attempts of a worker.

    A function that cannot be stopped is *abandoned*: it keeps running without a slot, and its outcome is discarded.
    """

    def __init__(
        self, app: App, concurrency: int, children: Children, keeper: Keeper, log: TaskLog, stopping: asyncio.Event
    ) -> None:
        self._app = app
        self._stopping = stopping
        self._run_cache = RunCache()
        self._children = children
        self._keeper = keeper  # the process that acts for the worker while its event loop is blocked
        self._log = log
        self._concurrency = concurrency
        self._slots = asyncio.Semaphore(concurrency)
        # Tasks that are suspected of killing workers run one at a time, so that a crash identifies the guilty one.
        self._suspect_lock = asyncio.Lock()
        self._threads = Threads()
        self._on_loop: dict[Attempt, Job] = {}
        self.is_tracing = False
        self.in_threads: set[Attempt] = set()
        self.abandoned: set[Attempt] = set()

    @property
    def loop_deadline(self) -> float:
        """The earliest deadline of the attempts on the event loop."""
        return min([job.deadline for job in self._on_loop.values()], default=math.inf)

    @property
    def running(self) -> int:
        """The number of slots in use."""
        return self._concurrency - self._slots._value

    async def run(self, job: Job, function: TaskFunction[..., Any], session: Session, stream: WorkStream) -> Outcome:
        """Wait for a slot, and run the attempt. Cancelling this call stops the attempt."""
        if job.task.is_workflow:
            must_wait = job.assigned.is_suspect or job.must_confirm or self._slots.locked()
            if must_wait:
                # The journal that came with the assignment would miss a cancellation during the wait, so the run must
                # read it again.
                job.assigned.ClearField("journal")

        if not job.assigned.is_suspect:
            async with self._slots:
                return await self._prepare_and_run(job, function, session, stream)
        with ExitStack() as turn:  # releases the lock exactly once, either early or at the end
            await self._suspect_lock.acquire()
            turn.callback(self._suspect_lock.release)
            job.on_append = turn.close  # a workflow run that makes progress is no longer a suspect
            async with self._slots:
                return await self._prepare_and_run(job, function, session, stream)

    async def close(self) -> None:
        self._threads.close()
        await self._run_cache.close()
        await self._children.close()

    async def _prepare_and_run(
        self, job: Job, function: TaskFunction[..., Any], session: Session, stream: WorkStream
    ) -> Outcome:
        assigned = job.assigned
        task = job.task
        attempt = Attempt(
            task.id, assigned.number, job.set_progress, token=assigned.token, app=self._app, on_outage=job.note_outage
        )
        attempt.name = function.name
        attempt.failure = FailedTask.of(task)
        attempt._task = task
        attempt._limits = job.client._calls.limits
        attempt._on_append = job.on_append
        attempt._is_stopping = self._stopping.is_set
        attempt._run_cache = self._run_cache
        if task.is_workflow and assigned.HasField("journal"):
            attempt._journal = assigned.journal

        call = Call(self._app, function, attempt, task.payload, results=())
        job.call = call
        if task.waits_for:  # it is the final task of a group
            try:
                call.results = await session.retry(lambda: group_results(job.client.tasks, task))
            except (ClientError, PermissionError) as error:
                return Failure.of(error)
        child = await self._children.take(function) if self._children.runs(function) else None
        if isinstance(child, Failure):
            return child
        try:
            if job.must_confirm and not await stream.start(assigned):
                return NOT_STARTED
            return await self._run_timed(job, call, child)
        finally:
            if child is not None:
                self._children.give_back(child)

    async def _run_timed(self, job: Job, call: Call, child: Child | None) -> Outcome:
        task = job.task
        timer = None
        if self.is_tracing:
            start_span(job)
        self._log.started(job)
        job.started_at = time.monotonic()
        if task.run_timeout_ms:  # the cluster enforces the timeout too, but may be unreachable
            job.deadline = job.started_at + task.run_timeout_ms / 1000
            timer = asyncio.get_running_loop().call_later(task.run_timeout_ms / 1000, job.time_out)
        if task.heartbeat_timeout_ms:
            self._keeper.announce(deadline=math.inf, needs_heartbeats=True)
        try:
            if child is not None:
                return await self._run_in_child(job, call, child)
            if inspect.iscoroutinefunction(call.function.function):
                return await self._run_on_loop(job, call)
            return await self._run_in_thread(job, call)
        finally:
            job.seconds = time.monotonic() - job.started_at
            if timer is not None:
                timer.cancel()

    async def _run_in_child(self, job: Job, call: Call, child: Child) -> Outcome:
        """Run the function in a child process. After a timeout, it gets KILL_SECONDS to clean up."""
        if job.task.is_workflow:  # a workflow resumes in its next attempt, so it has nothing to clean up
            return await child.run(call, job.note_outage, self._stopping)
        calling = asyncio.create_task(child.run(call, job.note_outage))
        try:
            return await asyncio.shield(calling)
        except asyncio.CancelledError:
            if not job.has_timed_out:
                raise
            child.interrupt()
            await asyncio.wait([calling], timeout=KILL_SECONDS)
            outcome = calling.result() if calling.done() else None
            if isinstance(outcome, Failure):  # its traceback shows where the function was when it was stopped
                return replace(job.timeout_failure(), traceback=outcome.traceback)
            raise
        finally:
            calling.cancel()

    async def _run_on_loop(self, job: Job, call: Call) -> Outcome:
        """Run a coroutine function in a task of its own, which can be abandoned if it ignores its cancellation."""

        def forget(_: object) -> None:
            del self._on_loop[call.attempt]
            self.abandoned.discard(call.attempt)

        self._keeper.announce(job.deadline, needs_heartbeats=False)
        self._on_loop[call.attempt] = job
        calling = asyncio.create_task(call.run_async())
        calling.add_done_callback(forget)
        try:
            return await asyncio.shield(calling)
        except asyncio.CancelledError:
            call.attempt.is_cancelled = True
            if calling.cancel():
                self.abandoned.add(call.attempt)  # `forget` removes it again when the coroutine ends
                await asyncio.wait([calling], timeout=CANCEL_SECONDS)
            has_outcome = calling.done() and not calling.cancelled()
            if job.stopped is None or not has_outcome:
                raise

            outcome = calling.result()
            if isinstance(outcome, Success):
                return outcome
            # The traceback shows where the function was when it was stopped.
            return replace(job.stopped, traceback=outcome.traceback)

    async def _run_in_thread(self, job: Job, call: Call) -> Outcome:
        """Run an ordinary function in a thread. If the attempt is stopped, the thread is abandoned."""
        loop = asyncio.get_running_loop()
        attempt = call.attempt
        context = copy_context()
        future: asyncio.Future[Outcome] = loop.create_future()
        limit = TimeLimit() if job.task.run_timeout_ms else None
        attempt._time_limit = limit

        def run() -> "Callable[[], None]":  # quoted, so that the annotation is not evaluated for each task
            outcome = NOT_STARTED if attempt.is_cancelled else context.run(call.run)
            if limit is not None and limit.has_expired:
                # The exception may have left a connection or other thread-local state half changed.
                close_connections()
                self._threads.retire()
            self.in_threads.discard(attempt)
            return partial(_call_on_loop, loop, finish, outcome)

        def finish(outcome: Outcome) -> None:
            self.abandoned.discard(attempt)
            if not future.cancelled():
                future.set_result(outcome)

        self.in_threads.add(attempt)
        try:
            self._threads.start(run)
        except BaseException:
            self.in_threads.discard(attempt)
            raise
        try:
            return await future
        except BaseException:
            attempt.is_cancelled = True
            if attempt in self.in_threads:
                self.abandoned.add(attempt)
                if limit is not None:  # the time limit also applies to an attempt that was stopped before its deadline
                    loop.call_later(job.deadline + CANCEL_SECONDS - time.monotonic(), limit.expire)
            raise

    @contextmanager
    def interrupting(self) -> Iterator[None]:
        """Install the signal handler that interrupts a coroutine which blocks the event loop beyond its `run_timeout`.
        The keeper process sends the signal.
        """

        def interrupt(*_: object) -> None:
            attempt = running.get(None)
            if attempt is None or asyncio.current_task() is None:
                return
            job = self._on_loop.get(attempt)
            if job is not None and time.monotonic() > job.deadline:
                raise asyncio.CancelledError(f"{job.timeout_failure().error}, and blocked the event loop")

        is_free = signal.getsignal(INTERRUPT_SIGNAL) == signal.SIG_DFL
        if not is_free or threading.current_thread() is not threading.main_thread():
            yield
            return
        signal.signal(INTERRUPT_SIGNAL, interrupt)
        try:
            yield
        finally:
            signal.signal(INTERRUPT_SIGNAL, signal.SIG_DFL)


def _call_on_loop(loop: asyncio.AbstractEventLoop, callback: Callable[[Outcome], None], outcome: Outcome) -> None:
    try:  # noqa: SIM105 -- `suppress` would take three more calls for each task
        loop.call_soon_threadsafe(callback, outcome)
    except RuntimeError:  # the loop is closed
        pass
