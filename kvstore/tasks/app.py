"""App, which registers task functions and submits tasks.

`submit` and `submit_group` pass their keyword arguments on to the task, which may have parameters of any name. So their
own parameters are positional-only.
"""

import inspect
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, Protocol, Self, TypedDict, Unpack, cast, final, overload

from kvstore import rpc
from kvstore.client import Client
from kvstore.client.durations import Duration, InvalidOption
from kvstore.client.errors import NotFound
from kvstore.client.task_ids import is_chosen, is_generated
from kvstore.client.tasks.group_ids import enroll
from kvstore.client.tasks.groups import PART_TASKS
from kvstore.common.client_urls import default_endpoints
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks.change import Transaction as Transaction  # noqa: PLC0414 -- the manual names it here
from kvstore.tasks.connections import Connections
from kvstore.tasks.function import TaskFunction, check_registered
from kvstore.tasks.handle import Handle
from kvstore.tasks.hooks import Hook, Hooks, is_async
from kvstore.tasks.options import TaskOptions, task_template
from kvstore.tasks.workflows.function import WorkflowFunction


class ClientOptions(TypedDict, total=False):
    """The options that `App` passes to `Client`."""

    timeout: Duration
    tls: rpc.ChannelTls | None
    user: str
    password: str
    token_file: str | Path | None


class ScheduleOptions(TypedDict, total=False):
    """The options of `App.schedule`. Give either `cron` or `every`."""

    cron: str  # a cron expression: minute hour day month weekday
    every: Duration  # an interval, in seconds or as a `timedelta`
    time_zone: str  # the time zone of `cron`; the default is UTC
    paused: bool  # whether it is paused; by default, an existing schedule stays as it is
    may_overlap: bool  # submit the task even if the previous run has not finished


_SCHEDULE_OPTIONS: Final = frozenset(ScheduleOptions.__annotations__)
_SET_SCHEDULE_OPTIONS: Final = _SCHEDULE_OPTIONS | {"timeout"}  # the timeout of the request that stores the schedule
_DECLARE_SCHEDULE_OPTIONS: Final = _SCHEDULE_OPTIONS - {"paused"}


@final
class App:
    """A registry of task functions and a connection to the cluster.

    endpoints, options: as for `kvstore.client.Client`. Setting `app.endpoints` moves later calls to another cluster.
    name: identifies the app as the owner of the schedules that it declares. It must be unique in the cluster.
    task_defaults: the `TaskOptions` of functions that do not give their own.

    Any event loop, thread or forked process can use the app. Each loop connects on first use, and its connection is
    closed at the end of `async with` or of `asyncio.run`.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        name: str = "",
        task_defaults: TaskOptions | None = None,
        defaults: str | None = None,
        **options: Unpack[ClientOptions],
    ) -> None:
        if defaults not in (None, "0.7"):  # each program in the manual of 0.7 gives that value, which changes nothing
            raise InvalidOption(f"remove defaults={defaults!r:.200}: every app behaves as with defaults='0.7'")
        if not isinstance(name, str):
            raise InvalidOption(f"an app's name must be text, not {name!r:.200}")
        self.name = name
        self.task_defaults = task_defaults or {}
        task_template("", self.task_defaults)  # validates the defaults now, instead of at the first `@app.task`
        self._schedules: dict[str, tuple[Task, ScheduleOptions]] = {}
        self.endpoints = default_endpoints() if endpoints is None else endpoints

        self._options = _checked_client_options(options)
        self._connections = Connections(lambda: self.endpoints, self._options)
        self.functions: dict[str, TaskFunction[..., Any]] = {}
        self.hooks = Hooks()

    async def __aenter__(self) -> Self:
        self._connections.enter()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._connections.leave()

    @property
    def task_defaults(self) -> TaskOptions:
        """The default options. A new value applies only to the functions that are registered later."""
        return self._defaults

    @task_defaults.setter
    def task_defaults(self, options: TaskOptions) -> None:
        self._defaults = cast(TaskOptions, dict(options))

    @property
    def client(self) -> Client:
        """The app's `Client` for the running event loop, for any other calls."""
        return self._connections.client()

    # Registering functions

    @overload
    def task[**P, R](self, function: Callable[P, Awaitable[R]], /) -> TaskFunction[P, R]: ...
    @overload
    def task[**P, R](self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...
    @overload
    def task(self, /, *, name: str = "", isolated: bool = False, **options: Unpack[TaskOptions]) -> TaskDecorator: ...
    def task(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str = "",
        isolated: bool = False,
        **options: Unpack[TaskOptions],
    ) -> Any:
        """Register a task function, as `@app.task` or `@app.task(queue="images", retries=5)`.

        A coroutine function runs on the worker's event loop, and any other function runs in a thread. Arguments and
        results are JSON data, or of a type that the function's annotations name, such as a `datetime` or a dataclass.

        name: the task's name in the store. The default is the function's qualified name.
        isolated: run the function in a child process, for CPU-bound work or work that may have to be killed.
        options: the task's default `TaskOptions`.
        """
        return self._register(TaskFunction, function, name, isolated, options)

    @overload
    def workflow[**P, R](self, function: Callable[P, Awaitable[R]], /) -> TaskFunction[P, R]: ...
    @overload
    def workflow[**P, R](self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...
    @overload
    def workflow(
        self, /, *, name: str = "", isolated: bool = False, **options: Unpack[TaskOptions]
    ) -> TaskDecorator: ...
    def workflow(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str = "",
        isolated: bool = False,
        **options: Unpack[TaskOptions],
    ) -> Any:
        """Register a workflow: a task function that uses `kvstore.tasks.workflows` to record its steps and to wait.

        The arguments are those of `task`. An exception fails the run at once, so `retries` applies only to attempts
        that are lost or time out. `run_timeout` limits the time between two waits, and `deadline` the whole run.
        """
        return self._register(WorkflowFunction, function, name, isolated, options)

    def _register(
        self,
        wrapper: type[TaskFunction[..., Any]],
        function: Callable[..., Any] | None,
        name: str,
        isolated: bool,
        options: TaskOptions,
    ) -> Any:
        """Register the function as a `TaskFunction` made by `wrapper`. Without a function, return a decorator."""
        options = {**self.task_defaults, **options}

        def register(function: Callable[..., Any]) -> TaskFunction[..., Any]:
            _check_registrable(function, name, options)
            registered = wrapper(function, name or function.__qualname__, isolated=isolated, options=options, app=self)
            if registered.name in self.functions:
                raise InvalidOption(f"a task named {registered.name} is already registered; pass a different name=")
            self.functions[registered.name] = registered
            return registered

        return register if function is None else register(function)

    # Hooks

    def around_worker[H: Hook](self, hook: H) -> H:
        """Register a hook that runs on a worker's event loop, around all its work. It may be asynchronous.

        A hook is a generator function with one `yield`, a function that returns a context manager, or a plain function
        that runs beforehand.
        """
        self.hooks.worker.append(hook)
        return hook

    def around_process[H: Hook](self, hook: H) -> H:
        """Register a hook that runs once in each process that runs tasks: the worker and each of its children.

        Importing the app must register it, or isolated tasks fail. When a child exits, the part of the hook after
        `yield` has five seconds.
        """
        if is_async(hook):
            raise TypeError("a process hook cannot be asynchronous; use around_worker")
        self.hooks.process.append(hook)
        return hook

    def around_task[H: Hook](self, hook: H) -> H:
        """Register a hook that runs around each attempt, in the thread and process of the task's function.

        The hook gets the `TaskFunction` and the `Attempt`. It sees the task's exception and may raise another one, but
        cannot suppress it. The hook may be asynchronous if all the app's functions are asynchronous.
        """
        self.hooks.task.append(hook)
        return hook

    def on_outcome[H: Hook](self, hook: H) -> H:
        """Register a function that gets an `AttemptOutcome` after each attempt, whatever its outcome.

        It runs on the worker's event loop, also for an isolated task, so it must not block. Its exceptions are logged.

        Unless the task is isolated, the hook sees the context variables that the attempt's task hooks had set.
        """
        if is_async(hook) or inspect.isgeneratorfunction(hook):
            raise TypeError("an outcome hook must be a plain function; it can start an asyncio task")
        self.hooks.outcome.append(hook)
        return hook

    # Submitting tasks

    async def submit[**P, R](self, function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Submit a task that calls the function with these arguments. The task is durable when this returns.

        All keyword arguments belong to the function, whatever their names; give options to `using`. Arguments that do
        not fit the function raise `InvalidOption`. For a function without any parameters, only the worker checks them,
        because a program that only submits may declare a task as such a stub.
        """
        check_registered(function)
        task = function.task(*args, **kwargs)
        submitted = await self.client.tasks.submit([task])
        handle = self._handle_for_submitted(submitted.ids[0], task, function)
        if submitted.duplicates:
            # If a generated id already exists, an earlier try of this call has created the task.
            is_own_repeat = submitted.repeated and is_generated(task.id)
            handle.duplicate = not is_own_repeat
        return handle

    async def submit_group[**P, R](
        self,
        tasks: Iterable[Task],
        function: TaskFunction[P, R],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Handle[R]:
        """Submit `tasks`, and a final task that calls `function` when all of them are done.

            await app.submit_group([thumbnail.task(name) for name in names], make_album, "summer")

        The function finds their results, in order, in `current().results`. If one of the tasks is dead-lettered, the
        final task fails too; retrying the dead-lettered task resumes the group. With `allow_failures`, the function
        runs anyway, and finds a `TaskFailed` or `TaskCancelled` in place of that result.

        The group is submitted whole or not at all, even if this program dies during the call. A task keeps an id that
        was given with `using`. The other tasks get an `id` that is derived from the final task's. While the final
        task's id is taken, the call adds nothing, and the handle has `duplicate` set. A new group is refused if the id
        of one of its other tasks is taken. Those ids stay taken until the tasks are deleted, even if they are
        cancelled. The cluster discards a large group that was submitted only in part after a minute.
        """
        check_registered(function)
        final_task = function.task(*args, **kwargs)
        members = enroll(tasks, final_task)  # gives the tasks their ids, and links them to the final task
        id_, duplicate = await self.client.tasks._submit_group(members, final_task, PART_TASKS, timeout=None)
        handle = self._handle_for_submitted(id_, final_task, function)
        handle.duplicate = duplicate
        return handle

    def _handle_for_submitted[R](self, id_: str, task: Task, function: TaskFunction[..., R]) -> Handle[R]:
        """Return a handle for `id_`, with which the cluster has responded to the submission of `task`."""
        # `id_` is normally the task's own id, perhaps with a prefix. If the task's unique key was taken, it is the id
        # of an older task, whose result may have another type.
        is_same_task = id_.endswith(task.id)
        decode = function.decode_result if is_same_task else None
        handle: Handle[R] = Handle(self, id_, decode)
        handle._is_exact = True  # the id comes from the cluster, and needs no look-up
        return handle

    def handle(self, id_: str) -> Handle[Any]:
        """Return a handle for the task with this id."""
        if not isinstance(id_, str):
            raise InvalidOption(f"a task's id must be a str, not {type(id_).__name__}")
        return Handle(self, id_)

    def decode_result(self, name: str, data: bytes) -> Any:
        """Decode the result of the task `name`, as plain JSON if the app has no such function."""
        function = self.functions.get(name)
        if function is None:
            return json.loads(data or b"null")
        return function.decode_result(data)

    @asynccontextmanager
    async def transaction(self, *, must_commit: bool = True) -> AsyncIterator[Transaction]:
        """Collect writes and tasks, and commit them atomically at the end of the block.

            async with app.transaction() as change:
                change.put("orders/7", order)
                change.submit(send_invoice, 7)

        If the block raises an exception, nothing is committed. The block raises `NotCommitted` if:

        - a condition is false;
        - all of the tasks exist already;
        - there are writes, and a task's unique key is taken.

        must_commit: with False, it does not raise in these cases, and the program must read `change.succeeded`.
        """
        change = Transaction(self, self.client._calls.limits)
        try:
            yield change
        finally:
            change._close()
        await change._commit(self.client)
        if must_commit is not False:
            change._require_success()

    # Schedules

    async def schedule(self, name: str, task: Task, **when: Unpack[ScheduleOptions]) -> None:
        """Create or replace a schedule that submits `task` repeatedly.

            await app.schedule("nightly", report.task("sales"), cron="0 3 * * *", time_zone="Europe/Berlin")

        Setting an unchanged schedule again keeps its next time, and a paused one stays paused.
        `client.tasks.delete_schedule` deletes it.

        A scheduled task's id consists of the schedule's name and the time, as in `nightly@2026-12-20T02:00:00Z`, so a
        task's own `id` is refused. The call warns if it changes a declared schedule, or
        replaces one of another queue. In HTTP, the response then has `declared_by` or `moved_from`.
        """
        if unknown := when.keys() - _SET_SCHEDULE_OPTIONS:
            raise InvalidOption(f"a schedule has no option {min(unknown)}; give a task's options to using()")
        await self.client.tasks.set_schedule(name, task, **when)

    def declare_schedule(self, name: str, task: Task, **when: Unpack[ScheduleOptions]) -> None:
        """Declare a schedule. The app needs a `name`. A starting worker stores it by calling `sync_schedules`.

            app.declare_schedule("nightly", report.task("sales"), cron="0 3 * * *")

        The options are those of `schedule`, except for `paused`, which is left to operators.
        """
        if unknown := when.keys() - _DECLARE_SCHEDULE_OPTIONS:
            raise InvalidOption(f"a declared schedule has no option {min(unknown)}")
        if isinstance(task, Task) and is_chosen(task.id):
            raise InvalidOption("the task of a schedule cannot have an id, because each run gets its own")
        if name in self._schedules:
            raise InvalidOption(f"a schedule named {name} is already declared")
        self._require_name()
        self._schedules[name] = task, when

    async def sync_schedules(self) -> list[str]:
        """Store the declared schedules, delete those that the app no longer declares, and return the deleted names.

        Paused schedules stay paused. Raises `PreconditionFailed`, and deletes nothing, if a declared name is taken by a
        schedule of another app or by one that was made by hand.

        An app is known only by its name, so its schedules go on if that is changed.
        """
        self._require_name()
        calls = self.client.tasks
        for name, (task, when) in self._schedules.items():
            await calls.set_schedule(name, task, owner=self.name, **when)

        stored = await calls.schedules(owner=self.name)
        obsolete = [schedule.name for schedule in stored if schedule.name not in self._schedules]
        for name in obsolete:
            with suppress(NotFound):  # another worker has deleted the schedule
                await calls.delete_schedule(name, owner=self.name)
        return obsolete

    def _require_name(self) -> None:
        if not self.name:
            raise InvalidOption('declared schedules need an owner; give the app a name, as in App(name="shop")')


def _checked_client_options(options: ClientOptions) -> ClientOptions:
    """Convert the timeout to seconds, and refuse an option that `Client` does not have."""
    timeout = options.get("timeout")
    if isinstance(timeout, timedelta):
        options["timeout"] = timeout.total_seconds()
    client_parameters = inspect.signature(Client).parameters
    if unknown := options.keys() - client_parameters.keys():
        raise InvalidOption(f"App has no option {min(unknown)}")
    return options


def _check_registrable(function: object, name: str, options: TaskOptions) -> None:
    if not callable(function):
        raise InvalidOption(f"expected a function, not {function!r:.200}; give a task's name as name=")
    if not name and not hasattr(function, "__qualname__"):
        raise InvalidOption(f"{function!r:.200} has no name; give the task one with name=")
    if options.get("id"):
        raise InvalidOption("id would make every call the same task; give it to using() instead")


class TaskDecorator(Protocol):
    """What `App.task(...)` returns."""

    @overload
    def __call__[**P, R](self, function: Callable[P, Awaitable[R]], /) -> TaskFunction[P, R]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...
