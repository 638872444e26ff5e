"""The worker, which runs assigned tasks and completes each one atomically with its writes.

A worker is identified by a lease, which it keeps through any outage. Its tasks are reassigned only if the lease
expires. When the cluster reports that, the worker stops those tasks and starts again with a new lease.

The parts of a worker:

    Registration   tells the cluster how many attempts to assign, and from which queues
    Dispatcher     makes a `Job` of each assigned attempt, and stops the jobs that must end early
    Executor       has the `Runner` run a job, and the `Reporter` send its outcome
    Runner         calls the task functions: on the event loop, in threads or in `Children` (processes)
    Heartbeats     tells the cluster that the jobs are alive
    Keeper         a process that renews the lease while a task blocks the event loop
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, final

from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.durations import Duration, duration_ms
from kvstore.client.errors import NoSpace, NotFound, Overloaded, QuotaExceeded, SessionExpired
from kvstore.client.logs import Logger
from kvstore.client.recipes.session import Session
from kvstore.client.tasks.work import WorkStream
from kvstore.tasks.app import App
from kvstore.tasks.attempt.log_context import label_records
from kvstore.tasks.hooks import around, around_async
from kvstore.tasks.processes.keeper import Keeper
from kvstore.tasks.processes.pool import Children
from kvstore.tasks.worker.dispatcher import Dispatcher
from kvstore.tasks.worker.executor import Executor
from kvstore.tasks.worker.heartbeats import Heartbeats
from kvstore.tasks.worker.job import Job
from kvstore.tasks.worker.options import check_count, check_hooks, queue_names, warn_of_ineffective_options
from kvstore.tasks.worker.registration import Registration
from kvstore.tasks.worker.reporter import Reporter
from kvstore.tasks.worker.runner import Runner
from kvstore.tasks.worker.task_log import OutageLog, TaskLog
from kvstore.tasks.worker.until_empty import EmptyQueueWatcher

if TYPE_CHECKING:
    from kvstore.tasks.worker.metrics import Metrics

log = Logger(__name__)

CONCURRENCY: Final = 8
TTL_SECONDS: Final = 10  # the time after which the tasks of an unreachable worker are reassigned
GRACE_SECONDS: Final = 30.0  # the time that running tasks have to finish after `stop`
HEARTBEAT_SECONDS: Final = 0.5
RETRY_SECONDS: Final = 1.0
ABANDONED_MAX: Final = 100  # stop taking tasks while this many abandoned functions are still running


@final
class Worker:
    """Runs an app's tasks. `kvstore worker` is its command-line form.

    queues: the queues to take tasks from. The default is the queues of the app's functions.
    concurrency: the maximum number of tasks that run at the same time.
    ttl: the seconds after which the tasks of an unreachable worker are reassigned.
    grace: the seconds that running tasks have to finish after `stop`.
    prefetch: the number of extra tasks to hold, so that the next one can start while a completion is being committed.
    isolated: run all plain functions in child processes. Coroutine functions and workflows are not affected.
    max_tasks_per_child, max_memory_per_child: replace a child process after it has run this many attempts, or when it
        has this many resident bytes after an attempt. 0 means no limit.
    child_initializer: a picklable function that each child process calls before it imports the app.
    entry_point: a picklable function that returns the app. A child process calls it if `isolated` is set, or if it
        cannot import its task's function.
    task_logger: the structlog logger for the start and the completion of each attempt.
    until_empty: stop when the queues have no running task, and no waiting or delayed one unless they are paused.
    sync_schedules: call `App.sync_schedules` at the start, if the app has a name.
    metrics_address: the HOST:PORT at which to serve Prometheus metrics (/metrics) and a liveness probe (/livez).
    """

    def __init__(
        self,
        app: App,
        queues: Sequence[str] = (),
        *,
        concurrency: int = CONCURRENCY,
        ttl: Duration = TTL_SECONDS,
        grace: Duration = GRACE_SECONDS,
        prefetch: int = 0,
        isolated: bool = False,
        max_tasks_per_child: int = 0,
        max_memory_per_child: int = 0,
        child_initializer: Callable[[], object] | None = None,
        entry_point: Callable[[], App] | None = None,
        task_logger: Any = None,
        until_empty: bool = False,
        sync_schedules: bool = True,
        metrics_address: str = "",
    ) -> None:
        check_count("concurrency", concurrency, minimum=1)
        check_count("prefetch", prefetch, minimum=0)
        self._app = app
        self._queues = queue_names(app, queues)
        self._concurrency = concurrency
        self._prefetch = prefetch
        self._ttl = math.ceil(duration_ms("ttl", ttl) / 1000)
        self._grace = grace.total_seconds() if isinstance(grace, timedelta) else grace
        self._until_empty = until_empty
        self._must_sync_schedules = sync_schedules and bool(app.name)

        self._stopping = asyncio.Event()
        self._jobs: dict[int, Job] = {}  # by fencing token; shared by the parts below
        self._outage_log = OutageLog()

        # The parts that run functions
        task_log = TaskLog(task_logger)
        self._children = Children(
            app,
            runs_plain_functions=isolated,
            max_tasks=max_tasks_per_child,
            max_memory=max_memory_per_child,
            initializer=child_initializer,
            entry_point=entry_point,
        )
        self._keeper = Keeper(lambda: (app.endpoints, app._options), self._queues)
        self._runner = Runner(app, concurrency, self._children, self._keeper, task_log, self._stopping)
        self._metrics = self._new_metrics(metrics_address) if metrics_address else None

        # The parts that talk to the cluster
        self._registration = Registration(
            self._queues,
            self._jobs,
            self._runner,
            self._stopping,
            jobs_max=concurrency + prefetch,
            abandoned_max=ABANDONED_MAX,
        )
        self._heartbeats = Heartbeats(self._jobs, self._runner, self._keeper, self._registration, HEARTBEAT_SECONDS)
        executor = Executor(app, self._jobs, self._runner, Reporter(task_log), self._metrics)
        self._dispatcher = Dispatcher(app, self._jobs, executor, self._heartbeats, self._stopping)

    def _new_metrics(self, address: str) -> Metrics:
        from kvstore.tasks.worker.metrics import Metrics  # most workers do not need its HTTP server

        def liveness_problem() -> str:
            return f"{self.abandoned} task functions hang" if self.abandoned >= ABANDONED_MAX else ""

        # Each gauge's name and description, and the function that reads it.
        gauges: dict[tuple[str, str], Callable[[], float]] = {
            ("slots", "The worker's concurrency."): lambda: self._concurrency,
            ("busy_slots", "Slots in which an attempt runs."): lambda: self._runner.busy_slots,
            ("abandoned_functions", "Functions that still run although their attempt is over."): lambda: self.abandoned,
        }
        return Metrics(address, self._app.functions, self._queues, gauges, liveness_problem)

    @property
    def is_stopping(self) -> bool:
        """Whether `stop` was called."""
        return self._stopping.is_set()

    @property
    def has_running_threads(self) -> bool:
        """Whether task functions are still running in threads. Python waits for them before it exits."""
        return bool(self._runner.thread_calls.running)

    @property
    def abandoned(self) -> int:
        """The number of threads and coroutines that are still running although their attempt is over."""
        return len(self._runner.abandoned)

    def stop(self) -> None:
        """Stop taking tasks. `run` returns when the running tasks have finished or the grace period is over."""
        self._stopping.set()

    async def run(self) -> None:
        """Run tasks until `stop` is called. Raises `ClientError` if the cluster rejects the worker."""
        label_records()
        check_hooks(self._app)
        serving = nullcontext() if self._metrics is None else self._metrics.serving()
        with serving, around(self._app.hooks.process), self._runner.loop_calls.interrupting():
            async with around_async(self._app.hooks.worker):
                log.info("worker started", queues=self._queues, concurrency=self._concurrency)
                warn_of_ineffective_options(self._app, self._queues, self._children)
                try:
                    while not self.is_stopping:
                        await self._run_session()
                finally:
                    self._keeper.close()
                    await self._runner.close()

    async def _run_session(self) -> None:
        """Take a new lease and work under it. If the lease expires or cannot be granted, return for another try."""
        try:
            if self._must_sync_schedules:
                await self._sync_schedules()
            async with Session(self._app.client, self._ttl, outlasts_outages=True) as session:
                await self._serve(session)
        except SessionExpired, NotFound:
            log.warning("worker lease expired; its tasks were reassigned")
        except (*OUTAGE_ERRORS, Overloaded) as error:
            self._outage_log.note(error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _sync_schedules(self) -> None:
        try:
            deleted = await self._app.sync_schedules()
            log.info("schedules synchronized", app=self._app.name, deleted=deleted)
            self._must_sync_schedules = False
        except (NoSpace, QuotaExceeded) as error:  # start anyway, because the worker is needed to free the space
            log.error("could not store the app's schedules", reason=error.message)

    async def _serve(self, session: Session) -> None:
        """Run tasks under the session's lease, until it is lost or the worker has stopped."""
        self._keeper.lease = session.lease
        capacity = self._registration.capacity()
        stream = self._app.client.tasks.work(session.lease, self._queues, capacity, reports_starts=True)
        stream.set_prefetch(self._prefetch)
        stream._registration.supplies_limits = True
        stream._held = self._jobs
        stream.resumption.on_outage = self._outage_log.note

        # These run side by side, and the first one to end closes the session.
        duties = [
            self._heartbeats.run(stream),
            self._read_assignments(session, stream),
            self._drain_when_stopped(stream),
            _raise_when_expired(session),
        ]
        tasks = [asyncio.create_task(duty) for duty in duties]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()  # raises the error of the duty that has ended, if it has one
        finally:
            self._keeper.lease = 0  # there is nothing left to renew
            for task in tasks:
                task.cancel()
            handlers = self._dispatcher.cancel_without_reports()
            await asyncio.gather(*tasks, *handlers, return_exceptions=True)
            self._jobs.clear()

    async def _read_assignments(self, session: Session, stream: WorkStream) -> None:
        async for message in stream:
            self._dispatcher.dispatch(session, stream, message)

    async def _drain_when_stopped(self, stream: WorkStream) -> None:
        if self._until_empty:
            await EmptyQueueWatcher(self._app, self._queues, self._jobs, self._stopping).wait()
            self.stop()
        await self._stopping.wait()
        stream.set_capacity(0)
        await self._dispatcher.drain(self._grace)


async def _raise_when_expired(session: Session) -> None:
    await session.lost()
    raise SessionExpired("the worker's lease has expired")
