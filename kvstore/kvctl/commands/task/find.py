"""`kvctl task list`."""

from collections.abc import AsyncIterator
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from kvstore.client.errors import PreconditionFailed
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.kvctl.commands.task import arguments, output
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import say
from kvstore.kvctl.session import Session

if TYPE_CHECKING:
    from kvstore.client.tasks import TaskFilters, TaskInfo


class Order(StrEnum):
    NEWEST = "newest"
    ID = "id"


async def task_list(
    session: Session,
    queue: arguments.Queue = None,
    state: arguments.State = None,
    name: arguments.Name = None,
    parent: arguments.Parent = None,
    workflows: arguments.Workflows = False,
    since: arguments.Since = None,
    until: arguments.Until = None,
    text: arguments.Text = None,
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

    kvctl task list --order newest --limit 0 -w json
    """
    # Scripts override these two flags by repeating them, so the last one counts.
    if queue:
        queue = [queue[-1]]
    if state:
        state = [state[-1]]
    filters = arguments.parse_filters(
        "task list", workflows, queue=queue, state=state, name=name, parent=parent, since=since, until=until, text=text
    )
    needs_index = filters.keys() - {"queue", "state"} or state == ["suspended"]
    if needs_index:
        if order is Order.ID:
            raise usage("task list: --order id works only with --queue and with a --state other than suspended")
        order = Order.NEWEST

    # One task beyond the limit shows whether there are more.
    tasks = _find(session, order, limit + 1 if limit else 0, filters)
    await _print_tasks(session, tasks, limit)


async def _print_tasks(session: Session, tasks: AsyncIterator["TaskInfo"], limit: int) -> None:
    rows: list[tuple[str, ...]] = []
    count = 0
    partial = 0
    has_more = False
    async for task in tasks:
        if limit and count == limit:
            has_more = True
            continue
        count += 1
        if task.is_partial_match:
            partial += 1
        if session.is_for_people:
            rows.append(output.readable_row(task))
        else:
            output.show_record(session, task, "\t".join(output.task_row(task)))
    if session.is_for_people:
        output.write_readable(session, output.TASK_TITLES, rows)
    if partial:
        say(f"warning: in {partial} of these tasks, the text is only a part of a longer word, number or address")
    if has_more:
        say("there are more tasks; see --limit")


async def _find(session: Session, order: Order | None, limit: int, filters: "TaskFilters") -> AsyncIterator["TaskInfo"]:
    is_subscription = filters.get("queue", "").startswith(SUBSCRIPTION_QUEUE)
    prefers_newest = session.is_for_people and not is_subscription
    if order is None and prefers_newest:
        try:
            await session.client.tasks.find(newest_first=True, limit=1, **filters)
            order = Order.NEWEST
        except PreconditionFailed as error:
            say(f"the tasks are sorted by ID: {error.message}")
    async for task in session.client.tasks.find_all(newest_first=order is Order.NEWEST, limit=limit, **filters):
        yield task
