"""Workflow functions: task functions whose attempt replays the journal, and may end by suspending the run."""

import inspect
from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import Any, NoReturn, ParamSpec, TypeVar, final

from kvstore.client.logs import Logger
from kvstore.pb.tasks_pb2 import JournalEntry, Suspension, Task
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.change import current
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.workflows.errors import Cancelled, RunStopped
from kvstore.tasks.workflows.journal import Journal, Kind
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.store import Store
from kvstore.tasks.workflows.threads import run_branch

P = ParamSpec("P")
R = TypeVar("R", covariant=True)  # noqa: PLC0105

log = Logger(__name__)


class _ContinueAsNew(BaseException):
    """Carries the new arguments out of the function, past any `except Exception`."""


def continue_as_new(*args: Any, **kwargs: Any) -> NoReturn:
    """Leave the function, and start it again with these arguments and an empty journal. This call is not awaited.

    The run keeps its id, its parent, and the signals that it has not received yet. Its children continue without it.
    """
    raise _ContinueAsNew(current_run().function.task(*args, **kwargs).payload)


@final
class WorkflowFunction(TaskFunction[P, R]):
    """A function registered with `App.workflow`. It is submitted like a task function.

    Calling it from another workflow runs it as a part of that run.
    """

    def __init__(self, function: Callable[P, Any], name: str, **options: Any) -> None:
        super().__init__(function, name, **options)
        self._body = function

        @wraps(function)
        async def attempt(*args: Any, **kwargs: Any) -> Any:
            try:
                return await self._attempt(args, kwargs)
            except RunStopped as stopped:
                current()._failure = stopped.failure

        self.function = attempt

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        return self._body(*args, **kwargs)

    def _new_template(self) -> Task:
        template = super()._new_template()
        template.is_workflow = True
        return template

    async def _attempt(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Return the function's result, or raise its error. Raises `RunStopped` if the attempt ends otherwise."""
        journal = Journal(Store(current()))
        await journal.load()
        if journal.continued.number:
            args, kwargs = self.decode_arguments(journal.continued.data)
        run = Run(journal, self)
        outcome = await run.drive(self._call(partial(self._body, *args, **kwargs)))
        _report_unused(journal)
        if isinstance(outcome, Suspension):
            raise _suspended(outcome)
        result, error = outcome.result()
        if error is None:
            return result
        await _close_journal(run, error)
        raise error

    async def _call(self, call: Callable[[], Any]) -> tuple[Any, BaseException | None]:
        try:
            is_async = inspect.iscoroutinefunction(inspect.unwrap(self._body))
            return await call() if is_async else await run_branch(call), None
        except BaseException as error:  # even `SystemExit` must end only this run
            return None, error


def _suspended(suspension: Suspension) -> RunStopped:
    return RunStopped(Failure("", is_released=True, suspension=suspension))


async def _close_journal(run: Run, error: BaseException) -> None:
    """Write the last entry of a function that has raised, and decide what the worker reports."""
    journal, errors = run.journal, leaves(error)
    if all(isinstance(one, _ContinueAsNew) for one in errors):
        kept = {one.number for entries in journal.unclaimed.values() for one in entries if one.kind == Kind.SIGNAL}
        kept.update(() if run.has_seen_cancel else journal.cancel_requests)
        obsolete = [one.number for one in journal.entries if one.number not in kept]
        await journal.write(
            JournalEntry(kind=Kind.CONTINUED, key="continued", data=errors[0].args[0], numbers=obsolete)
        )
        raise _suspended(Suspension(seen=0))  # due at once, since the journal has entries
    found, is_cancelled = Failure.of(error), all(isinstance(one, Cancelled) for one in errors)
    summary = "" if is_cancelled else found.error.rstrip().rpartition("\n")[2]
    numbers = sorted({number for one in errors for number in _causes(run, one)})
    # Resuming also retries the failures that the function has never seen, as in the other branches of a `gather`.
    unseen = [one for entries in journal.unclaimed.values() for one in entries if one.error and one.kind != Kind.FAILED]
    numbers += {one.number for one in unseen}.union(*[_causes(run, one) for one in run.branch_errors]) - {*numbers}
    await journal.write(JournalEntry(kind=Kind.FAILED, key="failed", error=summary, numbers=numbers))
    # A replay would raise the same error, so the run is not retried.
    current()._failure = Failure(found.error, found.traceback, is_final=True, is_cancelled=is_cancelled)


def _causes(run: Run, error: BaseException | None) -> list[int]:
    """Return the entries from which the error comes, or else the error during whose handling it was raised."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        if (found := run.causes.get(id(error))) is not None:
            return found[1]
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return []


def _report_unused(journal: Journal) -> None:
    unused = [journal.unclaimed[key][0] for key in journal.backlog if journal.unclaimed[key]]
    if names := sorted({one.name or Kind.Kind.Name(one.kind).lower() for one in unused}):
        log.warning(
            "the replay left recorded steps unused; the code has changed, or their arguments differ between replays",
            task=journal.store.id,
            steps=names[:10],
        )
