"""The worker, which runs assigned tasks and completes each one atomically with its writes.

A worker is identified by a lease, which it keeps through any outage. Its tasks are reassigned only if the lease
expires. When the cluster reports that, the worker stops those tasks and starts again with a new lease.

A `Job` is an attempt that the worker holds. The `Runner` calls its function, and the `Reporter` sends its outcome. The
`Keeper` is a process that renews the lease while a task blocks the event loop.
"""

import asyncio
import inspect
import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, final

from kvstore.client import tracing
from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.client.errors import ClientError, NoSpace, NotFound, Overloaded, QuotaExceeded, SessionExpired, Unavailable
from kvstore.client.logs import Logger
from kvstore.client.recipes.session import Session
from kvstore.client.tasks.work import WorkStream, must_confirm
from kvstore.common.task_rules import CAPACITY_MAX
from kvstore.pb.tasks_pb2 import TaskWorkResponse
from kvstore.tasks.app import App
from kvstore.tasks.attempt.log_context import label_records
from kvstore.tasks.attempt.outcome import STOPPED, Outcome
from kvstore.tasks.hooks import Hook, around, around_async, is_async
from kvstore.tasks.processes.keeper import Keeper
from kvstore.tasks.processes.pool import Children
from kvstore.tasks.worker.job import GIVEN_BACK, NOT_STARTED, Job, ReportLinger
from kvstore.tasks.worker.observers import notify
from kvstore.tasks.worker.reporter import Reporter, put_back
from kvstore.tasks.worker.runner import CANCEL_SECONDS, Runner
from kvstore.tasks.worker.task_log import TaskLog

if TYPE_CHECKING:
    from kvstore.tasks.worker.metrics import Metrics

log = Logger(__name__)

CONCURRENCY: Final = 8
TTL_SECONDS: Final = 10  # the time after which the tasks of an unreachable worker are reassigned
GRACE_SECONDS: Final = 30.0  # the time that running tasks have to finish after `stop`
GIVE_BACK_SECONDS: Final = CANCEL_SECONDS + 2  # the time to release unfinished tasks after the grace period
HEARTBEAT_SECONDS: Final = 0.5
HEARTBEAT_SECONDS_MIN: Final = 0.02
HEARTBEATS_PER_TIMEOUT: Final = 4
BLOCKED_WARNING_SECONDS: Final = 2.0
# If reporting an outcome takes longer than this, the worker tells the cluster to stop enforcing `run_timeout`.
STALL_SECONDS: Final = 0.05
POLL_SECONDS: Final = 0.1  # how often `until_empty` checks the queues
# `until_empty` waits for this many empty polls in a row, since a failed group's final task is updated with a delay.
EMPTY_POLLS: Final = 3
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
        _check_count("concurrency", concurrency, minimum=1)
        _check_count("prefetch", prefetch, minimum=0)
        self._app = app
        self._queues = _queue_names(app, queues)
        self._concurrency = concurrency
        self._prefetch = prefetch
        self._ttl = math.ceil(duration_ms("ttl", ttl) / 1000)
        self._grace = grace.total_seconds() if isinstance(grace, timedelta) else grace
        self._until_empty = until_empty
        # By queue: the number of dead-lettered, waiting and delayed tasks at the last poll.
        self._leftover_counts: dict[str, int] = {}
        self._must_sync_schedules = sync_schedules and bool(app.name)
        self._stopping = asyncio.Event()
        self._jobs: dict[int, Job] = {}  # by fencing token
        self._job_handlers: set[asyncio.Task[None]] = set()  # one for each job
        self._last_heartbeat_at = 0.0  # the monotonic time of the last heartbeat
        self._outage_since: float | None = None
        task_log = TaskLog(task_logger)
        self._children = Children(
            app,
            runs_plain_functions=isolated,
            max_tasks=max_tasks_per_child,
            max_memory=max_memory_per_child,
            initializer=child_initializer,
            entry_point=entry_point,
        )
        self._keeper = Keeper(app, self._queues)
        self._runner = Runner(app, concurrency, self._children, self._keeper, task_log, self._stopping)
        self._reporter = Reporter(task_log)
        self._outcome_hooks: list[Hook] = []
        self._metrics = self._new_metrics(metrics_address) if metrics_address else None

    def _new_metrics(self, address: str) -> "Metrics":
        from kvstore.tasks.worker.metrics import Metrics

        def problem() -> str:
            return f"{self.abandoned} task functions hang" if self.abandoned >= ABANDONED_MAX else ""

        gauges: dict[tuple[str, str], Callable[[], float]] = {
            ("slots", "The worker's concurrency."): lambda: self._concurrency,
            ("busy_slots", "Slots in which an attempt runs."): lambda: self._runner.running,
            ("abandoned_functions", "Functions that still run although their attempt is over."): lambda: self.abandoned,
        }
        return Metrics(address, self._app.functions, self._queues, gauges, problem)

    @property
    def is_stopping(self) -> bool:
        """Whether `stop` was called."""
        return self._stopping.is_set()

    @property
    def has_running_threads(self) -> bool:
        """Whether task functions are still running in threads. Python waits for them before it exits."""
        return bool(self._runner.in_threads)

    has_given_up = has_running_threads  # the former name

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
        self._warn_of_skipped_hooks()
        serving = nullcontext() if self._metrics is None else self._metrics.serving()
        with serving, around(self._app.hooks.process), self._runner.interrupting():
            async with around_async(self._app.hooks.worker):
                log.info("worker started", queues=self._queues, concurrency=self._concurrency)
                self._warn_of_ineffective_options()
                try:
                    while not self.is_stopping:
                        await self._run_session()
                finally:
                    self._keeper.close()
                    await self._runner.close()

    def _warn_of_skipped_hooks(self) -> None:
        functions = self._app.functions
        plain = [name for name, task in functions.items() if not inspect.iscoroutinefunction(task.function)]
        if plain and any(map(is_async, self._app.hooks.task)):
            log.warning("asynchronous task hooks do not run around plain functions; use a plain hook", functions=plain)

    def _warn_of_ineffective_options(self) -> None:
        declared = {function.queue for function in self._app.functions.values()}
        for queue in self._queues:
            if "*" in queue and queue not in declared:
                log.warning("a queue's name is not a pattern; list each queue", queue=queue)
        if self._children.has_unused_limits:
            log.warning("the limits per child have no effect, because no function runs in a child; add --isolated")

    async def _run_session(self) -> None:
        try:
            if self._must_sync_schedules:
                await self._sync_schedules()
            async with Session(self._app.client, self._ttl, outlasts_outages=True) as session:
                await self._serve(session)
        except (SessionExpired, NotFound):
            log.warning("worker lease expired; its tasks were reassigned")
        except (Unavailable, Overloaded) as error:
            self._note_outage(error)
            await asyncio.sleep(RETRY_SECONDS)

    def _note_outage(self, error: ClientError | None) -> None:
        """Log the start of an outage, or its end if `error` is None. Each is logged only once."""
        if error is not None and self._outage_since is None:
            self._outage_since = time.monotonic()
            log.warning("cluster is unreachable; retrying", reason=error.message)
        elif error is None and self._outage_since is not None:
            log.info("cluster is reachable again", seconds=round(time.monotonic() - self._outage_since, 1))
            self._outage_since = None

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
        stream = self._app.client.tasks.work(session.lease, self._queues, self._capacity(), reports_starts=True)
        stream.set_prefetch(self._prefetch)
        stream.resumption.on_outage = self._note_outage
        duties = [
            self._send_heartbeats(stream),
            self._read(session, stream),
            self._drain(stream),
            _raise_when_expired(session),
        ]
        tasks = [asyncio.create_task(duty) for duty in duties]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()  # raises the error of the duty that has ended, if it has one
        finally:
            self._keeper.lease = 0  # there is nothing left to renew
            for job in self._jobs.values():
                job.stopped = None  # tells `_execute` that this cancellation is not to be reported
            await _cancel([*tasks, *self._job_handlers])
            self._jobs.clear()

    def _capacity(self) -> int:
        if self.is_stopping or self.abandoned >= ABANDONED_MAX:
            return 0
        return self._concurrency + self._prefetch

    def _registration(self) -> tuple[list[str], int]:
        """Return the queues to take tasks from, and the number of attempts to hold.

        A job is *held back* while the cluster refuses its outcome, because of a rate limit or a lack of space. Such a
        job must not stop the other queues, so it uses up no capacity. To bound the number of these jobs, a queue is
        left out while it has enough of them to fill the worker.
        """
        capacity = self._capacity()
        held_back = Counter([job.task.queue for job in self._jobs.values() if job.is_held_back])
        queues = [queue for queue in self._queues if held_back[queue] < capacity]
        if not queues:
            return self._queues, 0
        return queues, min(capacity + held_back.total(), CAPACITY_MAX)

    async def _send_heartbeats(self, stream: WorkStream) -> None:
        """Regularly notify the keeper, send heartbeats, update the capacity, and warn if the loop was blocked."""
        registered = self._queues, self._capacity()
        while True:
            self._keeper.pulse(self._runner.loop_deadline)
            if self._jobs:
                self._send_heartbeat(stream)
            if registered != self._registration() and not self.is_stopping:
                registered = self._registration()
                queues, capacity = registered
                stream.set_capacity(capacity, queues)
                if not self._capacity():  # the worker is not stopping, so ABANDONED_MAX is reached
                    log.error("too many task functions hang; taking no tasks until some return", count=self.abandoned)

            due = time.monotonic() + HEARTBEAT_SECONDS
            await asyncio.sleep(HEARTBEAT_SECONDS)
            late = time.monotonic() - due
            if late > BLOCKED_WARNING_SECONDS:
                log.warning("worker was blocked; run CPU-bound or blocking tasks isolated", seconds=round(late, 1))

    def _send_heartbeat(self, stream: WorkStream) -> None:
        progress = {}
        stalled = []  # the attempts whose `run_timeout` the cluster must not enforce
        for token, job in self._jobs.items():
            progress[token] = job.progress
            job.progress = ""
            waits_for_cluster = job.is_reporting or job.has_met_outage
            if waits_for_cluster and job.deadline < math.inf:
                stalled.append(token)
        stream.beat(progress, stalled)
        self._last_heartbeat_at = time.monotonic()

    def _send_extra_heartbeats(self, stream: WorkStream, job: Job) -> None:
        """Send additional heartbeats while the worker holds a job whose `heartbeat_timeout` needs them."""
        seconds = job.task.heartbeat_timeout_ms / 1000 / HEARTBEATS_PER_TIMEOUT
        if 0 < seconds < HEARTBEAT_SECONDS and self._jobs.get(job.assigned.token) is job:
            seconds = max(seconds, HEARTBEAT_SECONDS_MIN)
            if time.monotonic() - self._last_heartbeat_at > seconds / 2:  # one heartbeat serves all jobs
                self._send_heartbeat(stream)
            asyncio.get_running_loop().call_later(seconds, self._send_extra_heartbeats, stream, job)

    async def _drain(self, stream: WorkStream) -> None:
        """Wait for `stop`, let the running attempts finish, and put the others back."""
        if self._until_empty:
            await self._stop_when_empty()
        await self._stopping.wait()
        stream.set_capacity(0)
        for job in self._jobs.values():
            if not job.started_at:
                job.stop(GIVEN_BACK)
        if self._job_handlers:
            log.info("waiting for running tasks to finish", tasks=len(self._job_handlers))
            await asyncio.wait(self._job_handlers, timeout=self._grace)
        for job in self._jobs.values():
            job.stop(GIVEN_BACK)
        if self._job_handlers:
            await asyncio.wait(self._job_handlers, timeout=GIVE_BACK_SECONDS)

    async def _stop_when_empty(self) -> None:
        empty_polls = 0
        while empty_polls < EMPTY_POLLS and not self.is_stopping:
            await asyncio.sleep(POLL_SECONDS)
            if self._jobs or await self._has_backlog():
                empty_polls = 0
            else:
                empty_polls += 1

        if empty_polls == EMPTY_POLLS and any(self._leftover_counts.values()):
            log.warning("stopping although the queues have dead letters or paused tasks", counts=self._leftover_counts)
        self.stop()

    async def _has_backlog(self) -> bool:
        """Poll the queues, update `_leftover_counts`, and return whether work is left. An outage counts as work."""
        try:
            queues = await self._app.client.tasks.queues(*self._queues)
        except (Unavailable, Overloaded):
            return True

        self._leftover_counts = {queue.name: queue.dead + queue.waiting + queue.delayed for queue in queues}
        if any(queue.running for queue in queues):
            return True
        return any(queue.waiting or queue.delayed for queue in queues if not queue.paused)

    async def _read(self, session: Session, stream: WorkStream) -> None:
        async for message in stream:
            self._dispatch(session, stream, message)

    def _dispatch(self, session: Session, stream: WorkStream, message: TaskWorkResponse) -> None:
        """Start a job for each new assignment in the message, and stop the jobs that it cancels."""
        create_task = asyncio.get_running_loop().create_task
        stopped = GIVEN_BACK if self.is_stopping else None
        linger = ReportLinger()
        client = self._app.client
        # A program may set a tracer provider or add a hook at any time. Looking once per batch keeps short tasks cheap.
        self._runner.is_tracing = tracing.tracer() is not None
        self._outcome_hooks = [*self._app.hooks.outcome]
        if self._metrics is not None:
            self._outcome_hooks.append(self._metrics.observe)

        for assigned in message.attempts:
            token = assigned.token
            if token in self._jobs:  # assignments are resent after a reconnect
                continue
            job = Job(client, assigned, assigned.task, must_confirm(assigned), stopped=stopped)
            self._jobs[token] = job
            # Batching delays the report. If the cluster has recorded the attempt's start, a crash during that delay
            # would use up a retry, so such attempts are not batched.
            if not job.must_confirm:
                job.linger = linger
                linger.running += 1
            task = create_task(self._handle(session, stream, job))
            self._job_handlers.add(task)
            task.add_done_callback(self._job_handlers.discard)
            if job.task.heartbeat_timeout_ms:
                self._send_extra_heartbeats(stream, job)

        for token in message.cancelled:
            if token in self._jobs:
                _stop_cancelled(self._jobs[token])

    async def _handle(self, session: Session, stream: WorkStream, job: Job) -> None:
        """Run a job, report its outcome, and notify the outcome hooks."""
        stall_timer = None
        if job.task.run_timeout_ms:
            # A heartbeat without progress texts, which asks the cluster not to enforce this attempt's timeout.
            job.report_stall = partial(
                asyncio.get_running_loop().call_soon_threadsafe, stream.beat, {}, [job.assigned.token]
            )
        try:
            outcome = job.stopped or await self._execute(session, stream, job)  # it may be stopped before it starts
            if job.linger is not None:
                await job.linger.finished()
            if job.deadline < math.inf:
                job.is_reporting = True
                stall_timer = asyncio.get_running_loop().call_later(STALL_SECONDS, job.report_stall)
            await self._reporter.report(session, job, outcome)
        finally:
            if stall_timer is not None:
                stall_timer.cancel()
            del self._jobs[job.assigned.token]
            if self._outcome_hooks or job.span is not None:
                notify(self._outcome_hooks, job)
            # The call refers back to the job, and that cycle would keep the payload until a garbage collection.
            job.call = None

    async def _execute(self, session: Session, stream: WorkStream, job: Job) -> Outcome:
        name = job.task.name
        functions = self._app.functions
        if name not in functions:
            known = ", ".join(sorted(functions))
            return put_back(job, f"this worker has no task named {name!r}; registered tasks: {known}")
        task = job.runs_in = asyncio.current_task()
        assert task is not None
        try:
            return await self._runner.run(job, functions[name], session, stream)
        except asyncio.CancelledError:
            if job.stopped is None:
                raise
            return job.stopped
        except Exception as error:  # for example, the system cannot start another thread or process
            return put_back(job, f"the worker could not run the attempt: {error!r}")
        finally:
            job.runs_in = None
            task.uncancel()  # `Job.stop` may have cancelled this task, which must still send the report


def _check_count(option: str, count: object, *, minimum: int) -> None:
    if not isinstance(count, int) or count < minimum:
        raise InvalidOption(f"{option} must be a whole number of at least {minimum}, not {count!r}")


def _queue_names(app: App, queues: Sequence[str]) -> list[str]:
    if isinstance(queues, str):  # otherwise each letter would count as a queue
        queues = [name.strip() for name in queues.split(",") if name.strip()]
    names = list(queues)
    if not names:
        names = sorted({function.queue for function in app.functions.values()})
    return names or ["default"]


def _stop_cancelled(job: Job) -> None:
    # The cluster's timer starts before ours, so treat a cancellation near the deadline as a run timeout.
    if time.monotonic() > job.deadline - HEARTBEAT_SECONDS:
        job.time_out()
    elif job.started_at:
        job.stop(STOPPED)
    else:
        job.stop(NOT_STARTED)


async def _raise_when_expired(session: Session) -> None:
    await session.lost()
    raise SessionExpired("the worker's lease has expired")


async def _cancel(tasks: "list[asyncio.Task[Any]]") -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
