"""`kvctl task show`.

A workflow run's journal records its steps, waits, signals and child tasks. The timeline has a row for each entry.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from kvstore.client.errors import PreconditionFailed
from kvstore.client.task_states import FINISHED, state_word
from kvstore.common.times import shown_ns
from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.commands.task import arguments, output
from kvstore.kvctl.context import Context
from kvstore.kvctl.formats import counted, escaped, joined, say, write, write_json
from kvstore.kvctl.settings import WriteOut
from kvstore.kvctl.tables import show_table

if TYPE_CHECKING:
    from kvstore.client.tasks import JournalEntry, TaskInfo

TIMELINE_TITLES: Final = ("ENTRY", "TIME", "KIND", "NAME", "DURATION", "DETAILS")
DETAIL_LENGTH: Final = 200  # in the timeline, results and errors are truncated to this many characters
CHILDREN_MAX: Final = 20  # `task show` prints at most this many of a run's children, newest first


async def task_show(context: Context, id_: arguments.TaskId) -> None:
    """Print a task's arguments, headers, state, and result or last error, and a workflow run's children and timeline.

    Example:

    kvctl task show 5b0c6c1e8f0a4f7e9d5a1f0e7b3c2d19
    """
    try:
        task = await context.client.tasks.get(id_, exact=False, with_key_holders=True)
    except PreconditionFailed as error:
        # Several queues have a task with this ID. A script may have got the ID from `task submit` and expect it to
        # work, so show the task whose ID matches exactly instead of failing.
        task = await context.client.tasks.get(id_, with_key_holders=True)
        say(f"warning: showing the task of the queue {escaped(task.queue)}; {escaped(str(error))}")
    journal = await context.client.tasks.journal(id_) if task.is_workflow and not task.is_pruned else []
    if context.is_json:
        document = output.record_json(task)
        if task.is_workflow:
            document["journal"] = [output.record_json(entry) for entry in journal]
        write_json(document)
        return
    if context.write_out is WriteOut.FIELDS:
        output.show_record(context, task)
        return
    for line in _task_lines(task, context.is_for_people):
        write(line)
    if any(entry.kind == "child" for entry in journal):
        with suppress(PreconditionFailed):  # a cluster without the task index cannot list children
            await _show_children(context, id_)
    if journal:
        _show_timeline(context, journal)


def _show_timeline(context: Context, journal: Sequence[JournalEntry]) -> None:
    write("Timeline:")
    rows = _timeline(journal, context.is_for_people)
    if context.is_for_people:
        show_table(context, TIMELINE_TITLES, rows)
    else:
        for _number, *cells in rows:  # the output for scripts has no ENTRY column
            write("\t".join(cells))


async def _show_children(context: Context, id_: str) -> None:
    children = [child async for child in context.client.tasks.find_all(parent=id_, limit=CHILDREN_MAX + 1)]
    if children:
        write("Children:")
        rows = [output.readable_row(child) for child in children[:CHILDREN_MAX]]
        if context.is_for_people:
            show_table(context, output.TASK_TITLES, rows)
        else:
            _write_aligned([output.TASK_TITLES, *rows])
    if len(children) > CHILDREN_MAX:
        say("there are more children; see `kvctl task list --parent ID`")


def _write_aligned(lines: Sequence[Sequence[str]]) -> None:
    """Print every column, however wide or empty, because scripts may rely on them."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        write("  ".join(map(str.ljust, line, widths, strict=False)).rstrip())


def _timeline(journal: Sequence[JournalEntry], is_for_people: bool) -> Iterator[tuple[str, ...]]:
    # The entry for a child's completion has no name, but has the same key as the entry that started the child.
    child_names = {entry.key: entry.name for entry in journal if entry.kind == "child"}
    for entry in journal:
        time = _time_text(entry.time_ms, is_for_people)
        name = entry.name or child_names.get(entry.key, "")
        took = f"{entry.took:.3f}s" if entry.kind in ("step", "retry") else ""
        details = _entry_details(entry, is_for_people)
        yield str(entry.number), time, entry.kind, escaped(name), took, escaped(details)


def _entry_details(entry: JournalEntry, is_for_people: bool) -> str:
    state = state_word(entry.state) if is_for_people else entry.state
    outcome = output.last_line(entry.error) or _decode(entry.data)
    parts = [state, output.shortened(outcome, DETAIL_LENGTH)]
    if entry.wait is not None:  # `wait` is a duration in seconds
        due_ms = entry.time_ms + round(1000 * entry.wait)
        parts.append(f"until {_time_text(due_ms, is_for_people)}")
    if entry.user:
        parts.append(f"by {entry.user}")
    return joined(" ", *parts)


def _time_text(time_ms: int, is_for_people: bool) -> str:
    if not time_ms:
        return ""
    time_ns = time_ms * 10**6
    return shown_ns(time_ns) if is_for_people else iso_time(time_ns)


def _fields(task: TaskInfo, is_for_people: bool) -> dict[str, str]:
    """Return the task's one-line fields by title. Those that do not apply are empty."""
    time_title = "Ended" if task.state in FINISHED else "Until"
    is_waiting_run = task.is_workflow and task.state == "delayed"
    progress_title = "Waits for" if is_waiting_run else "Progress"
    fields = {
        "ID": task.id,
        "Call": "",  # listed here to fix the order of the fields; the value is set below
        "Queue": task.queue,
        "Key": f"{task.key} (at its limit)" if task.waits_for_key else task.key,
        "Key held by": _key_holders(task),
        "Priority": str(task.priority),
        "Name": task.name,
        "Parent": task.parent,
        "Payload": _decode(task.payload),
        "State": task.state,
        time_title: _time_text(task.time_ms, is_for_people),
        "Attempt": str(task.attempt),
        "Worker": f"{task.worker:x}" if task.worker else "",
        progress_title: task.progress,
        "Status": _decode(task.status),
        "Result": _decode(task.result),
        "Unread signals": str(task.unread_signals or ""),
        "Compensated": "yes; a retry does not undo that" if task.has_compensated else "",
        "Submitted": _time_text(task.submitted_ms, is_for_people),
        "Started": _time_text(task.started_ms, is_for_people),
        "Duration": output.duration(task),
    }
    if is_for_people:  # the call replaces the name and the payload
        fields |= {"Call": output.call(task), "Name": "", "Payload": "", "State": output.state(task)}
    return fields


def _key_holders(task: TaskInfo) -> str:
    unnamed = task.key_holder_count - len(task.key_holders)
    return joined(" and ", ", ".join(task.key_holders), counted(unnamed, "other task") if unnamed else "")


def _task_lines(task: TaskInfo, is_for_people: bool) -> Iterator[str]:
    for title, text in _fields(task, is_for_people).items():
        if text:
            yield f"{title}: {escaped(text)}"
    for name, text in task.headers.items():
        yield f"Header: {escaped(name)}={escaped(text)}"
    if task.error:
        yield "Error:"
        for line in task.error.splitlines():
            yield f"  {escaped(line)}"


def _decode(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
