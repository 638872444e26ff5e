"""`kvctl task list` and `kvctl task show`."""

import sys
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.commands.task.arguments import COMPLETED, PAGE_TASKS, State, TaskId, find
from kvstore.kvctl.commands.task.output import TASK_TITLES, last_line, record_json, show_record, task_row
from kvstore.kvctl.formats import (
    escaped,
    write,
    write_json,
    write_table,
)
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client.tasks import JournalEntry, TaskInfo


TIMELINE_TITLES: Final = ("TIME", "KIND", "NAME", "DURATION", "DETAILS")
DETAIL_LENGTH: Final = 200  # a timeline shortens longer results and errors


async def task_list(
    session: Session,
    queue: Annotated[str, typer.Option(help="Print only tasks of this queue.")] = "",
    state: Annotated[State | None, typer.Option(help="Print only tasks in this state.")] = None,
    limit: Annotated[int, typer.Option(min=0, help="Print at most this many tasks; 0 means no limit.")] = 100,
) -> None:
    """List tasks, including completed tasks that are still retained.

    Tasks are sorted by ID, not by time.

    Examples:

    kvctl task list --queue images --state failed

    kvctl task list --limit 0 -w json
    """
    rows: list[tuple[str, ...]] = []
    count = 0
    async for task in find(session.client, queue, state or "", min(limit + 1 if limit else PAGE_TASKS, PAGE_TASKS)):
        if limit and count == limit:
            print("there are more tasks; see --limit", file=sys.stderr)
            break
        count += 1
        show_record(session, task, "\t".join(task_row(task)))
        if session.write_out is WriteOut.TABLE:
            rows.append(task_row(task))
    if session.write_out is WriteOut.TABLE:
        write_table(TASK_TITLES, rows)


async def task_show(session: Session, id_: TaskId) -> None:
    """Print a task's arguments, state, and result or last error, and the timeline of a workflow run.

    Example:

    kvctl task show 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19
    """
    task = await session.client.tasks.get(id_)
    journal = await session.client.tasks.journal(id_) if task.is_workflow else []
    if session.is_json:
        write_json(record_json(task) | ({"journal": list(map(record_json, journal))} if task.is_workflow else {}))
        return
    show_record(session, task, *_details(task))
    if session.write_out is WriteOut.TABLE:
        write_table(TASK_TITLES, [task_row(task)])
    if journal and session.write_out is not WriteOut.FIELDS:
        write("Timeline:")
        session.show_rows(None, TIMELINE_TITLES, _timeline(journal), "\t")


def _timeline(journal: Sequence["JournalEntry"]) -> Iterator[tuple[str, ...]]:
    names = {entry.key: entry.name for entry in journal if entry.kind == "child"}  # a child's end has no name
    for entry in journal:
        outcome = last_line(entry.error) or _text(entry.data)
        details = (
            entry.state,
            outcome if len(outcome) <= DETAIL_LENGTH else f"{outcome[:DETAIL_LENGTH]}...",
            "" if entry.wait is None else f"until {iso_time((entry.time_ms + round(1000 * entry.wait)) * 10**6)}",
            entry.user and f"by {entry.user}",
        )
        took = f"{entry.took:.3f}s" if entry.kind in ("step", "retry") else ""
        name, text = entry.name or names.get(entry.key, ""), " ".join(filter(None, details))
        yield iso_time(entry.time_ms * 10**6), entry.kind, escaped(name), took, escaped(text)


def _details(task: "TaskInfo") -> Iterator[str]:
    time = iso_time(task.time_ms * 10**6) if task.time_ms else ""
    lines = {
        "ID": task.id,
        "Queue": task.queue,
        "Priority": str(task.priority),
        "Name": task.name,
        "Parent": task.parent,
        "Payload": _text(task.payload),
        "State": task.state,
        "Ended" if task.state in COMPLETED else "Until": time,
        "Attempt": str(task.attempt),
        "Worker": f"{task.worker:x}" if task.worker else "",
        "Waits for" if task.is_workflow and task.state == State.DELAYED else "Progress": task.progress,
        "Status": _text(task.status),
        "Result": _text(task.result),
        "Unread signals": str(task.unread_signals or ""),
        "Compensated": "yes; a retry does not undo that" if task.has_compensated else "",
    }
    for title, text in lines.items():
        if text:
            yield f"{title}: {escaped(text)}"
    if task.error:
        yield "Error:"
        for line in task.error.splitlines():
            yield f"  {escaped(line)}"


def _text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
