"""Checks new code against the runs that are in progress, by replaying their journals without any effect."""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypeAlias

from kvstore.client.errors import NotFound
from kvstore.client.tasks import TaskInfo
from kvstore.pb.tasks_pb2 import Task, TaskJournalResponse
from kvstore.tasks.app import App
from kvstore.tasks.attempt.group_results import decode_results, group_results
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt
from kvstore.tasks.errors import FailedTask
from kvstore.tasks.workflows.engine.scheduler import Scheduler
from kvstore.tasks.workflows.errors import UNDECIDED, RunStopped
from kvstore.tasks.workflows.function import WorkflowFunction
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.store import ignore_progress

_UNFINISHED: Final = ("waiting", "delayed", "running")

_Verdict: TypeAlias = Literal["ok", "astray", "undecided"]


class Checked(NamedTuple):
    """The result of checking one run.

    ok: the new code can continue the run.
    astray: the new code does not match the run's journal.
    undecided: the check cannot tell, as when the function does I/O outside a step.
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
        verdict, reason = await _replay(await function.dry_run(attempt, journal))
    except ValueError as error:  # the run's arguments no longer fit
        verdict, reason = "astray", Failure(str(error)).summary
    return Checked(run.id, run.name, verdict, reason)


async def _replay(run: Run) -> tuple[_Verdict, str]:
    """Replay a run whose writes go nowhere. Returns whether the current code can continue it, and why not.

    The verdict is "astray" if the replay differs from the journal, and "ok" if it provably repeats the run's past.
    It is "undecided" if the replay cannot reach the end of that past, or if the journal holds too little to tell.
    """
    replay = run.replay
    try:
        await Scheduler(run).deliver_all()
    except RunStopped as stopped:
        was_stopped_by_io = stopped.failure is UNDECIDED
        if not was_stopped_by_io:
            return "astray", stopped.failure.summary
        # The I/O does not matter if the whole past was verified before it.
        if replay.is_in_past or replay.has_unverified_past:
            return "undecided", "the function does I/O outside a step"
    finally:
        await run.close()

    # Where fingerprints are missing, a difference may have gone unnoticed.
    if replay.has_unverified_past and not run.unverified_past.is_provably_repeated(replay.last_unverified_number):
        return "undecided", "it would go on, but its past has no fingerprint; that is safe if no call has changed"
    return "ok", ""


def _simulated_attempt(app: App, id_: str, task: Task) -> Attempt:
    """Return what `current()` would return on a worker that has been assigned the task."""
    attempt = Attempt(id_, number=1, tell=ignore_progress, app=app)
    attempt.name = task.name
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
