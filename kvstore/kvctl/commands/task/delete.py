"""`kvctl task delete`.

A deleted task's bytes can linger in the members' files. --erase therefore commits an erasure, which makes every member
rewrite its files. Django tasks also store their errors in keys under DJANGO_KEYS, whose history must be erased too.
"""

import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.client.errors import NotFound, PreconditionFailed, UpgradeRequired
from kvstore.common.reserved import DJANGO_KEYS, QUEUE_KEYS
from kvstore.kvctl.arguments import Yes
from kvstore.kvctl.commands.history import erase as history_erase
from kvstore.kvctl.commands.task import arguments
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import counted, escaped, flush, present, say
from kvstore.kvctl.session import Session, SimpleOrJson
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.tasks import Deleted, DeletionFilters

SHOWN_MAX: Final = 10  # the most tasks that a prompt or a list of refusals names
_FINISHED_MESSAGE: Final = "No file of any member holds the deleted tasks, except for earlier backups"
_COPIES_NOTE: Final = (
    "Keys, messages and other tasks may hold copies, such as a child's result in its parent's journal, "
    "or a descendant whose link to the run has expired. `kvctl task list --text` searches the remaining arguments."
)
_NOT_ERASED: Final = (
    "no task was deleted, so nothing was erased; "
    f"to erase tasks that were deleted earlier, run `kvctl history erase {QUEUE_KEYS.decode()}`"
)
_ERASE_TASKS_COMMAND: Final = f"kvctl history erase {QUEUE_KEYS.decode()} --yes"
_ERASE_ALL_COMMANDS: Final = (
    _ERASE_TASKS_COMMAND,
    f"kvctl history erase {DJANGO_KEYS} --prefix --yes  # for Django tasks; erases the past errors of all of them",
)


async def task_delete(
    session: SimpleOrJson,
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
    select_all: Annotated[bool, typer.Option("--all", help="Select all tasks, if no filter is given.")] = False,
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
        queue=queue,
        state=state,
        name=name,
        parent=parent,
        since=since,
        until=until,
        finished_before=finished_before,
        text=text,
    )
    wait_seconds = seconds(wait, "--wait")
    ids = ids or []
    selects_by_filter = bool(filters) or select_all
    if bool(ids) == selects_by_filter:  # both or neither
        raise usage("task delete: give either IDs, or filters or --all")
    if "" in (*ids, *filters.values()):
        raise usage("task delete: an ID or a filter is empty")
    if not (yes or dry_run or sys.stdin.isatty()):
        raise usage("task delete prompts for confirmation; add --yes when stdin is not a terminal")
    if erase:  # fail before anything is deleted if the user may not erase
        await session.client.erase_history(QUEUE_KEYS, dry_run=True)

    if dry_run:
        plan = await _delete(session, ids, filters, dry_run=True)
        session.show(present(ids=list(plan.ids), refused=plan.reasons or None), *map(escaped, plan.ids))
        _say_refusals(plan)
        return

    confirmed_ids = None
    if not yes:
        plan = await _delete(session, ids, filters, dry_run=True)
        _confirm(plan, erase)
        confirmed_ids = plan.ids
    with _advise_on_failure(_ERASE_ALL_COMMANDS) if erase else nullcontext():
        result = await _delete(session, ids, filters, among=confirmed_ids)

    _say_refusals(result)
    if erase:
        await _erase_and_report(session, result, wait_seconds)
    else:
        session.show(_counts(result), str(result.deleted))
    if result.refused:
        flush()
        raise Failure(f"{counted(result.refused, 'task')} could not be deleted")


async def _delete(
    session: Session,
    ids: list[str],
    filters: "DeletionFilters",
    *,
    dry_run: bool = False,
    among: Collection[str] | None = None,
) -> "Deleted":
    """Delete the tasks with these IDs or, without IDs, those that match the filters.

    among: limits the filters to the tasks that the user has confirmed.
    """
    from kvstore.client.tasks import Deleted

    if not ids:
        return await session.client.tasks.delete_all(everything=True, among=among, dry_run=dry_run, **filters)

    deleted: dict[str, None] = {}  # an ordered set
    reasons: dict[str, str] = {}
    parents: frozenset[str] = frozenset()
    for id_ in ids:
        if id_ in deleted:  # it was a descendant of an earlier task
            continue
        try:
            # With `partly`, a task that must stay for a descendant or its group is reported in `reasons`.
            result = await session.client.tasks.delete(id_, dry_run=dry_run, partly=True)
        except UpgradeRequired:  # a kind of PreconditionFailed that concerns all tasks
            raise
        except (NotFound, PreconditionFailed) as error:
            reasons[id_] = error.message
            continue
        deleted |= dict.fromkeys(result.ids)
        reasons |= result.reasons
        parents |= result.parents

    refused = {id_: reason for id_, reason in reasons.items() if id_ not in deleted}
    return Deleted(tuple(deleted), refused, parents)


def _confirm(plan: "Deleted", erase: bool) -> None:
    _say_refusals(plan)
    say(f"To delete: {counted(plan.deleted, 'task')}")
    for id_ in plan.ids[:SHOWN_MAX]:
        say(f"  {escaped(id_)}")
    if plan.deleted > SHOWN_MAX:
        say(f"  and {plan.deleted - SHOWN_MAX} more, which --dry-run prints")
    if erase:
        say("Members that ship their log to a --backup-dir lose all earlier points in time there.")
    typer.confirm("Delete and erase permanently?" if erase else "Delete permanently?", abort=True, err=True)


def _counts(result: "Deleted") -> dict[str, int]:
    return {"deleted": result.deleted, "refused": result.refused}


async def _erase_and_report(session: Session, result: "Deleted", wait_seconds: float) -> None:
    if not result.deleted:
        session.show(_counts(result), "0")
        flush()
        raise Failure(_NOT_ERASED)

    say(f"Deleted {counted(result.deleted, 'task')}.")
    for parent in sorted(result.parents - set(result.ids)):
        with _advise_on_failure(_ERASE_ALL_COMMANDS), suppress(NotFound):
            await session.client.tasks.get(parent)  # a probe: NotFound skips the warning
            say(f"warning: the run {escaped(parent)} stays, and its journal keeps the results of its children")

    erasure_number = await _erase(session.client, result.ids)
    status = await history_erase.wait_for_erasure(session.client, erasure_number, wait_seconds)
    document = _counts(result) | {"erasure": erasure_number} | history_erase.members_json(status, erasure_number)
    session.show(document, str(result.deleted))
    history_erase.report(session, status, erasure_number, _FINISHED_MESSAGE, _COPIES_NOTE)


async def _erase(client: "Client", ids: Collection[str]) -> int:
    """Commit the erasures for these deleted tasks, and return the number of the last one."""
    # An erasure rewrites all files, whatever its keys. Only Django's tasks have past values in the history.
    with _advise_on_failure(_ERASE_ALL_COMMANDS):
        django_plan = await client.erase_history(DJANGO_KEYS, prefix=True, dry_run=True)
        has_django = django_plan.values or django_plan.more
        attempts = await _django_attempts(client, ids) if has_django else {}

    if attempts:
        remaining_commands = {prefix: f"kvctl history erase {prefix} --prefix --yes" for prefix in attempts}
        # `values()` is a live view, so a failure prints only the commands for the prefixes that are left.
        with _advise_on_failure(remaining_commands.values()):
            for prefix, keys in attempts.items():
                range_end = max(keys) + b"\0"  # the first possible key after the last one
                result = await client.erase_history(min(keys), range_end)
                del remaining_commands[prefix]
    else:
        with _advise_on_failure([_ERASE_TASKS_COMMAND]):
            result = await client.erase_history(QUEUE_KEYS)

    if has_django:
        say(f"Past errors of other Django tasks are kept; `kvctl history erase {DJANGO_KEYS} --prefix` erases them.")
    return result.erasure.number


async def _django_attempts(client: "Client", ids: Collection[str]) -> dict[str, set[bytes]]:
    """Return the keys in the history that have held the errors of these tasks, by each task's prefix."""
    from kvstore.client.tasks.deleting import django_prefix, is_django_attempt

    prefixes = set(map(django_prefix, ids))
    attempts: dict[str, set[bytes]] = {}
    async for change in client.history(DJANGO_KEYS, prefix=True):
        key = change.event.kv.key
        prefix = key[: key.rfind(b"/") + 1].decode(errors="replace")  # up to and including the last slash
        if prefix in prefixes and is_django_attempt(key, prefix):
            attempts.setdefault(prefix, set()).add(key)
    return dict(sorted(attempts.items()))


@contextmanager
def _advise_on_failure(commands: Iterable[str]) -> Iterator[None]:
    """If the block fails or is interrupted, print the commands that finish the erasure."""
    try:
        yield
    except BaseException:
        say("The erasure is NOT complete. A second run will not find the tasks deleted so far; to erase those, run:")
        for command in commands:
            say(f"  {command}")
        raise


def _say_refusals(result: "Deleted") -> None:
    for id_, reason in list(result.reasons.items())[:SHOWN_MAX]:
        say(f"refused: {escaped(id_)}: {escaped(reason)}")
    if result.refused > SHOWN_MAX:
        say(f"refused: {result.refused - SHOWN_MAX} more")
