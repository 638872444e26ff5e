"""Steps: calls whose outcome is recorded, in one commit with their writes to the store."""

import inspect
import math
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, Self, TypedDict, Unpack, final, overload
from weakref import WeakKeyDictionary

from kvstore.client.durations import Duration, InvalidOption, duration_ms
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.options import task_template
from kvstore.tasks.signature import Signature
from kvstore.tasks.workflows.engine.step_call import StepCall
from kvstore.tasks.workflows.identity import Arguments, digest
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.sync_bridge import awaited

_OWN_OPTIONS: Final = ("name", "key", "grace", "retry_if", "retry_after")  # the options that tasks do not have

# Signatures are cached, because inspecting a function takes longer than the rest of a short step. The outer key is the
# function, and the inner key says whether it is a bound method.
_signatures: Final[WeakKeyDictionary[Any, dict[bool, Signature]]] = WeakKeyDictionary()


class StepOptions(TypedDict, total=False):
    """The options of `step.using`. A duration is a number of seconds or a `timedelta`.

    A `run_timeout` fails one try with `TimeoutError`. A thread is then abandoned, not stopped.

    A run waits for the thread of an interrupted step until that ends or reaches the step's `run_timeout`. With a
    `grace`, the thread is abandoned after that time instead, with a warning. That wait also follows the step's own
    `run_timeout`, before the next try. A worker that stops waits only if the run has a key or debounces, and for a few
    seconds. An `async` step has no thread of its own, so it refuses `grace`.

    An argument that is not data, such as a connection, needs a `key`. Among calls with the same name and arguments, a
    step finds its record by its branch and its order in that branch. The object of a method and the variables of a
    closure do not count, so a run fails as soon as a second object or closure makes a step with the same name and
    arguments. Give such steps a `key`, or pass what tells them apart as an argument.
    """

    name: str  # the step's name in the journal; the default is the function's qualified name
    key: Any  # data that identifies the step in place of its arguments
    retries: float  # the number of tries after the first, or `math.inf`; the default is 3
    backoff: Duration  # the wait before the first retry, doubled for each further one; the default is 1
    backoff_max: Duration  # the longest wait before a retry; the default is 600
    run_timeout: Duration  # the time limit of one try
    grace: Duration  # the longest wait for an interrupted thread, or `math.inf`; by default, `run_timeout` ends it
    retry_if: Callable[[BaseException], bool]  # whether to retry after this exception; the default is always
    retry_after: Callable[[BaseException], Duration | None]  # the wait after this exception, or None for the backoff


def _grace_seconds(grace: Duration | None) -> float | None:
    if grace is None:
        return None
    return math.inf if grace == math.inf else duration_ms("grace", grace) / 1000


class StepBase:
    """Holds a step's options, and identifies its calls. Subclasses make it awaitable (below) or blocking (sync.py)."""

    def __init__(self, **options: Unpack[StepOptions]) -> None:
        if unknown := options.keys() - StepOptions.__annotations__.keys():
            raise InvalidOption(f"a step has no option {min(unknown)}")
        self._options = options
        self._grace = _grace_seconds(options.get("grace"))
        others = {option: value for option, value in options.items() if option not in _OWN_OPTIONS}
        self._template = task_template(options.get("name", ""), others)

    def using(self, **options: Unpack[StepOptions]) -> Self:
        """Return a `step` with other options, as in `step.using(retries=10)(charge, 7)`."""
        merged: StepOptions = {**self._options, **options}
        return type(self)(**merged)

    async def _run(self, function: Any, args: Any, kwargs: Any) -> Any:
        """Find the call in the run's journal by its name and arguments, and return its outcome."""
        run = current_run()
        while isinstance(function, partial):
            args = (*function.args, *args)
            kwargs = {**function.keywords, **kwargs}
            function = function.func

        name = self._template.name or _name_of(function)
        if self._grace is not None and inspect.iscoroutinefunction(function):
            raise InvalidOption(f"grace waits for a step's thread, but {name} is async; make it an ordinary function")
        signature = _signature(name, function)
        normalised = signature.normalise(args, kwargs)
        try:
            identity = self._identity(run, name, function, normalised)
        except TypeError as error:
            raise InvalidOption(f"cannot identify the step {name}, because {error}; use step.using(key=...)") from None
        if "key" in self._options:
            arguments = Arguments((), {"the key": self._options["key"]})
        else:
            arguments = Arguments(*normalised, partial(signature.positional_names, *normalised))
        operation = run.begin_call("step", name, [name, identity], arguments)
        call = partial(function, *args, **kwargs)
        return await StepCall(run, operation, call, signature, self._template, self._options, self._grace).outcome()

    def _identity(self, run: Run, name: str, function: Any, arguments: object) -> str:
        """Return a digest of the step's key or arguments. The module does not count, so a function can be moved.

        Fails the run if another function has made a step with the same name and arguments.
        """
        if "key" in self._options:
            return digest(self._options["key"])
        identity = digest(name, arguments)
        # Only their order would tell such steps apart, and new code may change that order.
        first_function = run.step_functions.setdefault(identity, function)
        if first_function != function:
            problem = f"different functions or objects make the step {name} with equal arguments; give it a key="
            raise run.stop(Failure(problem, is_final=True))
        return identity


@final
class Step(StepBase):
    """`await step(function, *args)` calls the function, unless the run has already recorded the outcome of this call.

    What the function writes through `current()` is committed with its result, exactly once. If it raises, it is tried
    again, and its last exception is raised here. A function that is not a coroutine function runs in a thread.

    `Retry(after=...)` and `NonRetryable` work as in a task, and the run holds no worker during a backoff.

    The exception is rebuilt from the journal, with its class, its message, and those arguments and attributes that are
    JSON data. A class that cannot be rebuilt, such as pydantic's `ValidationError`, becomes its nearest base class, or
    else `StepFailed`. The worker warns of that, of an attribute that a class's default replaces, and of an exception
    group that loses members, beyond ten in a group or two levels.

    An interrupted coroutine that catches `CancelledError` is awaited without a limit, as in asyncio, and commits if it
    returns. If other code cancels a step's asyncio task, the step records nothing, and the run's attempt fails. A step
    that raises another exception instead has failed with that exception.
    """

    @overload
    def __call__[**P, R](
        self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    @awaited
    def __call__(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        return self._run(function, args, kwargs)


step: Final = Step()


def _name_of(function: Any) -> str:
    if isinstance(function, TaskFunction):
        raise InvalidOption(f"{function.name} is a task; start it with child(), or pass an ordinary function to step()")
    if not callable(function):
        raise InvalidOption(f"a step needs a function and its arguments, as in step(charge, 7), not {function!r:.200}")
    name: str = getattr(function, "__qualname__", "<lambda>")
    if name.endswith("<lambda>"):
        raise InvalidOption("a step needs a function with a name; give it one with step.using(name=..., key=...)")
    return name


def _signature(name: str, function: Any) -> Signature:
    inner = getattr(function, "__func__", function)  # a bound method is a new object each time
    cached = _signatures.setdefault(inner, {}) if inspect.isfunction(inner) else {}
    is_bound = inner is not function
    if is_bound not in cached:
        cached[is_bound] = Signature(name, function, kind="step")
    return cached[is_bound]
