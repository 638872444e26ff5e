"""Checks new code against the runs that are in progress, by replaying their journals without any effect."""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from kvstore.client.errors import NotFound, PreconditionFailed
from kvstore.client.tasks import TaskInfo
from kvstore.pb.tasks_pb2 import TaskJournalResponse
from kvstore.tasks.app import App
from kvstore.tasks.attempt.group_results import group_results
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt
from kvstore.tasks.errors import FailedTask
from kvstore.tasks.workflows.function import WorkflowFunction
from kvstore.tasks.workflows.run import Verdict

_UNFINISHED: Final = ("waiting", "delayed", "running")


class Checked(NamedTuple):
    id: str
    name: str
    verdict: Literal["ok", "astray", "undecided"]
    reason: str = ""


async def check_runs(app: App, queues: Sequence[str] = ()) -> AsyncIterator[Checked]:
    """Replay each unfinished run in the queues, which are by default those of the app's workflows."""
    own = {name: one.queue for name, one in app.functions.items() if isinstance(one, WorkflowFunction)}
    for queue in queues or sorted({*own.values()}):
        # One scan of all states, since a run changes its state meanwhile.
        async for run in app.client.tasks.find_all(queue=queue):
            if run.is_workflow and run.state in _UNFINISHED:
                with suppress(NotFound):  # the run has finished and was deleted
                    yield await _check(app, run)
    # A run in another queue may belong to another app, so it must not fail the check.
    with suppress(PreconditionFailed):  # below feature level 7, no index finds them
        for name in () if queues else own:
            async for run in app.client.tasks.find_all(name=name):
                if run.is_workflow and run.state in _UNFINISHED and run.queue not in own.values():
                    yield Checked(run.id, name, "undecided", f"to replay it, name its queue {run.queue} in --queues")


async def _check(app: App, run: TaskInfo) -> Checked:
    function = app.functions.get(run.name)
    if not isinstance(function, WorkflowFunction):
        return Checked(run.id, run.name, "astray", "the app has no workflow with this name")
    journal = TaskJournalResponse(more=True)
    while journal.more:
        after = journal.entries[-1].number if journal.entries else 0
        journal.more = False
        journal.MergeFrom(await app.client.tasks._journal_page(run.id, after))
    task = await app.client.tasks._definition(run.id)
    attempt = Attempt(run.id, 1, lambda _: None, app=app)
    attempt._task, attempt._payload, attempt.failure = task, task.payload, FailedTask.of(task)
    try:
        results = await group_results(app.client.tasks, task) if task.waits_for else ()
        attempt.results = [app.decode_result(*one) if isinstance(one, tuple) else one for one in results]
        verdict = await function._run_type.check(lambda: function.dry_run(attempt, journal))
    except ValueError as error:  # the run's arguments no longer fit
        verdict = Verdict.of(Failure(str(error)))
    return Checked(run.id, run.name, *verdict)
