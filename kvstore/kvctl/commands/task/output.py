"""How kvctl prints tasks, queues and schedules."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.formats import (
    base64_text,
    escaped,
    present,
    write,
    write_fields,
)
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client.tasks import JournalEntry, QueueInfo, ScheduleInfo, SubscriptionInfo, TaskInfo


TASK_TITLES: Final = ("ID", "STATE", "QUEUE", "NAME", "ATTEMPT", "TIME", "PROGRESS OR ERROR")
_RUN_FIELDS: Final = ("is_workflow", "parent", "status", "unread_signals", "has_compensated")


def task_row(task: "TaskInfo") -> tuple[str, ...]:
    when = iso_time(task.time_ms * 10**6) if task.time_ms else ""
    names = (escaped(name) for name in (task.queue, task.name))
    return (escaped(task.id), task.state, *names, str(task.attempt), when, note(task))


def note(task: "TaskInfo") -> str:
    """Return a one-line summary: the task's progress, or the last line of its last error."""
    return escaped(task.progress or last_line(task.error))


def last_line(error: str) -> str:
    return error.strip().rpartition("\n")[2]


def record_json(found: "TaskInfo | QueueInfo | ScheduleInfo | SubscriptionInfo | JournalEntry") -> dict[str, Any]:
    fields = present(**asdict(found))
    return {name: base64_text(value) if isinstance(value, bytes) else value for name, value in fields.items()}


def show_record(session: Session, found: "TaskInfo | QueueInfo | ScheduleInfo", *lines: str) -> None:
    """Print one item of a list.

    `lines` is the output for `-w simple`. With `-w table`, nothing is printed: the caller prints the table.
    """
    if session.write_out is WriteOut.FIELDS:
        for name, value in asdict(found).items():
            title = "ID" if name == "id" else name.title().replace("_", "")
            if value or name not in _RUN_FIELDS:  # ordinary tasks keep the fields that scripts expect
                write_fields(**{title: value.encode() if isinstance(value, str) else value})
        write()
    elif session.write_out is not WriteOut.TABLE:
        session.show(record_json(found), *lines)
