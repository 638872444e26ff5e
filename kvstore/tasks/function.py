"""A function that workers can run, with how it is to be treated as a task."""

import json
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import update_wrapper
from typing import Any, Generic, ParamSpec, TypedDict, TypeVar, Unpack

from kvstore.client.tasks import new_id
from kvstore.pb.tasks_pb2 import Task

P = ParamSpec("P")
R = TypeVar("R", covariant=True)  # noqa: PLC0105


class TaskOptions(TypedDict, total=False):
    """Times are in seconds."""

    queue: str
    priority: int  # 0 to 255, the highest first
    delay: float  # before it may start
    start_time: float  # or until when, since 1970
    unique_key: str  # while a task of the queue has it, another one is not made
    retries: int  # after the first attempt; default 3
    backoff: float  # before the first retry, then twice as much each time; default 1
    backoff_max: float
    run_timeout: float  # of one attempt
    heartbeat_timeout: float
    start_timeout: float
    keep: float  # how long the result can be asked for; default a day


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
    """Called, it is the function as it was written; `App.submit` makes a task of it."""

    def __init__(
        self,
        function: Callable[P, Any],
        name: str,
        *,
        options: TaskOptions,
        isolated: bool = False,
        in_process: bool = False,
    ) -> None:
        self.function = function
        self.name = name
        self.isolated = isolated or in_process
        self._options = options
        update_wrapper(self, function)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        return self.function(*args, **kwargs)

    @property
    def queue(self) -> str:
        return self._options.get("queue", "default")

    @property
    def in_process(self) -> bool:
        """The former name of `isolated`."""
        return self.isolated

    @in_process.setter
    def in_process(self, value: bool) -> None:
        self.isolated = value

    def using(self, **options: Unpack[TaskOptions]) -> "TaskFunction[P, R]":
        """The same with other options: `app.submit(thumbnail.using(delay=60), "cat.png")`."""
        made = copy(self)
        made._options = {**self._options, **options}
        return made

    def task(self, *args: P.args, **kwargs: P.kwargs) -> Task:
        return make_task(self.name, args, kwargs, self._options)


def make_task(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: TaskOptions) -> Task:
    """One that a worker will take for a call of the function with this name."""
    try:
        payload = json.dumps([args, kwargs], separators=(",", ":")).encode()
    except TypeError as error:
        raise TypeError(f"the arguments of the task {name} must be JSON: {error}") from None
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
    """None takes no room."""
    try:
        return b"" if result is None else json.dumps(result, separators=(",", ":")).encode()
    except TypeError as error:
        raise TypeError(f"the result of the task {name} must be JSON: {error}") from None
