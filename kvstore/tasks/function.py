"""Task functions, and the tasks that call them."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import cache, partial, update_wrapper
from typing import Any, Final, Unpack

from kvstore.client.durations import InvalidOption
from kvstore.client.tasks import new_id
from kvstore.common.durations import DURATION_MS_MAX
from kvstore.pb.tasks_pb2 import Task, TaskLimits
from kvstore.tasks.options import TaskOptions as TaskOptions  # noqa: PLC0414 -- the manual names it here
from kvstore.tasks.options import task_template
from kvstore.tasks.signature import Signature, dump_arguments

_TIMEOUT_FIELDS: Final = ("run_timeout_ms", "heartbeat_timeout_ms")


class TaskFunction[**P, R]:
    """A function registered with `App.task`. Calling it runs the function directly; `App.submit` queues it."""

    _is_workflow = False
    # Set by an adapter that takes any arguments. It returns why a payload does not fit the function behind it, or "".
    _mismatch: Callable[[bytes], str] | None = None

    def __init__(
        self,
        function: Callable[P, Any],
        name: str,
        *,
        options: TaskOptions,
        isolated: bool = False,
        app: Any = None,
    ) -> None:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidOption(f"the task {name} is a generator, so calling it would not run it")
        update_wrapper(self, function)  # must come first, because it copies the function's attributes onto `self`
        self.function = function
        self.name = name
        self.isolated = isolated
        self.app = app  # the `App` that registered the function, or None
        self._options = options
        self._template = self._new_template()
        self._declared_limits = _limits_of(self._template)
        # Annotations may name classes that are defined after the function, so they are evaluated on first use.
        self._signature = cache(partial(Signature, name, function))

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        return self.function(*args, **kwargs)

    def _new_template(self) -> Task:
        return task_template(self.name, self._options)

    def __repr__(self) -> str:
        return f"<task function {self.name}>"

    @property
    def queue(self) -> str:
        """The name of the queue to which tasks are submitted."""
        return self._template.queue or "default"

    def using(self, **options: Unpack[TaskOptions]) -> TaskFunction[P, R]:
        """Return a copy with other options, as in `app.submit(thumbnail.using(delay=60), "cat.png")`."""
        variant = copy(self)
        variant._options = {**self._options, **options}
        variant._template = variant._new_template()
        for field in self._declared_limits.keys() & _TIMEOUT_FIELDS:
            if not getattr(variant._template, field):  # a worker could not tell 0 from unset, and would fill it in
                setattr(variant._template, field, DURATION_MS_MAX)
        return variant

    def _fill_limits(self, task: Task) -> TaskLimits | None:
        """Give a task the declared limits that it lacks, and return those. Returns None if it lacks none."""
        if not self._declared_limits:
            return None
        submitted = _limits_of(task)
        missing = {field: value for field, value in self._declared_limits.items() if field not in submitted}
        for field, value in missing.items():
            setattr(task, field, value)
        return TaskLimits(**missing) if missing else None

    def _refuses(self, payload: bytes) -> bool:
        """Whether the function cannot be called with the arguments in this payload."""
        try:
            if self._mismatch is not None:
                return bool(self._mismatch(payload))
            return bool(self._signature().mismatch(*self._signature().decode_arguments(payload)))
        except Exception as error:  # after any other error, only an attempt can tell
            return isinstance(error, ValueError)

    def task(self, /, *args: P.args, **kwargs: P.kwargs) -> Task:
        """Build a task without submitting it, for groups, schedules and the `tasks` argument of `done`."""
        return self._task_with(self._signature().encode_arguments(args, kwargs))

    def _task_with(self, payload: bytes) -> Task:
        task = Task(id=new_id(), payload=payload)
        task.MergeFrom(self._template)
        return task

    def decode_arguments(self, payload: bytes) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments of a task's call, as the types that the function declares."""
        # Only its journal shows whether a run has started, so a workflow checks its arguments itself.
        return self._signature().decode_arguments(payload, exact=not self._is_workflow)

    def encode_result(self, result: object) -> bytes:
        """Encode what the function returned."""
        return self._signature().encode_result(result)

    def decode_result(self, data: bytes) -> Any:
        """Decode a stored result as the type that the function declares."""
        return self._signature().decode_result(data)


def _limits_of(task: Task) -> dict[str, int]:
    """Return those fields of `TaskLimits` that the task sets."""
    limits = {field: getattr(task, field) for field in _TIMEOUT_FIELDS if getattr(task, field)}
    if task.HasField("retries"):
        limits["retries"] = task.retries
    return limits


def make_task(name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: TaskOptions) -> Task:
    """Build a task that calls the function registered under `name`, with arguments that are JSON data."""
    task = task_template(name, options)
    task.id = task.id or new_id()
    task.payload = dump_arguments(name, args, kwargs)
    return task


def check_registered(function: object) -> None:
    if not isinstance(function, TaskFunction):
        raise InvalidOption(f"expected a function that is registered with @app.task, not {function!r:.200}")
