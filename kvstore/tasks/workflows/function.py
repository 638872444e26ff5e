"""Workflow functions: task functions whose attempt replays the journal, and may end by suspending the run."""

import inspect
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial, wraps
from types import CodeType
from typing import Any, NoReturn, ParamSpec, TypeVar, final
from weakref import WeakSet

from kvstore.client.logs import Logger, log_once
from kvstore.pb.tasks_pb2 import Suspension, Task, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt, current, running
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.workflows.cache import RunCache
from kvstore.tasks.workflows.ending import finish
from kvstore.tasks.workflows.errors import ContinueAsNew, RunStopped
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.run import LenientRun
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.store import DryStore, Store
from kvstore.tasks.workflows.strict.run import StrictRun
from kvstore.tasks.workflows.threads import run_branch

P = ParamSpec("P")
R = TypeVar("R", covariant=True)  # noqa: PLC0105

log = Logger(__name__)
# The code objects of all workflow functions. They show on the stack whether a workflow has called another directly.
_bodies = WeakSet[CodeType]()


def continue_as_new(*args: Any, **kwargs: Any) -> NoReturn:
    """Leave the function, and start it again with these arguments and an empty journal. This call is not awaited.

    The run keeps its id, its parent, and the signals that it has not received yet. Its children continue without it.
    """
    function = current_run().function
    inner = _innermost_workflow()
    if inner is not None and inner != function._code:
        text = "continue_as_new in a directly called workflow restarts its caller; start it with `child` instead"
        log_once(log, text, workflow=inner.co_name, caller=function.name)
    raise ContinueAsNew(function.task(*args, **kwargs).payload)


def _innermost_workflow() -> CodeType | None:
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code in _bodies:
            return frame.f_code
    return None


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
                current()._failure = stopped.failure  # the worker reports this in place of a result

        self.function = attempt  # what the worker calls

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
        run = await self._take_cached(attempt)
        if run is None:
            run = await self._start(Store(attempt), (args, kwargs))

        try:
            suspension = await run.advance()
        except BaseException:
            await run.close()
            raise
        if suspension is None:
            await run.close()
            return await finish(run, attempt)

        if cache is not None and _may_stay_in_memory(attempt):
            await cache.keep(run)
        else:
            await run.close()
        raise RunStopped(_suspended(run, attempt, suspension))

    async def _start(self, store: Store, call: tuple[Sequence[Any], dict[str, Any]], loaded: int | None = None) -> Run:
        """Load the journal, and return a run that is about to replay it. `loaded` is as in `Journal.load`."""
        journal = Journal(store)
        await journal.load(loaded)
        args, kwargs = call
        if journal.continued.number:  # `continue_as_new` has replaced the arguments
            args, kwargs = self.decode_arguments(journal.continued.data)
        body = partial(self._body, *args, **kwargs)
        if self.is_async:
            return self._run_type(journal, self, partial(_call, body))
        return self._run_type(journal, self, partial(run_branch, body))

    async def _take_cached(self, attempt: Attempt) -> Run | None:
        """Take the run out of the worker's cache and bring it up to date. Returns None if it needs a full replay."""
        if attempt._run_cache is None:
            return None
        run: Run | None = attempt._run_cache.take(attempt.id)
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
        """Start a run that replays `journal` without any effect.

        loaded: if a real attempt starts the dry run, the number of the newest entry when that attempt began.
        """
        attempt = Attempt(real.id, real.number, lambda _: None, real.results, app=real._app)
        attempt.name = self.name
        attempt.failure = real.failure
        attempt.headers = real.headers
        attempt._payload = real._payload
        token = running.set(attempt)
        try:
            store = DryStore(attempt, journal, repeats_io=loaded is not None)
            return await self._start(store, self.decode_arguments(real._payload), loaded)
        finally:
            running.reset(token)


async def _call(body: Callable[[], Any]) -> Any:
    return await body()


def _may_stay_in_memory(attempt: Attempt) -> bool:
    # The writes, tasks and conditions that the function has collected in `current()` belong to this attempt. Only a
    # full replay would collect them again for the next attempt.
    has_collected = any([attempt.operations, attempt.tasks, attempt.compares, attempt._reads])
    return not has_collected and not attempt._is_stopping()


def _suspended(run: Run, attempt: Attempt, suspension: Suspension) -> Failure:
    """Return the outcome of an attempt that suspends its run, with the error of a step that awaits its retry."""
    outcome = Failure(error="", is_released=True, is_leaving=attempt._is_stopping(), suspension=suspension)
    step_failure = next(iter(run.step_failures.values()), None)
    if step_failure is None:
        return outcome
    return replace(outcome, step_error=step_failure.error, exception=step_failure.exception)
