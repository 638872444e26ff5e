"""Deleting finished tasks before their retention ends: on request, or by pruning (server/space/retention.py).

Pruning frees the payload, the result and the journal of a completed task. If the program has chosen the task's id, the
rest of the task stays for its whole `keep_ms`, so that submitting the id again still does nothing. A cancelled task
is deleted whole, because its id is free anyway.
"""

from typing import Final

from kvstore.common.task_rules import is_generated_at
from kvstore.errors import Code, KvError
from kvstore.mvcc.schema import LEVEL_TASK_INDEX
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


def dismiss(lifecycle: Lifecycle, request: TaskCancelRequest, now: int) -> "TaskState.ValueType":
    """Delete a finished task, and return the state to report. Raises KvError.

    If the request has `if_state`, the task must be in that state. Otherwise it must have failed or been cancelled.
    """
    id_ = request.id
    outcome = read_end(lifecycle.rows, request.id)
    if not lifecycle.has_task(id_):
        raise NO_TASK.fresh()

    expected_state = request.if_state if lifecycle.level >= LEVEL_TASK_INDEX else TaskState.UNKNOWN
    is_unsuccessful = outcome is not None and outcome.state != DONE
    # Programs that dismiss dead letters rely on this refusal if one has been retried meanwhile.
    if expected_state == TaskState.UNKNOWN and not is_unsuccessful:
        raise NOT_DISMISSIBLE.fresh()
    if outcome is None:
        raise _refusal("it has not finished; cancel it first")
    if expected_state not in (TaskState.UNKNOWN, outcome.state):
        raise _refusal("its state has changed")

    task = read_task(lifecycle.rows, id_)
    if not is_needed_by_group(lifecycle.rows, task):
        _delete(lifecycle, task, outcome, now)
    elif outcome.state == DONE:
        raise _refusal("its group has not completed")
    elif outcome.state == FAILED:  # the task's group still needs it, so mark it cancelled instead of deleting it
        lifecycle.unindex_outcome(task.queue, id_, outcome)
        outcome.state = CANCELLED
        lifecycle.index_outcome(task.queue, id_, outcome)
        lifecycle.rows.put_large(ENDS + id_.encode(), outcome.SerializeToString())
        lifecycle.ledger.edit_queue(task.queue).dead -= 1
    return DONE if outcome.state == DONE else CANCELLED


def _delete(lifecycle: Lifecycle, task: Task, outcome: TaskEnd, now: int) -> None:
    """Delete a finished task, together with the timer that would have deleted it later."""
    if lifecycle.level >= LEVEL_TASK_INDEX:
        expiry = outcome.time + keep_ms(task, outcome.state) * MILLISECOND
        lifecycle.rows.drop(timer_row(expiry, outcome.timer))
    lifecycle.remove(task, outcome, now)


def may_prune(rows: TaskRows, id_: str, outcome: TaskEnd) -> bool:
    if not outcome.prunable_bytes:
        return False
    task = read_options(rows, id_)
    if outcome.state == CANCELLED:
        return not (task.then or task.waits_for)  # the ids of a group stay taken
    return not is_needed_by_group(rows, task)


def prune(lifecycle: Lifecycle, request: TasksPrune, now: int) -> None:
    """Prune the tasks that the leader has chosen, if they still qualify."""
    # `large_bytes` is a running total of the large values that apply has read or written.
    bytes_limit = lifecycle.rows.large_bytes + PRUNED_BYTES_MAX
    for id_ in request.ids:
        if lifecycle.rows.large_bytes >= bytes_limit:
            break
        outcome = read_end(lifecycle.rows, id_)
        if outcome is None or not may_prune(lifecycle.rows, id_, outcome):
            continue
        task = read_task(lifecycle.rows, id_)
        lifecycle.drop_journal(task, now)
        # No program will submit a generated id again, so such an id need not stay taken.
        if outcome.state == CANCELLED or is_generated_at(id_, task.submitted):
            _delete(lifecycle, task, outcome, now)
        else:
            _keep_only_id(lifecycle, task, outcome)


def _keep_only_id(lifecycle: Lifecycle, task: Task, outcome: TaskEnd) -> None:
    """Strip a completed task of its data. The rows that remain keep its id taken."""
    encoded_id = task.id.encode()
    lifecycle.delete_outcome(task, outcome)
    size_before = lifecycle.rows.delete_large(TASKS + encoded_id, task.ByteSize())
    for name in ("payload", "headers", "trace_context", "on_failure"):
        task.ClearField(name)
    lifecycle.rows.put_large(TASKS + encoded_id, task.SerializeToString())
    lifecycle.ledger.totals.bytes += task.ByteSize() - size_before
    lifecycle.ledger.usage.add(task.queue, task.ByteSize() - size_before)

    outcome.result = b""
    outcome.prunable_bytes = 0
    outcome.is_pruned = True
    lifecycle.index_outcome(task.queue, task.id, outcome, is_kept=True)
    lifecycle.rows.put_large(ENDS + encoded_id, outcome.SerializeToString())
