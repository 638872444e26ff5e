"""The worker, which runs assigned tasks and completes each one atomically with its writes.

A worker is identified by a lease. If the lease is lost, its tasks have been reassigned, so the worker cancels them and
starts again with a new lease.
"""

import asyncio
import inspect
import json
import traceback
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from itertools import count
from typing import Any, Final, final

import structlog

from kvstore.client.errors import (
    ClientError,
    NotFound,
    PermissionDenied,
    PreconditionFailed,
    SessionExpired,
    Unavailable,
)
from kvstore.client.session import Session
from kvstore.client.tasks import WorkStream
from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_ids import asked_id
from kvstore.pb.tasks_pb2 import Task, TaskAttempt, TaskWorkResponse
from kvstore.tasks.app import App, group_task_id
from kvstore.tasks.change import Attempt, running
from kvstore.tasks.child import Child, ChildFailed
from kvstore.tasks.function import TaskFunction, arguments, encode_result

log = structlog.get_logger(__name__)

CONCURRENCY: Final = 8
TTL_SECONDS: Final = 10  # until the tasks of an unreachable worker are reassigned
GRACE_SECONDS: Final = 30.0  # for running tasks to finish after `stop`
HEARTBEAT_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 1.0
ERROR_LENGTH_MAX: Final = 4000
RESULTS_MAX: Final = 1000  # group results per request


@final
class Worker:
    """Runs an app's tasks. `kvstore worker` is its command-line form.

    queues: the queues to take tasks from. The default is the queues of the app's functions.
    concurrency: the maximum number of tasks that run at the same time.
    ttl: the seconds after which the tasks of an unreachable worker are reassigned.
    grace: the seconds that running tasks have to finish after `stop`.
    prefetch: the number of extra tasks to hold, so that the next one can start while a completion is being committed.
    """

    def __init__(
        self,
        app: App,
        queues: Sequence[str] = (),
        *,
        concurrency: int = CONCURRENCY,
        ttl: int = TTL_SECONDS,
        grace: float = GRACE_SECONDS,
        prefetch: int = 0,
    ) -> None:
        self._app = app
        self._queues = list(queues) or sorted({one.queue for one in app.functions.values()}) or ["default"]
        self._concurrency = concurrency
        self._prefetch = prefetch
        self._slots = asyncio.Semaphore(concurrency)
        self._ttl = ttl
        self._grace = grace
        self._threads = ThreadPoolExecutor(concurrency, thread_name_prefix="task")
        self._in_threads: set[Future[Any]] = set()
        self._idle_children: list[Child] = []  # reused for isolated tasks
        self._stopping = asyncio.Event()
        self._running: dict[int, asyncio.Task[None]] = {}  # by token
        self._calls: dict[int, asyncio.Task[bytes]] = {}  # by token: functions that have not returned
        self._progress: dict[int, str] = {}  # by token: progress not yet reported

    @property
    def is_stopping(self) -> bool:
        """Whether `stop` was called."""
        return self._stopping.is_set()

    @property
    def has_running_threads(self) -> bool:
        """Whether task functions are still running in threads. Python waits for them before it exits."""
        return bool(self._in_threads)

    has_given_up = has_running_threads  # the former name

    def stop(self) -> None:
        """Stop taking tasks. `run` returns when the running tasks have finished or the grace period is over."""
        self._stopping.set()

    async def run(self) -> None:
        """Run tasks until `stop` is called. Raises `ClientError` if the cluster rejects the worker."""
        log.info("worker started", queues=self._queues, concurrency=self._concurrency)
        try:
            while not self._stopping.is_set():
                try:
                    async with Session(self._app.client, self._ttl) as session:
                        await self._serve(session)
                except (SessionExpired, NotFound):
                    log.warning("worker lease expired; its tasks were reassigned")
                except Unavailable as error:
                    log.warning("cluster is unreachable; retrying", reason=error.message)
                    await asyncio.sleep(RETRY_SECONDS)
        finally:
            for child in self._idle_children:
                child.kill()
            self._threads.shutdown(wait=False, cancel_futures=True)

    async def _serve(self, session: Session) -> None:
        """Run tasks under the session's lease, until it is lost or the worker stops."""
        stream = self._app.client.tasks.work(session.lease, self._queues, self._concurrency + self._prefetch)
        reading = asyncio.create_task(self._read(session, stream))
        beating = asyncio.create_task(self._send_heartbeats(stream))
        stopping = asyncio.create_task(self._stopping.wait())
        lost = asyncio.create_task(session.lost())
        try:
            await asyncio.wait([reading, stopping, lost], return_when=asyncio.FIRST_COMPLETED)
            if reading.done():
                reading.result()
            if lost.done():
                raise SessionExpired("the worker's lease has expired")
            stream.set_capacity(0)
            if self._running:
                log.info("waiting for running tasks to finish", tasks=len(self._running))
                await asyncio.wait([*self._running.values()], timeout=self._grace)
        finally:
            await _cancel([reading, beating, stopping, lost, *self._running.values(), *self._calls.values()])

    async def _read(self, session: Session, stream: WorkStream) -> None:
        async for message in stream:
            self._dispatch(session, message)

    def _dispatch(self, session: Session, message: TaskWorkResponse) -> None:
        for attempt in message.attempts:
            if attempt.token not in self._running:  # assignments are resent after a reconnect
                task = asyncio.create_task(self._run(session, attempt, *self._start_call(attempt)))
                self._running[attempt.token] = task
                task.add_done_callback(lambda _, token=attempt.token: self._finished(token))  # type: ignore[misc]
        for token in message.cancelled:
            if token in self._calls:  # an attempt that is already completing is not cancelled
                self._calls[token].cancel()

    def _finished(self, token: int) -> None:
        del self._running[token]
        self._progress.pop(token, None)

    async def _send_heartbeats(self, stream: WorkStream) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_SECONDS)
            if self._running:
                progress, self._progress = self._progress, {}
                stream.beat({token: progress.get(token, "") for token in self._running})

    # One attempt

    def _start_call(self, assigned: TaskAttempt) -> "tuple[Attempt, asyncio.Task[bytes]]":
        """Start the function in its own asyncio task, so that cancelling it does not cancel the outcome's report."""
        task, token = assigned.task, assigned.token
        attempt = Attempt(task.id, assigned.number, lambda text: self._progress.__setitem__(token, text), token=token)
        call = self._calls[token] = asyncio.create_task(self._call_when_free(task, attempt))
        call.add_done_callback(lambda _: self._calls.pop(token))
        return attempt, call

    async def _run(
        self, session: Session, assigned: TaskAttempt, attempt: Attempt, call: "asyncio.Task[bytes]"
    ) -> None:
        task, token, tasks = assigned.task, assigned.token, self._app.client.tasks
        error, is_released = "", False
        try:
            result = await call
        except asyncio.CancelledError:
            attempt.is_cancelled = True
            error, is_released = "the attempt was stopped", self._stopping.is_set()
        except ChildFailed as failure:
            error = str(failure)
        except Exception:  # any exception fails the attempt and is reported
            error = traceback.format_exc()
        if not error:
            request = attempt.request()
            try:
                outcome = await session.retry(lambda: tasks.complete(task.id, token, result, request, attempt.tasks))
                if outcome.completed:
                    return
                error = "a condition of the task's transaction was false"
            except (PreconditionFailed, SessionExpired):
                return  # the task was already reassigned
            except ClientError as refused:
                error = f"the cluster rejected the task's completion: {refused.message}"
        log.info("task attempt failed", task=task.id, name=task.name, attempt=assigned.number, error=error[-200:])
        while not session.is_lost:
            try:
                await session.retry(
                    lambda: tasks.fail(
                        task.id, token, error[-ERROR_LENGTH_MAX:], is_released=is_released, is_leaving=is_released
                    )
                )
                return
            except (PreconditionFailed, SessionExpired):
                return
            except ClientError as refused:  # for example, while the cluster has an alarm
                log.warning("could not report task failure", task=task.id, reason=refused.message)
                await asyncio.sleep(RETRY_SECONDS)

    async def _results(self, task: Task) -> list[Any]:
        """Return the results of the other tasks in the task's group."""
        tasks, group = self._app.client.tasks, asked_id(task.id)
        found: dict[str, bytes] = {}
        for prefix in (f"{group}/", QUALIFIED_ID):  # the second prefix covers ids that were taken in other queues
            after = prefix if len(found) < task.waits_for else ""
            while after:
                page, after = await tasks.find(prefix=prefix, after=after, limit=RESULTS_MAX)
                ours = [one for one in page if one.then == task.id and asked_id(one.id).startswith(f"{group}/")]
                found |= {asked_id(one.id): one.result for one in ours}
        if len(found) < task.waits_for:
            # A list omits tasks that the user may not read. NotFound means that the group's tasks have custom ids.
            missing = next(id_ for number in count() if (id_ := group_task_id(group, number)) not in found)
            with suppress(NotFound):
                with suppress(PermissionDenied):
                    await tasks.get(missing)
                raise PermissionError(f"the group's result {missing} is in a queue that this worker may not read")
        return [json.loads(found[id_]) if found[id_] else None for id_ in sorted(found)]

    async def _call_when_free(self, task: Task, attempt: Attempt) -> bytes:
        is_prefetched = self._slots.locked()
        async with self._slots:
            if is_prefetched and self.is_stopping:
                raise asyncio.CancelledError  # release the task to other workers
            return await self._call(task, attempt)

    async def _call(self, task: Task, attempt: Attempt) -> bytes:
        name = task.name
        function = self._app.functions.get(name)
        if function is None:
            raise LookupError(
                f"this worker has no task named {name!r}; registered tasks: {', '.join(sorted(self._app.functions))}"
            )
        args, kwargs = arguments(task.payload)
        if task.waits_for:
            attempt.results = await self._results(task)
        if function.isolated:
            return await self._call_child(function, attempt, args, kwargs)
        running.set(attempt)
        if inspect.iscoroutinefunction(function.function):
            result = await function.function(*args, **kwargs)
        else:
            context = copy_context()
            future = self._threads.submit(context.run, function.function, *args, **kwargs)
            self._in_threads.add(future)
            future.add_done_callback(self._in_threads.discard)
            result = await asyncio.wrap_future(future)
        return encode_result(name, result)

    async def _call_child(self, function: TaskFunction[..., Any], attempt: Attempt, args: Any, kwargs: Any) -> bytes:
        child = self._idle_children.pop() if self._idle_children else Child()
        try:
            result = await child.run(function, attempt, args, kwargs)
        except ChildFailed:
            self._idle_children.append(child)
            raise
        except EOFError:
            child.kill()
            raise ChildFailed("the task's child process exited unexpectedly") from None
        except BaseException:
            child.kill()
            raise
        self._idle_children.append(child)
        return result


async def _cancel(tasks: "list[asyncio.Task[Any]]") -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
