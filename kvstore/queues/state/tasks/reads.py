"""Reading tasks from their rows.

Every task has a definition (Task), and a finished task also has an outcome (TaskEnd). Either may be large, and is then
stored in pieces of PIECE_BYTES. `rows.get` returns only the first piece, and `rows.get_large` the whole value.
"""

from typing import Final

from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import Task, TaskEnd, TaskState, TaskStatus
from kvstore.queues.state.tasks.cluster_time import time_offset
from kvstore.queues.state.tasks.large_definitions import options_start, read_without_payload
from kvstore.queues.state.tasks.ledger.state import DELIVERIES, RUNNING_TASKS
from kvstore.queues.state.tasks.rows import PIECE_BYTES, TaskRows
from kvstore.queues.state.tasks.statuses import build_status
from kvstore.queues.state.tasks.tables.groups import GROUPS
from kvstore.queues.state.tasks.tables.journals import NOT_A_RUN
from kvstore.store.state.mvcc.store import EngineReader

TASKS: Final = b"i"  # row prefixes; the task id follows
ENDS: Final = b"e"
UNSUCCESSFUL: Final = b"x"  # dead-lettered or cancelled
PAGE_BYTES: Final = 1 << 20  # a page of tasks or schedules ends once it reaches this size

NO_TASK: Final = KvError(Code.NOT_FOUND, "kvstore: there is no such task")
PRUNED: Final = KvError(
    Code.NOT_FOUND,
    "kvstore: the task has completed, but its result was deleted early because a quota was nearly reached",
)
JOURNAL_PRUNED: Final = KvError(
    Code.NOT_FOUND,
    "kvstore: the task has completed, but its journal was deleted early because a quota was nearly reached",
)


# The row prefix to scan when listing the tasks in a given state. For any other state, all tasks are scanned.
_TABLE_BY_STATE: Final = {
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
    return read_without_payload(rows, row)


def definition_bytes(rows: TaskRows, id_: str) -> int:
    """Estimate the size of an existing task's definition. The index stores the result, so keep the formula as it is."""
    row = TASKS + id_.encode()
    size = len(rows.get(row) or b"")
    if size < PIECE_BYTES:
        return size
    return max(options_start(rows, row), PIECE_BYTES)


def exact_definition_bytes(rows: TaskRows, id_: str) -> int:
    """Return the size of an existing task's definition, without reading a large payload."""
    row = TASKS + id_.encode()
    size = len(rows.get(row) or b"")
    if size < PIECE_BYTES:
        return size
    start = options_start(rows, row)
    return start + len(rows.get_part(row, start))


def no_journal(rows: TaskRows, id_: str) -> KvError:
    """Return the error that says why an existing task has no journal."""
    return JOURNAL_PRUNED if read_options(rows, id_).is_workflow else NOT_A_RUN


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
    return build_status(rows, id_, Task.FromString(encoded), read_end(rows, id_), offset)


def list_tasks(
    store: EngineReader, after: str, count: int, prefix: str = "", state: TaskState.ValueType = TaskState.UNKNOWN
) -> list[TaskStatus]:
    """Return the next tasks in id order: at most `count`, and about PAGE_BYTES. The list is empty only at the end.

    `state` is a hint: the result skips no task in that state, but may include others.
    """
    rows = TaskRows(store)
    table = _TABLE_BY_STATE.get(state, TASKS)
    next_id = after.encode() + b"\0"  # the lowest id above `after`
    low = table + max(next_id, prefix.encode())
    high = table + prefix.encode() + b"\xff"  # no id contains this byte
    clock_offset = time_offset(rows)

    statuses: list[TaskStatus] = []
    for row, _ in rows.scan(low, high, count):
        id_ = row.removeprefix(table).decode()
        statuses.append(build_status(rows, id_, read_task(rows, id_), read_end(rows, id_), clock_offset))
        if rows.work_bytes >= PAGE_BYTES:
            break
    return statuses
