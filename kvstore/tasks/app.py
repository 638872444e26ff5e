"""App, which registers task functions and submits tasks, and Handle, which tracks a submitted task."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from types import TracebackType
from typing import Any, Final, Generic, ParamSpec, Protocol, Self, TypedDict, TypeVar, Unpack, cast, final, overload

from kvstore import rpc
from kvstore.client.client import Client
from kvstore.client.errors import DeadlineExceeded
from kvstore.client.tasks import TaskInfo
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.change import Change
from kvstore.tasks.errors import TaskCancelled as TaskCancelled
from kvstore.tasks.errors import TaskFailed as TaskFailed
from kvstore.tasks.function import TaskFunction, TaskOptions
from kvstore.tasks.hooks import Hook, Hooks, is_async

P = ParamSpec("P")
R = TypeVar("R")
H = TypeVar("H", bound=Hook)

POLL_SECONDS: Final = 30.0  # the timeout of each request for a result
GROUP_TASKS: Final = 500  # tasks of a group per request


def group_task_id(last_id: str, number: int) -> str:
    """Return the id of a task in a group. The ids sort in submission order and start with the final task's id."""
    return f"{last_id}/{number:06}"


class ClientOptions(TypedDict, total=False):
    """The options that `App` passes to `Client`."""

    timeout: float
    tls: rpc.ChannelTls | None
    user: str
    password: str


class ScheduleOptions(TypedDict, total=False):
    """The options of `App.schedule`. Give either `cron` or `every`."""

    cron: str  # a cron expression: minute hour day month weekday
    every: float  # an interval in seconds
    time_zone: str  # the time zone of `cron`; the default is UTC
    paused: bool  # create the schedule without starting it
    may_overlap: bool  # submit the task even if the previous run has not finished


@final
class Handle(Generic[R]):
    """A reference to a submitted task."""

    def __init__(self, client: Client, id_: str) -> None:
        self._client = client
        self.id = id_

    async def result(self, timeout: float | None = None) -> R:
        """Wait up to `timeout` seconds for the task to finish, and return its result.

        Raises `TaskFailed`, `TaskCancelled` or `TimeoutError`. It may also raise `Unavailable` during a cluster outage;
        the task is unaffected, so call it again.
        """
        async with asyncio.timeout(timeout):
            while True:
                try:
                    info = await self._client.tasks.get(self.id, wait=True, timeout=POLL_SECONDS)
                except DeadlineExceeded:
                    continue
                if info.state not in ("done", "failed", "cancelled"):
                    continue
                if info.state == "failed":
                    raise TaskFailed(info.error)
                if info.state == "cancelled":
                    raise TaskCancelled(self.id)
                found: Any = json.loads(info.result) if info.result else None
                return cast(R, found)

    async def info(self) -> TaskInfo:
        """Return the task's current state."""
        return await self._client.tasks.get(self.id)

    async def cancel(self) -> str:
        """Cancel the task and return its state, which stays "running" until its worker has stopped it."""
        return await self._client.tasks.cancel(self.id)


@final
class App:
    """A registry of task functions and a connection to the cluster.

    endpoints, options: as for `kvstore.client.Client`.

    The app connects on first use and is then bound to that event loop until `async with` closes the connection.
    """

    def __init__(self, endpoints: str | Sequence[str] = "127.0.0.1:2379", **options: Unpack[ClientOptions]) -> None:
        self.endpoints = endpoints
        self._options = options
        self._client: Client | None = None
        self.functions: dict[str, TaskFunction[..., Any]] = {}
        self.hooks = Hooks()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        client, self._client = self._client, None
        if client is not None:
            await client.close()

    @property
    def client(self) -> Client:
        """The app's `Client`, for any other calls."""
        if self._client is None:
            self._client = Client(self.endpoints, **self._options)
        return self._client

    @overload
    def task(self, function: Callable[P, Awaitable[R]], /) -> TaskFunction[P, R]: ...
    @overload
    def task(self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...
    @overload
    def task(
        self, /, *, name: str = "", isolated: bool = False, in_process: bool = False, **options: Unpack[TaskOptions]
    ) -> "TaskDecorator": ...
    def task(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str = "",
        isolated: bool = False,
        in_process: bool = False,
        **options: Unpack[TaskOptions],
    ) -> Any:
        """Register a task function, as `@app.task` or `@app.task(queue="images", retries=5)`.

        A coroutine function runs on the worker's event loop, and any other function runs in a thread. Arguments and
        results must be JSON-serializable.

        name: the task's name in the store. The default is the function's qualified name.
        isolated: run the function in a child process, for CPU-bound work or work that may have to be killed.
        in_process: the former name of `isolated`.
        options: the task's default `TaskOptions`.
        """

        def register(function: Callable[..., Any]) -> TaskFunction[..., Any]:
            made: TaskFunction[..., Any] = TaskFunction(
                function, name or function.__qualname__, isolated=isolated or in_process, options=options, app=self
            )
            if made.name in self.functions:
                raise ValueError(f"a task named {made.name} is already registered; pass a different name=")
            self.functions[made.name] = made
            return made

        return register if function is None else register(function)

    def around_worker(self, hook: H) -> H:
        """Register a hook that runs on a worker's event loop, around all its work. It may be asynchronous.

        A hook is a generator function with one `yield`, a function that returns a context manager, or a plain function
        that runs beforehand.
        """
        self.hooks.worker.append(hook)
        return hook

    def around_process(self, hook: H) -> H:
        """Register a hook that runs once in each process that runs tasks: the worker and each of its children."""
        if is_async(hook):
            raise TypeError("a process hook cannot be asynchronous; use around_worker")
        self.hooks.process.append(hook)
        return hook

    def around_task(self, hook: H) -> H:
        """Register a hook that runs around each attempt, in the thread and process of the task's function.

        The hook gets the `TaskFunction` and the `Attempt`. It sees the task's exception and may raise another one, but
        cannot suppress it. An asynchronous hook applies only to coroutine functions.
        """
        self.hooks.task.append(hook)
        return hook

    async def submit(self, function: TaskFunction[P, R], *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Submit a task that calls the function with these arguments. The task is durable when this returns."""
        submitted = await self.client.tasks.submit([function.task(*args, **kwargs)])
        return Handle(self.client, submitted.ids[0])

    async def submit_group(
        self, tasks: Sequence[Task], function: TaskFunction[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> Handle[R]:
        """Submit `tasks`, and a final task that calls `function` when all of them are done.

            await app.submit_group([thumbnail.task(name) for name in names], make_album, "summer")

        The function finds their results, in order, in `current().results`. If one of the tasks is dead-lettered, the
        final task fails too; retrying the dead-lettered task resumes the group. A group of 500 or more tasks is
        submitted in several requests, so an error can leave it partly submitted.
        """
        last = function.task(*args, **kwargs)
        last.waits_for = len(tasks)
        for number, task in enumerate(tasks):
            task.id, task.then = group_task_id(last.id, number), last.id
        submitted = await self.client.tasks.submit([last, *tasks[: GROUP_TASKS - 1]])
        last_id = submitted.ids[0]  # differs from last.id if a task in another queue has that id
        for task in tasks:
            task.then = last_id
        for at in range(GROUP_TASKS - 1, len(tasks), GROUP_TASKS):
            await self.client.tasks.submit(tasks[at : at + GROUP_TASKS])
        return Handle(self.client, last_id)

    async def schedule(self, name: str, task: Task, **when: Unpack[ScheduleOptions]) -> None:
        """Create or replace a schedule that submits `task` repeatedly.

            await app.schedule("nightly", report.task("sales"), cron="0 3 * * *", time_zone="Europe/Berlin")

        `client.tasks.delete_schedule` deletes the schedule.
        """
        await self.client.tasks.set_schedule(name, task, **when)

    def handle(self, id_: str) -> Handle[Any]:
        """Return a handle for the task with this id."""
        return Handle(self.client, id_)

    def decode_result(self, name: str, data: bytes) -> Any:
        """Decode the result of the task `name`, as plain JSON if the app has no such function."""
        function = self.functions.get(name)
        return function.decode_result(data) if function else json.loads(data or b"null")

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator["Transaction"]:
        """Collect writes and tasks, and commit them atomically at the end of the block.

            async with app.transaction() as change:
                change.put("orders/7", order)
                change.submit(send_invoice, 7)

        If the block raises an exception, nothing is committed.
        """
        change = Transaction()
        yield change
        if change.tasks:
            submitted = await self.client.tasks.submit(change.tasks, change.request())
            change.succeeded = submitted.txn is None or submitted.txn.succeeded
        else:
            change.succeeded = (await self.client.txn(change.compares, change.operations)).succeeded


class Transaction(Change):
    """The `Change` that `App.transaction` yields."""

    succeeded = False  # set after the block: whether the `when` conditions held and the transaction committed


class TaskDecorator(Protocol):
    """What `App.task(...)` returns."""

    @overload
    def __call__(self, function: Callable[P, Awaitable[R]], /) -> TaskFunction[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...
