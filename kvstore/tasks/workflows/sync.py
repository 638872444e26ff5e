"""The operations of a workflow that is an ordinary function. They block instead of being awaited."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, final, overload

from kvstore.client.durations import Duration
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.workflows import children, reports, values, waits
from kvstore.tasks.workflows.errors import StepFailed
from kvstore.tasks.workflows.function import continue_as_new
from kvstore.tasks.workflows.reports import is_replaying, logger
from kvstore.tasks.workflows.steps import StepBase
from kvstore.tasks.workflows.sync_bridge import blocking, run_branch

__all__ = [
    "Child",
    "StepFailed",
    "child",
    "continue_as_new",
    "gather",
    "is_replaying",
    "logger",
    "now",
    "patched",
    "random",
    "set_status",
    "sleep",
    "step",
    "uuid",
    "wait_for",
]


@final
class Step(StepBase):
    """The blocking form of `kvstore.tasks.workflows.step`."""

    @overload
    def __call__[**P, R](self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    def __call__(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return blocking(self._run)(function, args, kwargs)


@final
class Child[R]:
    """The blocking form of `kvstore.tasks.workflows.Child`."""

    def __init__(self, started: children.Child[R]) -> None:
        self.id = started.id  # the task's id
        self._started = started

    def result(self, timeout: Duration | None = None) -> R:
        """Wait for the child's result, without holding a worker. The errors are those of the awaitable form."""
        return blocking(self._started.result)(timeout)

    def signal(self, name: str, value: object = None, *, kind: Any = None) -> None:
        """Send a signal to the child, exactly once."""
        blocking(self._started.signal)(name, value, kind=kind)

    def cancel(self) -> None:
        """Cancel the child, unless it has finished."""
        blocking(self._started.cancel)()


def child[**P, R](function: TaskFunction[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Child[R]:
    """Start a workflow or a task exactly once, and return it without waiting for its result."""
    return Child(blocking(lambda: children.child(function, *args, **kwargs))())


@blocking
async def gather(*branches: Callable[[], Any]) -> list[Any]:
    """Run functions side by side, as in `gather(lambda: step(book, "hotel"), lambda: step(book, "flight"))`.

    Returns their results in order. If any of them raises, the first such error is raised once all have finished.
    """
    tasks = [asyncio.create_task(run_branch(branch)) for branch in branches]
    await asyncio.gather(*tasks, return_exceptions=True)
    return [task.result() for task in tasks]


step: Final = Step()
sleep: Final = blocking(waits.sleep)
wait_for: Final[Callable[..., Any]] = blocking(waits.wait_for)
now: Final = blocking(values.now)
random: Final = blocking(values.random)
uuid: Final = blocking(values.uuid)
patched: Final = blocking(values.patched)
set_status: Final = blocking(reports.set_status)
