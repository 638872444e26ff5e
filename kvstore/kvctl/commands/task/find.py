"""`kvctl task list` and `kvctl task show`."""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.client.errors import PreconditionFailed
from kvstore.client.task_states import FINISHED, state_word
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.common.times import shown_ns
from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.commands.task import arguments, output
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import escaped, say, write, write_json
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client.tasks import JournalEntry, TaskFilters, TaskInfo

TIMELINE_TITLES: Final = ("ENTRY", "TIME", "KIND", "NAME", "DURATION", "DETAILS")
DETAIL_LENGTH: Final = 200  # a timeline shortens longer results and errors
CHILDREN_MAX: Final = 20  # `task show` prints only the newest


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
    if filters.keys() - {"queue", "state"} or state == ["suspended"]:
        if order is Order.ID:
            raise usage("task list: --order id works only with --queue and with a --state other than suspended")
        order = Order.NEWEST
    rows: list[tuple[str, ...]] = []
    count = partial = 0
    async for task in _find(session, order, limit + 1 if limit else 0, filters):
        count += 1
        if count > limit > 0:
            continue
        partial += task.is_partial_match
        if session.is_for_people:
            rows.append(output.readable_row(task))
        else:
            output.show_record(session, task, "\t".join(output.task_row(task)))
    if session.is_for_people:
        output.write_readable(session, output.TASK_TITLES, rows)
    if partial:
        say(f"warning: in {partial} of these tasks, the text is only a part of a longer word, number or address")
    if count > limit > 0:
        say("there are more tasks; see --limit")


async def _find(session: Session, order: Order | None, limit: int, filters: "TaskFilters") -> AsyncIterator["TaskInfo"]:
    if order is None and session.is_for_people and not filters.get("queue", "").startswith(SUBSCRIPTION_QUEUE):
        try:
            await session.client.tasks.find(newest_first=True, limit=1, **filters)
            order = Order.NEWEST
        except PreconditionFailed as error:
            say(f"the tasks are sorted by ID: {error.message}")
    async for task in session.client.tasks.find_all(newest_first=order is Order.NEWEST, limit=limit, **filters):
        yield task


async def task_show(session: Session, id_: arguments.TaskId) -> None:
    """Print a task's arguments, headers, state, and result or last error, and a workflow run's children and timeline.

    Example:

    kvctl task show 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19
    """
    try:
        task = await session.client.tasks.get(id_, exact=False)
    except PreconditionFailed as error:  # a script may have the id from `submit`, so an exact match still wins
        task = await session.client.tasks.get(id_)
        say(f"warning: showing the task of the queue {escaped(task.queue)}; {escaped(str(error))}")
    journal = await session.client.tasks.journal(id_) if task.is_workflow else []
    if session.is_json:
        entries = {"journal": list(map(output.record_json, journal))} if task.is_workflow else {}
        write_json(output.record_json(task) | entries)
        return
    if session.write_out is WriteOut.FIELDS:
        output.show_record(session, task)
        return
    session.show(None, *_details(task, session.is_for_people))
    if any(entry.kind == "child" for entry in journal):
        with suppress(PreconditionFailed):  # without the index, only the timeline shows the children
            await _show_children(session, id_)
    if journal:
        write("Timeline:")
        rows = _timeline(journal, session.is_for_people)
        if session.is_for_people:
            output.write_readable(session, TIMELINE_TITLES, rows)
        else:
            session.show(None, *("\t".join(row[1:]) for row in rows))


async def _show_children(session: Session, id_: str) -> None:
    children = [one async for one in session.client.tasks.find_all(parent=id_, limit=CHILDREN_MAX + 1)]
    if children:
        write("Children:")
        output.write_readable(session, output.TASK_TITLES, map(output.readable_row, children[:CHILDREN_MAX]))
    if children[CHILDREN_MAX:]:
        say("there are more children; see `kvctl task list --parent ID`")


def _timeline(journal: Sequence["JournalEntry"], is_for_people: bool) -> Iterator[tuple[str, ...]]:
    names = {entry.key: entry.name for entry in journal if entry.kind == "child"}  # a child's end has no name
    for entry in journal:
        details = (
            state_word(entry.state) if is_for_people else entry.state,
            output.shortened(output.last_line(entry.error) or _text(entry.data), DETAIL_LENGTH),
            "" if entry.wait is None else f"until {_time(entry.time_ms + round(1000 * entry.wait), is_for_people)}",
            entry.user and f"by {entry.user}",
        )
        took = f"{entry.took:.3f}s" if entry.kind in ("step", "retry") else ""
        name = entry.name or names.get(entry.key, "")
        text = " ".join(filter(None, details))
        yield str(entry.number), _time(entry.time_ms, is_for_people), entry.kind, escaped(name), took, escaped(text)


def _time(time_ms: int, is_for_people: bool) -> str:
    return (shown_ns if is_for_people else iso_time)(time_ms * 10**6) if time_ms else ""


def _details(task: "TaskInfo", is_for_people: bool) -> Iterator[str]:
    lines = {
        "ID": task.id,
        "Call": output.call(task) if is_for_people else "",
        "Queue": task.queue,
        "Priority": str(task.priority),
        "Name": "" if is_for_people else task.name,
        "Parent": task.parent,
        "Payload": "" if is_for_people else _text(task.payload),
        "State": output.state(task) if is_for_people else task.state,
        "Ended" if task.state in FINISHED else "Until": _time(task.time_ms, is_for_people),
        "Attempt": str(task.attempt),
        "Worker": f"{task.worker:x}" if task.worker else "",
        "Waits for" if task.is_workflow and task.state == "delayed" else "Progress": task.progress,
        "Status": _text(task.status),
        "Result": _text(task.result),
        "Unread signals": str(task.unread_signals or ""),
        "Compensated": "yes; a retry does not undo that" if task.has_compensated else "",
        "Submitted": _time(task.submitted_ms, is_for_people),
        "Started": _time(task.started_ms, is_for_people),
        "Duration": output.duration(task),
    }
    for title, text in lines.items():
        if text:
            yield f"{title}: {escaped(text)}"
    for name, text in task.headers.items():
        yield f"Header: {escaped(name)}={escaped(text)}"
    if task.error:
        yield "Error:"
        for line in task.error.splitlines():
            yield f"  {escaped(line)}"


def _text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
