"""Workflow functions: task functions whose attempt replays the run's journal, and may end by suspending the run.

A worker calls a workflow like any other task. But the function that it calls is a wrapper, which loads the journal,
drives the user's function (the *body*) in a `Run` as far as it can go, and then finishes or suspends that run.
"""

import inspect
import traceback
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial, wraps
from types import CodeType
from typing import Any, NoReturn, final
from weakref import WeakSet

from kvstore.pb.tasks_pb2 import Task, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt, current, running
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.workflows.engine.ending import finish
from kvstore.tasks.workflows.engine.scheduler import Scheduler
from kvstore.tasks.workflows.engine.suspending import suspend, take_cached
from kvstore.tasks.workflows.engine.timers import begin_asyncio_timer
from kvstore.tasks.workflows.errors import ContinueAsNew, RunStopped
from kvstore.tasks.workflows.journal.entries import is_event
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.run import Run, current_run
from kvstore.tasks.workflows.store import DryStore, Store
from kvstore.tasks.workflows.sync_bridge import run_branch

# The code objects of all workflow functions. They show on the stack whether a workflow has called another directly.
_bodies = WeakSet[CodeType]()


def continue_as_new(*args: Any, **kwargs: Any) -> NoReturn:
    """Leave the function, and start it again with these arguments and an empty journal. This call is not awaited.

    The run keeps its id, its parent, and the signals that it has not received yet. Its children continue without it.

    The run is dead-lettered without compensation if it has written through `current()` outside steps, or if another
    workflow has called this one directly instead of starting it with `child`.
    """
    run = current_run()
    function = run.function
    inner = _innermost_workflow()
    if inner is not None and inner != function._code:
        problem = f"continue_as_new would restart {function.name}; start {inner.co_name} with child() instead"
        raise run.stop(Failure(problem, is_final=True))
    raise ContinueAsNew(function._signature().encode_arguments(args, kwargs, exact=False))


def _innermost_workflow() -> CodeType | None:
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code in _bodies:
            return frame.f_code
    return None


@final
class WorkflowFunction[**P, R](TaskFunction[P, R]):
    """A function registered with `App.workflow`. It is submitted like a task function.

    Calling it from another workflow runs it as a part of that run.
    """

    _is_workflow = True

    def __init__(self, function: Callable[P, Any], name: str, **options: Any) -> None:
        super().__init__(function, name, **options)
        self._body = function
        self._code = getattr(inspect.unwrap(function), "__code__", None)
        if self._code is not None:
            _bodies.add(self._code)
        self.is_async = inspect.iscoroutinefunction(inspect.unwrap(function))

        @wraps(function)
        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            try:
                return await self._attempt(args, kwargs)
            except RunStopped as stopped:
                current()._failure = stopped.failure  # the worker reports this in place of a result

        self.function = wrapper  # what the worker calls

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        return self._body(*args, **kwargs)

    def _new_template(self) -> Task:
        template = super()._new_template()
        template.is_workflow = True
        return template

    async def _attempt(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Return the function's result, or raise its error. Raises `RunStopped` if the attempt ends otherwise."""
        attempt = current()
        run = await take_cached(attempt, self._body)
        if run is None:
            journal = Journal(Store(attempt))
            await journal.load()
            try:
                run = self._new_run(journal, args, kwargs)
            except ValueError as error:  # the arguments do not fit this code
                attempt._failure = replace(Failure.of(error), is_final=False, is_unfit=True, is_astray=True)
                raise

        try:
            suspension = await Scheduler(run).advance()
        except BaseException:
            await run.close()
            raise
        if suspension is not None:
            outcome = await suspend(run, attempt, suspension)
            raise RunStopped(outcome)
        await run.close()
        return await finish(run, attempt)

    def _new_run(self, journal: Journal, args: Sequence[Any], kwargs: dict[str, Any]) -> Run:
        """Return a run that is about to replay the journal."""
        if journal.continued.number:  # `continue_as_new` has replaced the arguments
            args, kwargs = self.decode_arguments(journal.continued.data)
        elif all(map(is_event, journal.entries)):  # a run that has started goes on with its arguments as they are
            self._signature().decode_arguments(current()._payload)
        if journal.has_untried_workers and (mismatch := self._signature().mismatch(args, kwargs)):
            raise RunStopped(Failure.refusal(mismatch))
        body = partial(self._body, *args, **kwargs)
        call_body = _call_in_task if self.is_async else run_branch  # the latter runs the body in a thread
        return Run(journal, self, partial(call_body, body), begin_asyncio_timer)

    async def dry_run(self, attempt: Attempt, snapshot: TaskJournalResponse) -> Run:
        """Start a run that replays a snapshot of a journal, without running steps or writing entries."""
        token = running.set(attempt)
        try:
            journal = Journal(DryStore(attempt, snapshot))
            args, kwargs = self.decode_arguments(attempt._payload)
            await journal.load()
            return self._new_run(journal, args, kwargs)
        finally:
            running.reset(token)


async def _call_in_task(body: Callable[[], Any]) -> Any:
    """Delay the call until the run's task has started, since a decorator of the body may run code at once."""
    return await body()
