"""Reading tasks and their status from the rows of lifecycle.py and assignment.py.

A finished task has a TaskEnd, and a queued or running task a Delivery. A group's final task has neither while it waits
for its group. A large definition is stored in pieces of PIECE_BYTES, of which `rows.get` returns only the first.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvstore.common.reserved import QUALIFIED_ID
from kvstore.common.task_rules import qualifier_of
from kvstore.errors import Code, KvError
from kvstore.mvcc.store import EngineReader
from kvstore.pb.tasks_pb2 import Delivery, Task, TaskEnd, TaskState, TaskStatus
from kvstore.state.cluster_time import time_offset
from kvstore.state.tasks.ledger.assignment import DELIVERIES, RUNNING_TASKS, Ledger
from kvstore.state.tasks.ledger.index import is_run
from kvstore.state.tasks.rows import PIECE_BYTES, TaskRows
from kvstore.state.tasks.tables.groups import GROUPS, Groups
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

# The tags of the first fields of a Task. Its options follow them.
_ID: Final = 0x0A
_QUEUE: Final = 0x12
_NAME: Final = 0x1A
_PAYLOAD: Final = 0x22
_FIELD_HEAD_BYTES: Final = 6  # the maximum size of a field's tag and length

# The row prefix to scan when listing the tasks in a given state. For any other state, all tasks are scanned.
_LISTED: Final = {
    TaskState.WAITING: DELIVERIES,
    TaskState.DELAYED: DELIVERIES,
    TaskState.RUNNING: RUNNING_TASKS,
    TaskState.BLOCKED: GROUPS,
    TaskState.FAILED: UNSUCCESSFUL,
    TaskState.CANCELLED: UNSUCCESSFUL,
}


def read_task(rows: TaskRows, id_: str) -> Task:
    """Read a task that is known to exist."""
    encoded = rows.get_large(TASKS + id_.encode())
    assert encoded is not None, f"task {id_} has no definition"
    return Task.FromString(encoded)


def read_options(rows: TaskRows, id_: str) -> Task:
    """Read an existing task, without its name and payload if these are large, so that the cost is bounded."""
    row = TASKS + id_.encode()
    first = rows.get(row)
    assert first is not None, f"task {id_} has no definition"
    if len(first) < PIECE_BYTES:
        return Task.FromString(first)

    # Assemble a smaller encoded Task from the leading fields that are needed, and the options after the payload.
    kept = b""
    options_start = 0
    for field in _first_fields(rows, row):
        is_short_name = field.tag == _NAME and field.value_size < PIECE_BYTES
        if field.tag in (_ID, _QUEUE) or is_short_name:
            kept += rows.get_part(row, field.start, field.end - field.start)
        options_start = field.end
    return Task.FromString(kept + rows.get_part(row, options_start))


def definition_bytes(rows: TaskRows, id_: str) -> int:
    """Estimate the size of an existing task's definition. The index stores the result, so keep the formula as it is."""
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
    return max([field.end for field in _first_fields(rows, row)], default=0)


class _Field(NamedTuple):
    """The position of a field in an encoded Task."""

    tag: int
    start: int
    end: int
    value_size: int


def _first_fields(rows: TaskRows, row: bytes) -> Iterator[_Field]:
    """Yield the fields that precede a task's options, without reading their values."""
    start = 0
    while True:
        head = rows.get_part(row, start, _FIELD_HEAD_BYTES)
        if not head or head[0] not in (_ID, _QUEUE, _NAME, _PAYLOAD):
            return
        value_size, head_size = varint_at(head, 1)
        end = start + head_size + value_size
        yield _Field(head[0], start, end, value_size)
        start = end


def no_journal(rows: TaskRows, id_: str) -> KvError:
    """Return the error that says why an existing task has no journal."""
    return PRUNED if read_options(rows, id_).is_workflow else NOT_A_RUN


def queue_of(rows: TaskRows, id_: str) -> str | None:
    """Return the queue of a task, or None if there is no such task."""
    if rows.get(TASKS + id_.encode()) is None:
        return None
    return read_options(rows, id_).queue


def read_end(rows: TaskRows, id_: str) -> TaskEnd | None:
    """Return the outcome of a task, or None if the task has not finished."""
    encoded = rows.get_large(ENDS + id_.encode())
    return None if encoded is None else TaskEnd.FromString(encoded)


def has_finished(rows: TaskRows, id_: str) -> bool:
    return rows.get(ENDS + id_.encode()) is not None


def is_unsuccessful(rows: TaskRows, id_: str) -> bool:
    return rows.get(UNSUCCESSFUL + id_.encode()) is not None


def read_unsuccessful_end(rows: TaskRows, id_: str) -> TaskEnd | None:
    """Return the outcome of a dead-lettered or cancelled task, or None. This never reads a large result."""
    return read_end(rows, id_) if is_unsuccessful(rows, id_) else None


def is_dead_letter(rows: TaskRows, id_: str) -> bool:
    outcome = read_unsuccessful_end(rows, id_)
    return outcome is not None and outcome.state == TaskState.FAILED


def is_needed_by_group(rows: TaskRows, task: Task) -> bool:
    """Whether the task belongs to a group whose final task may still read its result."""
    if not task.then:
        return False
    outcome = read_end(rows, task.then)
    if outcome is not None and outcome.state == TaskState.DONE:
        return False
    return rows.get(TASKS + task.then.encode()) is not None


def read_status(store: EngineReader, id_: str, offset: int | None = None) -> TaskStatus | None:
    """Return the status of a task, or None. `offset` is the cluster's time offset, which a list reads only once."""
    rows = TaskRows(store)
    encoded = rows.get_large(TASKS + id_.encode())
    if encoded is None:
        return None
    if offset is None:
        offset = time_offset(rows)
    return _status(rows, id_, Task.FromString(encoded), offset)


def list_tasks(
    store: EngineReader, after: str, count: int, prefix: str = "", state: "TaskState.ValueType" = TaskState.UNKNOWN
) -> list[TaskStatus]:
    """Return the next tasks in id order: at most `count`, and about PAGE_BYTES. The list is empty only at the end.

    `state` is a hint: the result skips no task in that state, but may include others.
    """
    rows = TaskRows(store)
    kind = _LISTED.get(state, TASKS)
    low = max(after.encode() + b"\0", prefix.encode())
    statuses = list[TaskStatus]()
    offset = time_offset(rows)
    for row, _ in rows.scan(kind + low, kind + prefix.encode() + b"\xff", count):
        id_ = row[1:].decode()
        statuses.append(_status(rows, id_, read_task(rows, id_), offset))
        if rows.large_bytes >= PAGE_BYTES:
            break
    return statuses


def qualifiers(store: EngineReader) -> Iterator[str]:
    """Yield each kvstore/id/HASH/ with which some task's id begins. This reads one row for each of them."""
    root = TASKS + QUALIFIED_ID.encode()
    low = root
    while page := TaskRows(store).scan(low, root + b"\xff", 1):
        row, _ = page[0]
        queue_hash, _, _ = row.removeprefix(root).partition(b"/")
        low = root + queue_hash + b"/\xff"
        if qualifier := qualifier_of(row.removeprefix(TASKS).decode()):
            yield qualifier


def _status(rows: TaskRows, id_: str, task: Task, offset: int) -> TaskStatus:
    status = _task_status(rows, id_, task, offset)
    if not task.is_workflow:
        return status
    head = read_head(rows, id_)
    if head is not None:
        status.status = read_run_status(rows, head)
        status.has_compensated = head.has_compensated and status.state in (TaskState.FAILED, TaskState.CANCELLED)
    return status


def _task_status(rows: TaskRows, id_: str, task: Task, offset: int) -> TaskStatus:
    outcome = read_end(rows, id_)

    def unix_ms(time: int) -> int:
        # 0 and NEVER both mean that there is no such time.
        return 0 if time in (0, NEVER) else (time - offset) // MILLISECOND

    submitted_ms = unix_ms(task.submitted)
    if outcome is not None:
        if outcome.listing and not submitted_ms:  # a dead-lettered message is listed by the time of its failure
            submitted_ms = unix_ms(outcome.time)
        return TaskStatus(
            task=task,
            state=outcome.state,
            attempt=outcome.attempt,
            worker=outcome.worker,
            error=outcome.error,
            result=outcome.result,
            unread_signals=outcome.unread_signals,
            time_ms=unix_ms(outcome.time),
            submitted_ms=submitted_ms,
            started_ms=unix_ms(outcome.started),
            is_pruned=outcome.is_pruned,
        )

    delivery = Ledger.read(rows, id_)
    if delivery is None:
        left = Groups(rows).pending_count(id_)
        assert left is not None, f"task {id_} has neither a delivery nor an end"
        progress = f"{task.waits_for - left}/{task.waits_for}"
        return TaskStatus(task=task, state=TaskState.BLOCKED, progress=progress, submitted_ms=submitted_ms)

    is_under_way = delivery.holder != 0 or is_run(delivery.listing)
    return TaskStatus(
        task=task,
        state=_state(delivery),
        attempt=delivery.attempt,
        worker=delivery.holder,
        progress=delivery.task.progress,
        error=delivery.task.error,
        time_ms=unix_ms(delivery.at),
        submitted_ms=submitted_ms,
        started_ms=unix_ms(delivery.started) if is_under_way else 0,
        is_suspended=delivery.task.is_suspended,
    )


def _state(delivery: Delivery) -> "TaskState.ValueType":
    if delivery.holder:
        return TaskState.RUNNING
    if delivery.at and not delivery.is_behind:
        return TaskState.DELAYED
    return TaskState.WAITING
