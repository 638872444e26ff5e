"""Workflow functions: task functions whose attempt replays the journal, and may end by suspending the run."""

import asyncio
import inspect
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial, wraps
from types import CodeType
from typing import Any, NoReturn, ParamSpec, TypeVar, final
from weakref import WeakSet

from kvstore.client.logs import Logger, log_once
from kvstore.pb.tasks_pb2 import JournalEntry, Suspension, Task, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.change import Attempt, current, running
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.workflows.cache import RunCache
from kvstore.tasks.workflows.errors import Cancelled, ContinueAsNew, RunStopped
from kvstore.tasks.workflows.journal import Journal, Kind
from kvstore.tasks.workflows.lenient.run import LenientRun
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.store import DryStore, Store
from kvstore.tasks.workflows.strict.run import StrictRun
from kvstore.tasks.workflows.threads import run_branch

P = ParamSpec("P")
R = TypeVar("R", covariant=True)  # noqa: PLC0105

log = Logger(__name__)
_bodies = WeakSet[CodeType]()  # the code of all workflows, by which a direct call is found on the stack


def continue_as_new(*args: Any, **kwargs: Any) -> NoReturn:
    """Leave the function, and start it again with these arguments and an empty journal. This call is not awaited.

    The run keeps its id, its parent, and the signals that it has not received yet. Its children continue without it.
    """
    function = current_run().function
    stack = traceback.walk_stack(inspect.currentframe())
    inner = next((frame.f_code for frame, _ in stack if frame.f_code in _bodies), None)
    if inner is not None and inner != function._code:
        text = "continue_as_new in a directly called workflow restarts its caller; start it with `child` instead"
        log_once(log, text, workflow=inner.co_name, caller=function.name)
    raise ContinueAsNew(function.task(*args, **kwargs).payload)


@final
class WorkflowFunction(TaskFunction[P, R]):
    """A function registered with `App.workflow`. It is submitted like a task function.

    Calling it from another workflow runs it as a part of that run.
    """

    def __init__(self, function: Callable[P, Any], name: str, *, strict: bool = False, **options: Any) -> None:
        super().__init__(function, name, **options)
        self._run_type: type[Run] = StrictRun if strict else LenientRun
        self._body = function
        self._code = getattr(inspect.unwrap(function), "__code__", None)
        if self._code is not None:
            _bodies.add(self._code)
        self.is_async = inspect.iscoroutinefunction(inspect.unwrap(function))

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
        attempt = current()
        cache: RunCache | None = attempt._run_cache
        run = await self._cached(attempt) or await self._start(Store(attempt), (args, kwargs))
        try:
            suspension = await run.advance()
        except BaseException:
            await run.close()
            raise
        # What the function has collected in `current()` would be missing in the next attempt.
        is_kept = suspension is not None and not (
            attempt.operations or attempt.tasks or attempt.compares or attempt._reads
        )
        await (cache.keep(run) if is_kept and cache is not None and not attempt._is_stopping() else run.close())
        if suspension is not None:
            failure = Failure("", is_released=True, is_leaving=attempt._is_stopping(), suspension=suspension)
            if failed := next(iter(run.step_failures.values()), None):
                failure = replace(failure, step_error=failed.error, exception=failed.exception)
            raise RunStopped(failure)
        return await _finish(run, attempt)

    async def _start(self, store: Store, call: tuple[Sequence[Any], dict[str, Any]], loaded: int | None = None) -> Run:
        journal = Journal(store)
        await journal.load(loaded)
        args, kwargs = self.decode_arguments(journal.continued.data) if journal.continued.number else call
        body = partial(self._body, *args, **kwargs)
        return self._run_type(journal, self, partial(_call, body) if self.is_async else partial(run_branch, body))

    async def _cached(self, attempt: Attempt) -> Run | None:
        run: Run | None = attempt._run_cache and attempt._run_cache.take(attempt.id)
        if run is None:
            return None
        is_current = False
        try:
            is_current = run.function._body is self._body and await run.journal.load_more(Store(attempt))
        finally:
            if not is_current:
                await run.close()
        if not is_current:
            return None
        run.enter_attempt(attempt)
        return run

    async def dry_run(self, real: Attempt, journal: TaskJournalResponse, loaded: int | None = None) -> Run:
        """Start a run that has no effect. `loaded` is that of a real attempt, which is looking ahead."""
        attempt = Attempt(real.id, real.number, lambda _: None, real.results, app=real._app)
        attempt.name, attempt.failure, attempt.headers = self.name, real.failure, real.headers
        attempt._payload = real._payload
        token = running.set(attempt)
        try:
            store = DryStore(attempt, journal, repeats_io=loaded is not None)
            return await self._start(store, self.decode_arguments(real._payload), loaded)
        finally:
            running.reset(token)


async def _call(body: Callable[[], Any]) -> Any:
    return await body()


async def _finish(run: Run, attempt: Attempt) -> Any:
    """Return the result of a function that has ended, or write its last entry and raise."""
    journal = run.journal
    try:
        result = run.result()
    except BaseException as error:  # even `SystemExit` must end only this run
        await _close_journal(run, attempt, error)
        raise
    attempt._received_signals = journal.received_signals
    run.release()
    return result


async def _close_journal(run: Run, attempt: Attempt, error: BaseException) -> None:
    """Write the last entry of a function that has raised, and decide what the worker reports."""
    journal = run.journal
    errors = leaves(error)
    if all(isinstance(one, ContinueAsNew) for one in errors):
        if attempt.operations or attempt.tasks:
            text = "continue_as_new discards what was written or submitted outside steps; do that in a step"
            log_once(log, text, workflow=run.function.name)
        earlier = [
            one.number for one in journal.entries if one.kind == Kind.VALUE and one.number < journal.continued.number
        ]
        kept = {one.number for one in journal.unread_signals()} | {run.status or max(earlier, default=0)}
        kept.update(run.open_cancel_requests)
        obsolete = [one.number for one in journal.entries if one.number not in kept]
        await journal.write(
            JournalEntry(kind=Kind.CONTINUED, key="continued", data=errors[0].args[0], numbers=obsolete)
        )
        raise RunStopped(Failure("", is_released=True, suspension=Suspension(seen=0)))  # due at once
    kinds = Cancelled | asyncio.CancelledError if run.is_root_cancelled else Cancelled
    found = Failure.of(error)
    is_cancelled = all(isinstance(one, kinds) for one in errors)
    summary = "" if is_cancelled else found.error.rstrip().rpartition("\n")[2]
    numbers = sorted(run.causes.entries(error))
    if is_cancelled and not numbers:
        numbers = sorted([*journal.cancel_requests, journal.cancelling])
    # Resuming also retries the failures that the function has never seen, as in the other branches of a `gather`.
    unseen = {
        one.number
        for entries in journal.undelivered.values()
        for one in entries
        if one.error and one.kind != Kind.FAILED
    }
    numbers += sorted(unseen.union(*map(run.causes.entries, run.loop.branches.late_errors)) - {*numbers})
    entry = JournalEntry(kind=Kind.FAILED, key="failed", error=summary, numbers=numbers, data=run.closing_note.encode())
    entry.compensated_from = run.causes.first_compensation(error)
    await journal.write(entry)
    if is_cancelled and (unread := journal.unread_signals()):
        log.warning("workflow was cancelled with unread signals", task=attempt.id, count=len(unread))
    if journal.children and not is_cancelled:
        log.warning("workflow failed, but its children go on", task=attempt.id, ids=[*journal.children.values()][:10])
    # A replay would raise the same error, so the run is not retried.
    attempt._failure = Failure(found.error, found.traceback, is_final=True, is_cancelled=is_cancelled, exception=error)
