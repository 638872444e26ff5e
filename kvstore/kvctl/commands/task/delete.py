"""`kvctl task delete`. With --erase, erasure.py then removes the deleted tasks from the members' files.

A run that is astray is deleted without compensation. The confirmation counts such runs.
"""

from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.client.errors import NotFound, PreconditionFailed, UpgradeRequired
from kvstore.common.reserved import QUEUE_KEYS
from kvstore.kvctl.arguments import Yes, require_terminal
from kvstore.kvctl.commands.history import erase as history_erase
from kvstore.kvctl.commands.task import arguments, selection
from kvstore.kvctl.commands.task.erasure import ERASE_ALL_COMMANDS, advise_on_failure, erase_deleted_tasks
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import counted, escaped, flush, say
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client.tasks import Deleted, DeletionFilters

_FINISHED_MESSAGE: Final = "No file of any member holds the deleted tasks, except for earlier backups"
_COPIES_NOTE: Final = (
    "Keys, messages and other tasks may hold copies, such as a child's result in its parent's journal, "
    "or a descendant whose link to the run has expired. `kvctl task list --text` searches the remaining arguments."
)
_NOT_ERASED: Final = (
    "no task was deleted, so nothing was erased; "
    f"to erase tasks that were deleted earlier, run `kvctl history erase {QUEUE_KEYS.decode()}`"
)


async def task_delete(
    context: SimpleOrJson,
    ids: Annotated[
        list[str] | None, typer.Argument(metavar="[ID]...", help="The tasks to delete.", show_default=False)
    ] = None,
    queue: arguments.Queue = None,
    state: arguments.State = None,
    name: arguments.Name = None,
    parent: arguments.Parent = None,
    workflows: arguments.Workflows = False,
    since: arguments.Since = None,
    until: arguments.Until = None,
    finished_before: arguments.FinishedBefore = None,
    text: arguments.Text = None,
    task_key: arguments.Key = None,
    astray: arguments.Astray = False,
    select_all: selection.SelectAll = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only print the IDs of what would be deleted.")] = False,
    yes: Yes = False,
    erase: Annotated[
        bool, typer.Option("--erase", help="Then remove all deleted tasks from the members' files. Requires root.")
    ] = False,
    wait: history_erase.Wait = "30m",
) -> None:
    """Delete finished tasks and workflow runs, with their arguments, results, journals and finished descendants.

    The final task of a group takes the group's other tasks with it. Prompts for confirmation, and prints the number of
    deleted tasks. Their IDs can then be used again. The exit code is 1 if a selected task stays, for example because it
    or a descendant is unfinished, or if --erase finds nothing to delete.

    A task or descendant also stays if it finished after --finished-before (or else --until), or if it is a dead letter
    and --state names another state. Only --queue selects the dead letters of a subscription. A task stays if --text
    matches only a part of a longer word, number or email address; delete it by its ID.

    --erase rewrites the files of all members, as `kvctl history erase` does. A member that ships its log to a
    --backup-dir loses all earlier points in time there.

    Examples:

    kvctl task delete order-1042 --erase

    kvctl task delete --queue images --state completed --finished-before "2d ago" --dry-run
    """
    filters = arguments.parse_filters(
        "task delete",
        workflows,
        astray,
        queue=queue,
        state=state,
        name=name,
        parent=parent,
        since=since,
        until=until,
        finished_before=finished_before,
        text=text,
        task_key=task_key,
    )
    wait_seconds = seconds(wait, "--wait")
    ids = ids or []
    selection.check("task delete", ids, filters, select_all)
    require_terminal("task delete", yes=yes or dry_run)
    if erase:  # fail before anything is deleted if the user may not erase
        await context.client.erase_history(QUEUE_KEYS, dry_run=True)

    if dry_run:
        plan = await _delete(context, ids, filters, dry_run=True)
        selection.show_plan(context, plan)
        _say_astray(plan)
        return

    confirmed_ids = None  # with --yes, every matching task is deleted
    if not yes:
        plan = await _delete(context, ids, filters, dry_run=True)
        _confirm(plan, erase)
        confirmed_ids = plan.ids

    # If the deletion stops halfway, the user must be told how to erase the tasks that are already deleted.
    erasure_advice: AbstractContextManager[None] = advise_on_failure(ERASE_ALL_COMMANDS) if erase else nullcontext()
    with erasure_advice:
        result = await _delete(context, ids, filters, among=confirmed_ids)

    selection.say_refusals(result)
    if erase:
        await _erase_and_report(context, result, wait_seconds)
    else:
        context.show(_counts_json(result), str(result.deleted))
    if result.refused:
        flush()
        raise Failure(f"{counted(result.refused, 'task')} could not be deleted")


async def _delete(
    context: Context,
    ids: list[str],
    filters: DeletionFilters,
    *,
    dry_run: bool = False,
    among: Collection[str] | None = None,
) -> Deleted:
    """Delete the tasks with these IDs or, without IDs, those that match the filters.

    among: limits the filters to the tasks that the user has confirmed.
    """
    if ids:
        return await _delete_by_id(context, ids, dry_run)
    # `everything` only permits a call without filters, as --all makes. Any filters still apply.
    return await context.client.tasks.delete_all(everything=True, among=among, dry_run=dry_run, **filters)


async def _delete_by_id(context: Context, ids: list[str], dry_run: bool) -> Deleted:
    """Delete each task with its descendants, and merge the results. A refusal does not stop the other deletions."""
    from kvstore.client.tasks import Deleted

    deleted: dict[str, None] = {}  # an ordered set
    reasons: dict[str, str] = {}
    parents: frozenset[str] = frozenset()
    astray: frozenset[str] = frozenset()
    for id_ in ids:
        if id_ in deleted:  # it was a descendant of an earlier task
            continue
        try:
            # A descendant, or another task of the same group, may prevent the deletion. With `partly`, the client then
            # returns the reason in `result.reasons` instead of raising an error.
            result = await context.client.tasks.delete(id_, dry_run=dry_run, partly=True)
        except UpgradeRequired:
            # This subclass of PreconditionFailed would be raised for every task, so it fails the whole command.
            raise
        except (NotFound, PreconditionFailed) as error:
            reasons[id_] = error.message
            continue
        deleted |= dict.fromkeys(result.ids)
        reasons |= result.reasons
        parents |= result.parents
        astray |= result.astray

    # A task whose own deletion was refused may have been deleted together with a task that comes later in `ids`.
    refused = {id_: reason for id_, reason in reasons.items() if id_ not in deleted}
    return Deleted(tuple(deleted), refused, parents, astray)


def _confirm(plan: Deleted, erase: bool) -> None:
    selection.say_plan("delete", plan)
    _say_astray(plan)
    if erase:
        say("Members that ship their log to a --backup-dir lose all earlier points in time there.")
    typer.confirm("Delete and erase permanently?" if erase else "Delete permanently?", abort=True, err=True)


def _say_astray(plan: Deleted) -> None:
    if plan.astray:
        runs = counted(len(plan.astray), "astray run")
        say(f"This includes {runs}. Such a run has not finished, and deleting it compensates nothing.")


def _counts_json(result: Deleted) -> dict[str, int]:
    return {"deleted": result.deleted, "refused": result.refused}


async def _erase_and_report(context: Context, result: Deleted, wait_seconds: float) -> None:
    if not result.deleted:
        context.show(_counts_json(result), "0")
        flush()
        raise Failure(_NOT_ERASED)

    say(f"Deleted {counted(result.deleted, 'task')}.")
    with advise_on_failure(ERASE_ALL_COMMANDS):
        await _warn_of_remaining_parents(context, result)

    erasure_number = await erase_deleted_tasks(context.client, result.ids)
    status = await history_erase.wait_for_erasure(context.client, erasure_number, wait_seconds)
    document = _counts_json(result) | {"erasure": erasure_number} | history_erase.members_json(status, erasure_number)
    context.show(document, str(result.deleted))
    history_erase.report_outcome(context, status, erasure_number, _FINISHED_MESSAGE, _COPIES_NOTE)


async def _warn_of_remaining_parents(context: Context, result: Deleted) -> None:
    for parent in sorted(result.parents - set(result.ids)):
        if await _task_exists(context, parent):
            say(f"warning: the run {escaped(parent)} stays, and its journal keeps the results of its children")


async def _task_exists(context: Context, id_: str) -> bool:
    try:
        await context.client.tasks.get(id_)
    except NotFound:
        return False
    return True
