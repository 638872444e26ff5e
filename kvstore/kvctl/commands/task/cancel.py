"""`kvctl task cancel`, for one task or for all that match filters."""

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from kvstore.client.errors import ClientError
from kvstore.client.task_states import state_word
from kvstore.kvctl.arguments import Yes, require_terminal
from kvstore.kvctl.commands.task import arguments, selection
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import counted, escaped, flush

if TYPE_CHECKING:
    from kvstore.client.tasks import TaskFilters

Force = Annotated[
    bool,
    typer.Option(
        "--force", help="Do not let a workflow run compensate or cancel its children, and free a task's key at once."
    ),
]


async def task_cancel(
    context: SimpleOrJson,
    id_: Annotated[str | None, typer.Argument(metavar="[ID]", help="The task ID.", show_default=False)] = None,
    force: Force = False,
    queue: arguments.Queue = None,
    state: arguments.State = None,
    name: arguments.Name = None,
    parent: arguments.Parent = None,
    workflows: arguments.Workflows = False,
    since: arguments.Since = None,
    until: arguments.Until = None,
    text: arguments.Text = None,
    task_key: arguments.Key = None,
    astray: arguments.Astray = False,
    select_all: selection.SelectAll = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only print the IDs of what would be cancelled.")] = False,
    yes: Yes = False,
) -> None:
    """Cancel a task, or all unfinished tasks that match filters. The worker of a running task is asked to stop it.

    With an ID, prints the task's new state. With filters or --all, prompts for confirmation, and prints the number of
    cancelled tasks. The exit code is then 1 if a selected task was not cancelled, for example because it has finished
    meanwhile, or because --text matches only a part of a longer word, number or email address.

    The filters apply when a task is listed, so a waiting task that starts just afterwards is still cancelled. They do
    not select the messages of a subscription.

    Examples:

    kvctl task cancel 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19

    kvctl task cancel --queue images --state waiting --dry-run
    """
    filters = arguments.parse_filters(
        "task cancel",
        workflows,
        astray,
        queue=queue,
        state=state,
        name=name,
        parent=parent,
        since=since,
        until=until,
        text=text,
        task_key=task_key,
    )
    if id_ is None:
        selection.check("task cancel", [], filters, select_all)
        await _cancel_matching(context, filters, force=force, dry_run=dry_run, yes=yes)
    elif filters or select_all or dry_run:
        raise usage("task cancel: an ID cannot be combined with filters, --all or --dry-run")
    else:
        await _cancel_one(context, id_, force)


async def _cancel_matching(context: Context, filters: TaskFilters, *, force: bool, dry_run: bool, yes: bool) -> None:
    # `everything` only permits a call without filters, as --all makes. Any filters still apply.
    cancel_all = partial(context.client.tasks.cancel_all, everything=True, force=force, **filters)
    if dry_run:
        selection.show_plan(context, await cancel_all(dry_run=True))
        return

    confirmed_ids = None  # with --yes, every matching task is cancelled
    if not yes:
        require_terminal("task cancel", yes=yes)
        plan = await cancel_all(dry_run=True)
        selection.say_plan("cancel", plan)
        typer.confirm("Cancel these tasks?", abort=True, err=True)
        confirmed_ids = plan.ids

    result = await cancel_all(among=confirmed_ids)
    selection.say_refusals(result)
    context.show({"cancelled": result.cancelled, "refused": result.refused}, str(result.cancelled))
    if result.refused:
        flush()
        raise Failure(f"{counted(result.refused, 'task')} could not be cancelled")


async def _cancel_one(context: Context, id_: str, force: bool) -> None:
    state = await context.client.tasks.cancel(id_, force=force, exact=False)
    if state == "running":
        line = f"running; {await _pending_cancellation_text(context, id_)}"
    elif context.is_for_people:
        line = state_word(state)
    else:
        line = state
    context.show({"id": id_, "state": state}, line)


async def _pending_cancellation_text(context: Context, id_: str) -> str:
    """Fetch a task whose cancellation has not taken effect yet, and describe what the cancellation waits for."""
    with suppress(ClientError):
        task = await context.client.tasks.get(id_, exact=False)
        if task.state in ("waiting", "delayed"):  # a workflow run that no worker is running now
            return (
                f"it is cancelled once a worker of the queue {escaped(task.queue)} has resumed it; "
                "--force cancels it now, without its compensation"
            )
        return "its worker has been told"
    return "the cancellation is stored"  # the task could not be read
