"""`kvctl task list`."""

from collections.abc import AsyncIterator
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from kvstore.client.errors import PreconditionFailed
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.kvctl.commands.task import arguments, output
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import say
from kvstore.kvctl.tables import open_table

if TYPE_CHECKING:
    from kvstore.client.tasks import TaskFilters, TaskInfo


NO_LIMIT = 0


class Order(StrEnum):
    NEWEST = "newest"
    ID = "id"


async def task_list(
    context: Context,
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
    order: Annotated[Order | None, typer.Option(help="Sort by the time of submission, or by ID.")] = None,
    limit: Annotated[int, typer.Option(min=0, help="Print at most this many tasks; 0 means no limit.")] = 100,
) -> None:
    """List tasks and workflow runs, including finished ones that are still retained.

    A terminal and -w table get the newest first, each with its call, start time and duration. Other output is for
    scripts: it has the API's names of the states, and is sorted by ID unless a filter other than --queue and --state is
    given. A list that is newest first omits a subscription's messages, except for the dead letters, and warns if
    --queue names one.

    Examples:

    kvctl task list --queue images --state dead-lettered

    kvctl task list --name order --text 1042 --since "2h ago"

    kvctl task list --queue imports --task-key acme

    kvctl task list --order newest --limit 0 -w json
    """
    # `parse_filters` refuses an option that is given twice. Existing scripts repeat --queue and --state, so only the
    # last value of each is passed on.
    if queue:
        queue = [queue[-1]]
    if state:
        state = [state[-1]]
    filters: TaskFilters = arguments.parse_filters(
        "task list",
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
    other_filters = filters.keys() - {"queue", "state"}
    # Only the index can tell suspended workflow runs from delayed tasks.
    needs_index = bool(other_filters) or state == ["suspended"]
    if needs_index:
        if order is Order.ID:
            raise usage("task list: --order id works only with --queue and with a --state other than suspended")
        order = Order.NEWEST

    if order is None:
        order = await _choose_order(context, filters)

    # Fetch one task more than the limit, to find out whether the list is complete.
    fetch_limit = NO_LIMIT if limit == NO_LIMIT else limit + 1
    tasks = context.client.tasks.find_all(newest_first=order is Order.NEWEST, limit=fetch_limit, **filters)
    await _print_tasks(context, tasks, limit)


async def _print_tasks(context: Context, tasks: AsyncIterator[TaskInfo], limit: int) -> None:
    """Print up to `limit` tasks: as a table for people, and as they arrive for scripts."""
    count = 0
    partial_matches = 0
    has_more = False
    with open_table(context, output.TASK_TITLES) as add_row:
        async for task in tasks:
            if limit != NO_LIMIT and count == limit:  # the caller has fetched one task beyond the limit
                has_more = True
                continue
            count += 1
            if task.is_partial_match:
                partial_matches += 1
            if context.is_for_people:
                add_row(output.readable_row(task))
            else:
                output.show_record(context, task, "\t".join(output.task_row(task)))
    if partial_matches:
        say(
            f"warning: in {partial_matches} of these tasks, the text is only a part of a longer word, number or address"
        )
    if has_more:
        say("there are more tasks; see --limit")


async def _choose_order(context: Context, filters: TaskFilters) -> Order:
    """Choose the order if --order is omitted: newest first for a terminal or a table, and by ID for scripts.

    If the cluster cannot list the newest tasks first, print the reason and sort by ID.
    """
    # A newest-first list would omit a subscription's messages.
    is_subscription = filters.get("queue", "").startswith(SUBSCRIPTION_QUEUE)
    if is_subscription or not context.is_for_people:
        return Order.ID

    try:
        # This query is a probe, which fails if the index is not available.
        await context.client.tasks.find(newest_first=True, limit=1, **filters)
    except PreconditionFailed as error:
        say(f"the tasks are sorted by ID: {error.message}")
        return Order.ID
    return Order.NEWEST
