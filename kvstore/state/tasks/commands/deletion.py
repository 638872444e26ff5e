"""Deleting finished tasks before their time: on request, or by pruning (server/space/retention.py).

Pruning frees the payload, the result and the journal of a completed task. If the program has chosen the task's id, the
rest of the task stays for its whole `keep_ms`, so that submitting the id again still does nothing. A cancelled task
is deleted whole, because its id is free anyway.
"""

from typing import Final

from kvstore.common.task_rules import is_generated_at
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, FAILED, Task, TaskCancelRequest, TaskEnd, TasksPrune, TaskState
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.options import keep_ms
from kvstore.state.tasks.reads import (
    ENDS,
    NO_TASK,
    TASKS,
    is_needed_by_group,
    read_end,
    read_options,
    read_task,
)
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.timer_rows import MILLISECOND, timer_row

PRUNED_BYTES_MAX: Final = 16 << 20  # one command stops after reading this much; the leader proposes the rest again

NOT_DISMISSIBLE: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: only a task that has failed or was cancelled can be dismissed"
)


def _refusal(reason: str) -> KvError:
    return KvError(Code.FAILED_PRECONDITION, f"kvstore: the task cannot be deleted, because {reason}")


def dismiss(tasks: Lifecycle, request: TaskCancelRequest, now: int) -> "TaskState.ValueType":
    """Delete a finished task, and return the state to report. Raises KvError.

    If the request has `if_state`, the task must be in that state. Otherwise it must have failed or been cancelled.
    """
    id_ = request.id
    end = read_end(tasks.rows, request.id)
    if not tasks.is_known(id_):
        raise NO_TASK.fresh()

    expected_state = request.if_state if tasks.has_index else TaskState.UNKNOWN
    is_unsuccessful = end is not None and end.state != DONE
    # Programs that dismiss dead letters rely on this refusal if one has been retried meanwhile.
    if expected_state == TaskState.UNKNOWN and not is_unsuccessful:
        raise NOT_DISMISSIBLE.fresh()
    if end is None:
        raise _refusal("it has not finished; cancel it first")
    if expected_state not in (TaskState.UNKNOWN, end.state):
        raise _refusal("its state has changed")

    task = read_task(tasks.rows, id_)
    if not is_needed_by_group(tasks.rows, task):
        _delete(tasks, task, end, now)
    elif end.state == DONE:
        raise _refusal("its group has not completed")
    elif end.state == FAILED:  # the task's group still needs it, so mark it cancelled instead of deleting it
        tasks.unindex_end(task.queue, id_, end)
        end.state = CANCELLED
        tasks.index_end(task.queue, id_, end)
        tasks.rows.put_large(ENDS + id_.encode(), end.SerializeToString())
        tasks.ledger.edit_queue(task.queue).dead -= 1
    return DONE if end.state == DONE else CANCELLED


def _delete(tasks: Lifecycle, task: Task, end: TaskEnd, now: int) -> None:
    """Delete a finished task, together with the timer that would have deleted it later."""
    if tasks.has_index:
        expiry = end.time + keep_ms(task, end.state) * MILLISECOND
        tasks.rows.drop(timer_row(expiry, end.timer))
    tasks.remove(task, end, now)


def may_prune(rows: TaskRows, id_: str, end: TaskEnd) -> bool:
    if not end.prunable_bytes:
        return False
    task = read_options(rows, id_)
    if end.state == CANCELLED:
        return not (task.then or task.waits_for)  # the ids of a group stay taken
    return not is_needed_by_group(rows, task)


def prune(tasks: Lifecycle, request: TasksPrune, now: int) -> None:
    """Prune the tasks that the leader has chosen, if they still qualify."""
    # `large_bytes` is a running total of the large values that apply has read or written.
    bytes_limit = tasks.rows.large_bytes + PRUNED_BYTES_MAX
    for id_ in request.ids:
        if tasks.rows.large_bytes >= bytes_limit:
            break
        end = read_end(tasks.rows, id_)
        if end is None or not may_prune(tasks.rows, id_, end):
            continue
        task = read_task(tasks.rows, id_)
        tasks.drop_journal(task, now)
        if end.state == CANCELLED or is_generated_at(id_, task.submitted):  # no program has chosen a generated id
            _delete(tasks, task, end, now)
        else:
            _keep_only_id(tasks, task, end)


def _keep_only_id(tasks: Lifecycle, task: Task, end: TaskEnd) -> None:
    """Strip a completed task of its data. The rows that remain keep its id taken."""
    encoded_id = task.id.encode()
    tasks.delete_end(task, end)
    size_before = tasks.rows.delete_large(TASKS + encoded_id, task.ByteSize())
    for name in ("payload", "headers", "trace_context", "on_failure"):
        task.ClearField(name)
    tasks.rows.put_large(TASKS + encoded_id, task.SerializeToString())
    tasks.ledger.totals.bytes += task.ByteSize() - size_before
    tasks.ledger.usage.add(task.queue, task.ByteSize() - size_before)

    end.result = b""
    end.prunable_bytes = 0
    end.is_pruned = True
    tasks.index_end(task.queue, task.id, end, is_kept=True)
    tasks.rows.put_large(ENDS + encoded_id, end.SerializeToString())
