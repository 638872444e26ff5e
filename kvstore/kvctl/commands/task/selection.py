"""Checks and shows the tasks that `kvctl task cancel` or `kvctl task delete` selects."""

from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import counted, escaped, present, say

if TYPE_CHECKING:
    from kvstore.client.tasks import CancelledTasks, Deleted, TaskFilters

SHOWN_MAX: Final = 10  # the most tasks that a prompt or a list of refusals names

SelectAll = Annotated[bool, typer.Option("--all", help="Select all tasks, if no filter is given.")]


def check(subcommand: str, ids: list[str], filters: TaskFilters, select_all: bool) -> None:
    selects_by_filter = bool(filters) or select_all
    if bool(ids) == selects_by_filter:  # both were given, or neither was
        raise usage(f"{subcommand}: give either IDs, or filters or --all")
    if "" in (*ids, *filters.values()):
        raise usage(f"{subcommand}: an ID or a filter is empty")


def show_plan(context: Context, plan: CancelledTasks | Deleted) -> None:
    """Print the result of --dry-run."""
    document = present(ids=list(plan.ids))  # the JSON omits empty fields
    if plan.reasons:
        document["refused"] = plan.reasons
    lines = [escaped(id_) for id_ in plan.ids]
    context.show(document, *lines)
    say_refusals(plan)


def say_plan(verb: str, plan: CancelledTasks | Deleted) -> None:
    """Print the summary that comes before a prompt."""
    say_refusals(plan)
    say(f"To {verb}: {counted(len(plan.ids), 'task')}")
    for id_ in plan.ids[:SHOWN_MAX]:
        say(f"  {escaped(id_)}")
    if len(plan.ids) > SHOWN_MAX:
        say(f"  and {len(plan.ids) - SHOWN_MAX} more, which --dry-run prints")


def say_refusals(result: CancelledTasks | Deleted) -> None:
    for id_, reason in list(result.reasons.items())[:SHOWN_MAX]:
        say(f"refused: {escaped(id_)}: {escaped(reason)}")
    if result.refused > SHOWN_MAX:
        say(f"refused: {result.refused - SHOWN_MAX} more")
