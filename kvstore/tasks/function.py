"""Task functions, their options, and the encoding of their arguments and results."""

import json
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypedDict, TypeVar, Unpack

from kvstore.client.tasks import new_id
from kvstore.pb.tasks_pb2 import Task

if TYPE_CHECKING:
    from kvstore.tasks.app import App

P = ParamSpec("P")
R = TypeVar("R", covariant=True)  # noqa: PLC0105


class TaskOptions(TypedDict, total=False):
    """The options of `App.task` and `TaskFunction.using`. Times are in seconds."""

    queue: str  # the name of the queue; the default is "default"
    priority: int  # 0 to 255; higher priorities start first
    delay: float  # the time before the task may start
    start_time: float  # the earliest start, as Unix time
    unique_key: str  # deduplicates submissions while a task in the queue has the same key
    retries: int  # the number of attempts after the first; the default is 3
    backoff: float  # the wait before the first retry, doubled for each further one; the default is 1
    backoff_max: float  # the longest wait before a retry; the default is 600
    run_timeout: float  # the time limit of one attempt
    heartbeat_timeout: float  # an attempt fails after this long without a heartbeat
    start_timeout: float  # the task fails if no worker takes it this long after it is due
    keep: float  # how long the finished task and its result are kept; the default is a day


_SECONDS = {
    "delay": "delay_ms",
    "start_time": "start_time_ms",
    "backoff": "backoff_ms",
    "backoff_max": "backoff_max_ms",
    "run_timeout": "run_timeout_ms",
    "heartbeat_timeout": "heartbeat_timeout_ms",
    "start_timeout": "start_timeout_ms",
    "keep": "keep_ms",
}


class TaskFunction(Generic[P, R]):
    """A function registered with `App.task`. Calling it runs the function directly; `App.submit` queues it."""

    def __init__(
        self,
        function: Callable[P, Any],
        name: str,
        *,
        options: TaskOptions,
        isolated: bool = False,
        in_process: bool = False,
        app: "App | None" = None,
    ) -> None:
        self.app = app  # the app that registered the function
        self.function = function
        self.name = name
        self.isolated = isolated or in_process
        self._options = options
        update_wrapper(self, function)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        return self.function(*args, **kwargs)

    @property
    def queue(self) -> str:
        """The name of the queue to which tasks are submitted."""
        return self._options.get("queue", "default")

    @property
    def in_process(self) -> bool:
        """The former name of `isolated`."""
        return self.isolated

    @in_process.setter
    def in_process(self, value: bool) -> None:
        self.isolated = value

    def using(self, **options: Unpack[TaskOptions]) -> "TaskFunction[P, R]":
        """Return a copy with other options, as in `app.submit(thumbnail.using(delay=60), "cat.png")`."""
        made = copy(self)
        made._options = {**self._options, **options}
        return made

    def task(self, *args: P.args, **kwargs: P.kwargs) -> Task:
        """Build a task without submitting it, for groups, schedules and the `tasks` argument of `done`."""
        return make_task(self.name, args, kwargs, self._options)

    def decode_arguments(self, payload: bytes) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments of a task's call."""
        return arguments(payload)

    def encode_result(self, result: object) -> bytes:
        """Encode what the function returned."""
        return encode_result(self.name, result)

    def decode_result(self, data: bytes) -> Any:
        """Decode what `encode_result` returned."""
        return json.loads(data or b"null")


def make_task(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: TaskOptions) -> Task:
    """Build a task that calls the function registered under `name`."""
    try:
        payload = json.dumps([args, kwargs], separators=(",", ":")).encode()
    except TypeError as error:
        raise TypeError(f"the arguments of the task {name} must be JSON-serializable: {error}") from None
    task = Task(id=new_id(), name=name, payload=payload)
    for option, value in options.items():
        if option in _SECONDS:
            setattr(task, _SECONDS[option], round(1000 * float(value)))  # type: ignore[arg-type]
        else:
            setattr(task, option, value)
    return task


def arguments(payload: bytes) -> tuple[list[Any], dict[str, Any]]:
    args, kwargs = json.loads(payload or b"[[], {}]")
    return args, kwargs


def encode_result(name: str, result: object) -> bytes:
    """Encode a result as JSON, or None as no bytes."""
    try:
        return b"" if result is None else json.dumps(result, separators=(",", ":")).encode()
    except TypeError as error:
        raise TypeError(f"the result of the task {name} must be JSON-serializable: {error}") from None
