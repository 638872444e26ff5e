"""Hooks: code that runs around a worker, each of its processes and each attempt, or gets the outcome of each attempt.

A hook that runs around something is a generator function with one `yield`, a function that returns a context manager,
or a plain function that runs beforehand. Hooks nest in the order of their registration, with the first one outermost.
"""

import inspect
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias, final

Hook: TypeAlias = Callable[..., Any]
OutcomeKind: TypeAlias = Literal[
    "completed",
    "suspended",
    "retry",
    "released",
    "cancelled",
    "raised",
    "timed_out",
    "crashed",
    "refused",
    "lost",
    "step_failed",
]


@dataclass(frozen=True, slots=True)
class AttemptOutcome:
    """How an attempt has ended. The hooks of `App.on_outcome` get it."""

    id: str  # the task's id
    name: str
    queue: str
    number: int  # the attempt's number, starting at 1
    headers: Mapping[str, str]
    kind: OutcomeKind
    state: str  # the task's state afterwards, as in `TaskInfo`: "failed" is dead-lettered; "" if it is unknown
    seconds: float  # how long the function has run; 0 if it has not started
    error: str  # the error that the task shows, or that of the failed step
    exception: BaseException | None  # what the function or the failed step has raised, unless it is isolated

    @property
    def is_failure(self) -> bool:
        """Whether the kind is "raised", "timed_out", "crashed", "refused", "lost" or "step_failed"."""
        return self.kind in ("raised", "timed_out", "crashed", "refused", "lost", "step_failed")


@final
class Hooks:
    """The hooks of an app."""

    def __init__(self) -> None:
        self.worker: list[Hook] = []
        self.process: list[Hook] = []
        self.task: list[Hook] = []
        self.outcome: list[Hook] = []

    def for_attempt(self) -> list[Hook]:
        """Return the hooks to run around an attempt: Sentry's if it is loaded, and then the app's task hooks."""
        if "sentry_sdk" not in sys.modules:
            return self.task
        return [*sentry_hooks(), *self.task]

    @property
    def modules(self) -> list[str]:
        """The modules that a child process imports to get its hooks."""
        names = [getattr(hook, "__module__", None) for hook in self.process + self.task]
        return [name for name in names if name]


def sentry_hooks() -> list[Hook]:
    """If Sentry 2 is loaded, return hooks that keep an attempt's user, tags and trace apart from other attempts."""
    sentry = sys.modules.get("sentry_sdk")
    if sentry is None or not hasattr(sentry, "isolation_scope"):
        return []

    hooks: list[Hook] = [lambda *_: sentry.isolation_scope()]
    if hasattr(sentry, "Scope"):
        # The new scope is a copy of the worker's, and so begins with the worker's trace id.
        hooks.append(lambda *_: sentry.Scope.get_isolation_scope().set_new_propagation_context())
    return hooks


def is_async(hook: Hook) -> bool:
    function = inspect.unwrap(hook)
    return inspect.isasyncgenfunction(function) or inspect.iscoroutinefunction(function)


@contextmanager
def around(hooks: Sequence[Hook], *arguments: object) -> Iterator[None]:
    """Run a block inside synchronous hooks."""
    with ExitStack() as stack:
        for hook in hooks:
            if is_async(hook):  # the worker's check at its start misses a function that is imported on demand
                raise TypeError("an asynchronous task hook cannot run around a plain function; make it plain")
            _enter(stack, _call(hook, arguments))
        yield


@asynccontextmanager
async def around_async(hooks: Sequence[Hook], *arguments: object) -> AsyncIterator[None]:
    """Run a block inside the hooks."""
    async with AsyncExitStack() as stack:
        for hook in hooks:
            result = _call(hook, arguments)
            if isinstance(result, AbstractAsyncContextManager):
                await _enter_async(stack, result)
            elif inspect.isawaitable(result):
                await result
            else:
                _enter(stack, result)
        yield


def _call(hook: Hook, arguments: Sequence[object]) -> object:
    if inspect.isgeneratorfunction(hook):
        hook = contextmanager(hook)
    elif inspect.isasyncgenfunction(hook):
        hook = asynccontextmanager(hook)
    return hook(*arguments)


# A hook cannot suppress an exception. Otherwise a hook that only reports errors would commit a failed task's writes.


def _enter(stack: ExitStack | AsyncExitStack, manager: object) -> None:
    if isinstance(manager, AbstractContextManager):

        def leave(*error: Any) -> None:
            manager.__exit__(*error)  # the result is dropped, since True would suppress the exception

        manager.__enter__()
        stack.push(leave)


async def _enter_async(stack: AsyncExitStack, manager: AbstractAsyncContextManager[Any]) -> None:
    async def leave(*error: Any) -> None:
        await manager.__aexit__(*error)

    await manager.__aenter__()
    stack.push_async_exit(leave)
