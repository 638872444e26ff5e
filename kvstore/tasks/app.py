"""The functions of a program that workers run, and how the program asks for them."""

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
from kvstore.tasks.function import TaskFunction, TaskOptions

P = ParamSpec("P")
R = TypeVar("R")

ASK_SECONDS: Final = 30.0  # for a result at a time
GROUP_TASKS: Final = 500  # of a group in one request


def group_task_id(last_id: str, number: int) -> str:
    """The ids of a group's tasks sort in their order, and begin with that of its last task."""
    return f"{last_id}/{number:06}"


class ClientOptions(TypedDict, total=False):
    """As Client's."""

    timeout: float
    tls: rpc.ChannelTls | None
    user: str
    password: str


class ScheduleOptions(TypedDict, total=False):
    """One of `cron` and `every` has to be there."""

    cron: str  # minute hour day month weekday
    every: float  # seconds
    time_zone: str  # of `cron`; default UTC
    paused: bool
    may_overlap: bool  # make a task also while the one before has not ended


class TaskFailed(Exception):
    """It has no attempts left. The message is the last error."""


class TaskCancelled(Exception):
    pass


@final
class Handle(Generic[R]):
    """A task that was submitted."""

    def __init__(self, client: Client, id_: str) -> None:
        self._client = client
        self.id = id_

    async def result(self, timeout: float | None = None) -> R:
        """Wait for its end, for at most `timeout` seconds. Raises TaskFailed, TaskCancelled or TimeoutError."""
        async with asyncio.timeout(timeout):
            while True:
                try:
                    info = await self._client.tasks.get(self.id, wait=True, timeout=ASK_SECONDS)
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
        return await self._client.tasks.get(self.id)

    async def cancel(self) -> str:
        """Returns its state: "running" where its worker has been told."""
        return await self._client.tasks.cancel(self.id)


@final
class App:
    """endpoints and options: those of kvstore.client.Client. It connects on first use; `async with` closes it."""

    def __init__(self, endpoints: str | Sequence[str] = "127.0.0.1:2379", **options: Unpack[ClientOptions]) -> None:
        self.endpoints = endpoints
        self._options = options
        self._client: Client | None = None
        self.functions: dict[str, TaskFunction[..., Any]] = {}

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
        """Its connection to the cluster, for anything else."""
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
        """Let workers run a function: `@app.task` or `@app.task(queue="images", retries=5)`.

        An async function runs on the worker's loop, any other one in a thread, or in a process of its own with
        `in_process`: for work that needs a core, or that may have to be killed. Arguments and result must be JSON.
        name: what the task is called in the store; default the function's own name.
        """

        def register(function: Callable[..., Any]) -> TaskFunction[..., Any]:
            made: TaskFunction[..., Any] = TaskFunction(
                function, name or function.__qualname__, isolated=isolated or in_process, options=options
            )
            if made.name in self.functions:
                raise ValueError(f"there are two tasks named {made.name}: give one of them another name=")
            self.functions[made.name] = made
            return made

        return register if function is None else register(function)

    async def submit(self, function: TaskFunction[P, R], *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Let a worker call the function with these arguments. When this returns, the task is safe."""
        submitted = await self.client.tasks.submit([function.task(*args, **kwargs)])
        return Handle(self.client, submitted.ids[0])

    async def submit_group(
        self, tasks: Sequence[Task], function: TaskFunction[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> Handle[R]:
        """Let workers do all the tasks, and call the function when the last of them is done. It finds their results in
        `current().results`, in the order of the tasks.

            await app.submit_group([thumbnail.task(name) for name in names], make_album, "summer")

        When one of them dies, the function's task fails; `kvctl task retry` of the dead one lets it go on.
        """
        last = function.task(*args, **kwargs)
        last.waits_for = len(tasks)
        for number, task in enumerate(tasks):
            task.id, task.then = group_task_id(last.id, number), last.id
        submitted = await self.client.tasks.submit([last, *tasks[: GROUP_TASKS - 1]])
        last_id = submitted.ids[0]  # another one if a task of another queue has taken it
        for task in tasks:
            task.then = last_id
        for at in range(GROUP_TASKS - 1, len(tasks), GROUP_TASKS):
            await self.client.tasks.submit(tasks[at : at + GROUP_TASKS])
        return Handle(self.client, last_id)

    async def schedule(self, name: str, task: Task, **when: Unpack[ScheduleOptions]) -> None:
        """Have a task made again and again, until `client.tasks.delete_schedule`:

        await app.schedule("nightly report", report.task("sales"), cron="0 3 * * *", time_zone="Europe/Berlin")
        """
        await self.client.tasks.set_schedule(name, task, **when)

    def handle(self, id_: str) -> Handle[Any]:
        """Of a task whose id is known."""
        return Handle(self.client, id_)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator["Transaction"]:
        """Keys and tasks in one change, at the end of the block:

        async with app.transaction() as change:
            change.put("orders/7", order)
            change.submit(send_invoice, 7)
        """
        change = Transaction()
        yield change
        if change.tasks:
            submitted = await self.client.tasks.submit(change.tasks, change.request())
            change.succeeded = submitted.txn is None or submitted.txn.succeeded
        else:
            change.succeeded = (await self.client.txn(change.compares, change.operations)).succeeded


class Transaction(Change):
    succeeded = False  # after the block: whether what was asked for by `when` held, and so everything happened


class TaskDecorator(Protocol):
    """What `App.task(...)` returns."""

    @overload
    def __call__(self, function: Callable[P, Awaitable[R]], /) -> TaskFunction[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...
