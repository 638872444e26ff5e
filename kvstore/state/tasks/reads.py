"""Reading tasks and their status from the rows of lifecycle.py and assignment.py."""

from typing import Final

from kvstore.errors import Code, KvError
from kvstore.mvcc.store import EngineReader
from kvstore.pb.tasks_pb2 import Delivery, Task, TaskEnd, TaskState, TaskStatus
from kvstore.state.cluster_time import time_offset
from kvstore.state.tasks.ledger.assignment import DELIVERIES, HELD, Ledger
from kvstore.state.tasks.rows import PIECE_BYTES, TaskRows
from kvstore.state.tasks.tables.groups import GROUPS, Groups
from kvstore.state.tasks.tables.index import is_run
from kvstore.state.tasks.tables.journals import NOT_A_RUN, read_head, read_run_status
from kvstore.state.tasks.timer_rows import MILLISECOND, NEVER
from raft.varint import varint_at

TASKS: Final = b"i"  # row prefixes; the task id follows
ENDS: Final = b"e"
UNSUCCESSFUL: Final = b"x"  # dead-lettered or cancelled
PAGE_BYTES: Final = 1 << 20  # a page of tasks or schedules ends once it reaches this size

NO_TASK: Final = KvError(Code.NOT_FOUND, "kvstore: there is no such task")
PRUNED: Final = KvError(
    Code.NOT_FOUND,
    "kvstore: the task has completed, but its result was deleted early because a quota was nearly reached",
)

_ID, _QUEUE, _NAME, _PAYLOAD = 0x0A, 0x12, 0x1A, 0x22  # the tags of the first fields of a Task
_FIELD_HEAD_BYTES: Final = 6  # a tag and a length

# The row prefix to scan when listing the tasks in a given state. For any other state, all tasks are scanned.
_LISTED: Final = {
    TaskState.WAITING: DELIVERIES,
    TaskState.DELAYED: DELIVERIES,
    TaskState.RUNNING: HELD,
    TaskState.BLOCKED: GROUPS,
    TaskState.FAILED: UNSUCCESSFUL,
    TaskState.CANCELLED: UNSUCCESSFUL,
}


def read_task(rows: TaskRows, id_: str) -> Task:
    """Read a task that is known to exist."""
    found = rows.get_large(TASKS + id_.encode())
    assert found is not None, f"task {id_} has no definition"
    return Task.FromString(found)


def read_options(rows: TaskRows, id_: str) -> Task:
    """Read an existing task, without its name and payload if these are large, so that the cost is bounded."""
    row = TASKS + id_.encode()
    first = rows.get(row)
    assert first is not None, f"task {id_} has no definition"
    if len(first) < PIECE_BYTES:
        return Task.FromString(first)
    kept = b""
    at = 0
    while (head := rows.get_part(row, at, _FIELD_HEAD_BYTES)) and head[0] in (_ID, _QUEUE, _NAME, _PAYLOAD):
        size, start = varint_at(head, 1)
        if head[0] in (_ID, _QUEUE) or (head[0] == _NAME and size < PIECE_BYTES):
            kept += rows.get_part(row, at, start + size)
        at += start + size
    return Task.FromString(kept + rows.get_part(row, at))


def definition_bytes(rows: TaskRows, id_: str) -> int:
    """Return about the size of an existing task's definition. Listings store this estimate, so it cannot change."""
    row = TASKS + id_.encode()
    size = len(rows.get(row) or b"")
    if size < PIECE_BYTES:
        return size
    return max(_options_start(rows, row), PIECE_BYTES)


def exact_definition_bytes(rows: TaskRows, id_: str) -> int:
    """Return the size of an existing task's definition, without reading a large payload."""
    row = TASKS + id_.encode()
    size = len(rows.get(row) or b"")
    if size < PIECE_BYTES:
        return size
    start = _options_start(rows, row)
    return start + len(rows.get_part(row, start))


def _options_start(rows: TaskRows, row: bytes) -> int:
    """Return the position of the fields that follow the payload in an encoded Task."""
    at = 0
    while (head := rows.get_part(row, at, _FIELD_HEAD_BYTES)) and head[0] in (_ID, _QUEUE, _NAME, _PAYLOAD):
        at += sum(varint_at(head, 1))
    return at


def no_journal(rows: TaskRows, id_: str) -> KvError:
    """Return the error that says why an existing task has no journal."""
    return PRUNED if read_options(rows, id_).is_workflow else NOT_A_RUN


def queue_of(rows: TaskRows, id_: str) -> str | None:
    """Return the queue of a task, or None if there is no such task."""
    return None if rows.get(TASKS + id_.encode()) is None else read_options(rows, id_).queue


def read_end(rows: TaskRows, id_: str) -> TaskEnd | None:
    """Return the outcome of a task, or None if the task has not finished."""
    found = rows.get_large(ENDS + id_.encode())
    return None if found is None else TaskEnd.FromString(found)


def is_needed(rows: TaskRows, then: str) -> bool:
    """Whether `then`, the final task of a group, may still read the results of the group's other tasks."""
    end = read_end(rows, then)
    return rows.get(TASKS + then.encode()) is not None and (end is None or end.state != TaskState.DONE)


def read_status(store: EngineReader, id_: str, offset: int | None = None) -> TaskStatus | None:
    """`offset` is the cluster's time offset, which a list reads only once."""
    rows = TaskRows(store)
    found = rows.get_large(TASKS + id_.encode())
    if found is None:
        return None
    return _status(rows, id_, Task.FromString(found), time_offset(rows) if offset is None else offset)


def list_tasks(
    store: EngineReader, after: str, count: int, prefix: str = "", state: "TaskState.ValueType" = TaskState.UNKNOWN
) -> list[TaskStatus]:
    """Return the next tasks in id order: at most `count`, and about PAGE_BYTES. The list is empty only at the end.

    `state` is a hint: the result skips no task in that state, but may include others.
    """
    rows = TaskRows(store)
    kind = _LISTED.get(state, TASKS)
    low = max(after.encode() + b"\0", prefix.encode())
    found = list[TaskStatus]()
    offset = time_offset(rows)
    for row, _ in rows.scan(kind + low, kind + prefix.encode() + b"\xff", count):
        id_ = row[1:].decode()
        found.append(_status(rows, id_, read_task(rows, id_), offset))
        if rows.large_bytes >= PAGE_BYTES:
            break
    return found


def _status(rows: TaskRows, id_: str, task: Task, offset: int) -> TaskStatus:
    status = _task_status(rows, id_, task, offset)
    if status.task.is_workflow and (head := read_head(rows, id_)) is not None:
        status.status = read_run_status(rows, head)
        status.has_compensated = head.has_compensated and status.state in (TaskState.FAILED, TaskState.CANCELLED)
    return status


def _task_status(rows: TaskRows, id_: str, task: Task, offset: int) -> TaskStatus:
    end = read_end(rows, id_)

    def unix_ms(time: int) -> int:
        return 0 if time in (0, NEVER) else (time - offset) // MILLISECOND

    submitted_ms = unix_ms(task.submitted)
    if end is not None:
        return TaskStatus(
            task=task,
            state=end.state,
            attempt=end.attempt,
            worker=end.worker,
            error=end.error,
            result=end.result,
            unread_signals=end.unread_signals,
            time_ms=unix_ms(end.time),
            submitted_ms=submitted_ms or unix_ms(end.time if end.listing else 0),
            started_ms=unix_ms(end.started),
            is_pruned=end.is_pruned,
        )
    delivery = Ledger.read(rows, id_)
    if delivery is None:
        left = Groups(rows).left(id_)
        assert left is not None, f"task {id_} has neither a delivery nor an end"
        progress = f"{task.waits_for - left}/{task.waits_for}"
        return TaskStatus(task=task, state=TaskState.BLOCKED, progress=progress, submitted_ms=submitted_ms)
    return TaskStatus(
        task=task,
        state=_state(delivery),
        attempt=delivery.attempt,
        worker=delivery.holder,
        progress=delivery.task.progress,
        error=delivery.task.error,
        time_ms=unix_ms(delivery.at),
        submitted_ms=submitted_ms,
        started_ms=unix_ms(delivery.started if delivery.holder or is_run(delivery.listing) else 0),
        is_suspended=delivery.task.is_suspended,
    )


def _state(delivery: Delivery) -> "TaskState.ValueType":
    if delivery.holder:
        return TaskState.RUNNING
    return TaskState.DELAYED if delivery.at and not delivery.is_behind else TaskState.WAITING
