"""How kvctl prints tasks, queues and schedules."""

import json
import time
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from kvstore.client.task_states import FINISHED, state_word
from kvstore.common.queues.task_calls import call_arguments
from kvstore.common.times import shown_ns
from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.context import Context
from kvstore.kvctl.formats import base64_text, escaped, joined, present, write, write_fields
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client.tasks import JournalEntry, QueueInfo, ScheduleInfo, SubscriptionInfo, TaskInfo

TASK_TITLES: Final = ("ID", "CALL", "STATE", "QUEUE", "ATTEMPT", "STARTED", "DURATION", "DETAILS")
CALL_LENGTH: Final = 60  # in a list of tasks, a call is truncated to this many characters
# `-w fields` prints these only if they are set.
_OPTIONAL_FIELDS: Final = (
    "is_workflow",
    "parent",
    "status",
    "unread_signals",
    "has_compensated",
    "is_suspended",
    "headers",
    "submitted_ms",
    "started_ms",
    "is_pruned",
    "group_size",
    "stored_bytes",
    "key",
    "waits_for_key",
    "key_holder_count",
    "key_holders",
    "key_concurrency",
)


def readable_row(task: TaskInfo) -> tuple[str, ...]:
    """Return the cells under TASK_TITLES."""
    started = shown_ns(task.started_ms * 10**6) if task.started_ms else ""
    return (
        escaped(task.id),
        escaped(shortened(call(task), CALL_LENGTH)),
        state(task),
        escaped(task.queue),
        str(task.attempt),
        started,
        duration(task),
        _details(task),
    )


def _details(task: TaskInfo) -> str:
    if task.is_pruned and not task.result:
        return "pruned for lack of space"

    details = note(task)
    if task.is_suspended and task.progress:
        details = f"waits for {escaped(task.progress)}"
    if task.waits_for_key:
        details = f"waits for its key {escaped(task.key)}"
    if task.state == "delayed" and task.time_ms:  # for a delayed task, this is when it is due
        return joined("; ", details, f"until {shown_ns(task.time_ms * 10**6)}")
    return details


def state(task: TaskInfo) -> str:
    """Return the state as people see it, such as "dead-lettered" for the API's "failed"."""
    return state_word(task.state, task.is_suspended)


def call(task: TaskInfo) -> str:
    """Return the task as a Python call, such as `order(1042, rush=True)`. It is not escaped."""
    if task.is_pruned:
        return f"{task.name}(...)"
    arguments = call_arguments(task.payload)
    if arguments is not None:
        positional, named = arguments
        with suppress(RecursionError):  # deeply nested arguments are shown as raw text
            words = [repr(value) for value in positional]
            words += [f"{name}={value!r}" for name, value in named.items()]
            return f"{task.name}({', '.join(words)})"
    # Show any other payload as raw text. For example, the payload of a subscription's task is the key of its message.
    return f"{task.name} {task.payload.decode(errors='surrogateescape')}".strip()


def duration(task: TaskInfo) -> str:
    """Return how long the task took, or how long it has been in progress."""
    if task.started_ms and _is_in_progress(task):
        elapsed = max(time.time() - task.started_ms / 1000, 0)
        return f"{_duration_text(elapsed)} so far"
    if task.duration is None:
        return ""
    return _duration_text(task.duration)


def _is_in_progress(task: TaskInfo) -> bool:
    if task.is_workflow:
        return task.state not in FINISHED
    return task.state == "running"


def _duration_text(seconds: float) -> str:
    if seconds < 60:
        return f"{seconds:.3f}s"
    minutes, seconds = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{seconds:02}s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02}m"


def shortened(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[:length]}..."


def task_row(task: TaskInfo) -> tuple[str, ...]:
    """Return the columns that scripts parse."""
    time_text = iso_time(task.time_ms * 10**6) if task.time_ms else ""
    return (
        escaped(task.id),
        task.state,
        escaped(task.queue),
        escaped(task.name),
        str(task.attempt),
        time_text,
        note(task),
    )


def note(task: TaskInfo) -> str:
    """Return a one-line summary: the task's progress, or the last line of its last error."""
    return escaped(task.progress or last_line(task.error))


def last_line(error: str) -> str:
    return error.strip().rpartition("\n")[2]


def record_json(record: TaskInfo | QueueInfo | ScheduleInfo | SubscriptionInfo | JournalEntry) -> dict[str, Any]:
    """Return the fields that are not empty, with bytes in base64."""
    document = {}
    for name, value in present(**asdict(record)).items():
        if isinstance(value, bytes):
            document[name] = base64_text(value)
        elif value not in ({}, ()):  # `present` keeps empty dicts and tuples
            document[name] = value
    return document


def show_record(context: Context, record: TaskInfo | QueueInfo | ScheduleInfo, *lines: str) -> None:
    """Print one item of a list.

    `lines` is the output for `-w simple`. For people, nothing is printed: the caller prints a table.
    """
    if context.write_out is WriteOut.FIELDS:
        for name, value in asdict(record).items():
            if value or name not in _OPTIONAL_FIELDS:
                _write_field(name, value)
        write()
    elif not context.is_for_people:
        context.show(record_json(record), *lines)


def _write_field(name: str, value: object) -> None:
    title = "ID" if name == "id" else name.title().replace("_", "")  # time_ms becomes TimeMs
    if isinstance(value, dict | tuple):
        value = json.dumps(value)
    if isinstance(value, str):
        value = value.encode()  # `write_fields` quotes only bytes
    write_fields(**{title: value})
