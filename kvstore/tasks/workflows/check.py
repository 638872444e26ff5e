"""Checks new code against the runs that are in progress, by replaying their journals without any effect."""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Literal, NamedTuple, cast

from kvstore.client.errors import NotFound, PreconditionFailed
from kvstore.client.tasks import TaskInfo
from kvstore.pb.tasks_pb2 import Task, TaskJournalResponse
from kvstore.tasks.app import App
from kvstore.tasks.attempt.group_results import decode_results, group_results
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt
from kvstore.tasks.errors import FailedTask
from kvstore.tasks.workflows.function import WorkflowFunction
from kvstore.tasks.workflows.lenient.check import check_lenient
from kvstore.tasks.workflows.store import ignore_progress
from kvstore.tasks.workflows.strict.check import check_strict
from kvstore.tasks.workflows.strict.run import StrictRun
from kvstore.tasks.workflows.verdict import Verdict

_UNFINISHED: Final = ("waiting", "delayed", "running")


class Checked(NamedTuple):
    """The result of checking one run.

    ok: the new code can continue the run.
    astray: the new code does not match the run's journal.
    undecided: the check cannot tell, as when the code uses the result of a step that has not run yet.
    """

    id: str
    name: str
    verdict: Literal["ok", "astray", "undecided"]
    reason: str = ""


async def check_runs(app: App, queues: Sequence[str] = ()) -> AsyncIterator[Checked]:
    """Replay each unfinished run in the queues, which are by default those of the app's workflows.

    By default, also report the runs of these workflows in other queues, as undecided.
    """
    workflows = {name: function for name, function in app.functions.items() if isinstance(function, WorkflowFunction)}
    app_queues = sorted({function.queue for function in workflows.values()})
    for queue in queues or app_queues:
        # One scan covers all states, since a run may change its state meanwhile.
        async for run in app.client.tasks.find_all(queue=queue):
            if _is_unfinished_run(run):
                with suppress(NotFound):  # the run has finished and was deleted
                    yield await _check(app, run)
    if not queues:
        async for checked in _runs_in_other_queues(app, workflows, app_queues):
            yield checked


async def _runs_in_other_queues(app: App, names: Iterable[str], app_queues: list[str]) -> AsyncIterator[Checked]:
    """Report runs without replaying them. They may belong to another app, so they must not fail the check."""
    with suppress(PreconditionFailed):  # below feature level 7, there is no index of names
        for name in names:
            async for run in app.client.tasks.find_all(name=name):
                if _is_unfinished_run(run) and run.queue not in app_queues:
                    yield Checked(run.id, name, "undecided", f"to replay it, name its queue {run.queue} in --queues")


def _is_unfinished_run(task: TaskInfo) -> bool:
    return task.is_workflow and (task.state in _UNFINISHED or task.is_astray)


async def _check(app: App, run: TaskInfo) -> Checked:
    """Replay one run, in a simulated attempt with the data that a worker would receive."""
    function = app.functions.get(run.name)
    if not isinstance(function, WorkflowFunction):
        return Checked(run.id, run.name, "astray", "the app has no workflow with this name")

    journal = await _read_journal(app, run.id)
    task = await app.client.tasks._definition(run.id)
    attempt = _simulated_attempt(app, run.id, task)
    try:
        results = await group_results(app.client.tasks, task) if task.waits_for else ()  # a group's final task
        attempt.results = decode_results(app, results)
        start_replay = partial(function.dry_run, attempt, journal)  # a check may need more than one replay
        if function._run_type is StrictRun:
            verdict = await check_strict(cast(StrictRun, await start_replay()))
        else:
            verdict = await check_lenient(start_replay)
    except ValueError as error:  # the run's arguments no longer fit
        verdict = Verdict.of(Failure(str(error)))
    return Checked(run.id, run.name, verdict.word, verdict.reason)


def _simulated_attempt(app: App, id_: str, task: Task) -> Attempt:
    """Return what `current()` would return on a worker that has been assigned the task."""
    attempt = Attempt(id_, number=1, tell=ignore_progress, app=app)
    attempt.failure = FailedTask.of(task)
    attempt._task = task
    attempt._payload = task.payload
    return attempt


async def _read_journal(app: App, id_: str) -> TaskJournalResponse:
    journal = TaskJournalResponse(more=True)
    while journal.more:
        after = journal.entries[-1].number if journal.entries else 0
        journal.more = False  # merging never clears a field
        journal.MergeFrom(await app.client.tasks._journal_page(id_, after))
    return journal
