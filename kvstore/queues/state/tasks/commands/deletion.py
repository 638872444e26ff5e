"""Deleting finished tasks before their retention ends: on request, or by pruning (queues/space/retention.py).

A limit of finished tasks frees the payload, the result and the journal of a completed task. If the program has chosen
the task's id, the rest of the task stays for its whole `keep_ms`, so that submitting the id again still does nothing. A
cancelled task is deleted whole, because its id is free anyway. A task that was replaced by debouncing is pruned like a
completed one.

A full store *spares* what somebody can miss: a result, and a cancelled task, which can be retried.
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.queues.task_rules import is_generated_at
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import CANCELLED, DONE, FAILED, Task, TaskCancelRequest, TaskEnd, TasksPrune, TaskState
from kvstore.queues.state.tasks.ledger.index import listing_of
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.options import keep_ms
from kvstore.queues.state.tasks.reads import (
    ENDS,
    NO_TASK,
    TASKS,
    is_needed_by_group,
    read_end,
    read_options,
    read_task,
)
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.groups import is_in_group
from kvstore.queues.state.tasks.timer_rows import DELETE, MILLISECOND, timer_row
from kvstore.queues.state.tasks.transitions.astray import take_astray
from kvstore.queues.state.tasks.transitions.outcomes import index_outcome, rewrite_outcome, unindex_outcome
from kvstore.queues.state.tasks.transitions.removal import begin_deleting_journal

PRUNED_BYTES_MAX: Final = 16 << 20  # one command stops after reading this much; the leader proposes the rest again

NOT_DISMISSIBLE: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: only a task that has failed or was cancelled can be dismissed"
)


def _refusal(reason: str) -> KvError:
    return KvError(Code.FAILED_PRECONDITION, f"kvstore: the task cannot be deleted, because {reason}")


def dismiss(lifecycle: Lifecycle, request: TaskCancelRequest, now: int) -> TaskState.ValueType:
    """Delete a finished task, and return the state to report. Raises KvError.

    If the request has `if_state`, the task must be in that state. Otherwise it must have failed or been cancelled.
    """
    outcome = _dismissible_outcome(lifecycle, request)
    astray = take_astray(lifecycle, request.id)
    if astray is not None:  # what waits for the run must learn that it will not go on
        lifecycle.finish(astray, CANCELLED, now)
        cancelled = read_end(lifecycle.rows, request.id)
        assert cancelled is not None, f"the cancelled task {request.id} has no end"
        outcome = cancelled

    task = read_task(lifecycle.rows, request.id)
    is_completed = outcome.state == DONE
    if not is_needed_by_group(lifecycle.rows, task):
        _delete(lifecycle, task, outcome, now)
    elif is_completed:
        raise _refusal("its group has not completed")
    else:
        _keep_as_cancelled(lifecycle, task, outcome, now)
    return DONE if is_completed else CANCELLED


def _dismissible_outcome(lifecycle: Lifecycle, request: TaskCancelRequest) -> TaskEnd:
    """Return the outcome of the request's task. Raises KvError if the task is not in the required state."""
    outcome = read_end(lifecycle.rows, request.id)
    if not lifecycle.has_task(request.id):
        raise NO_TASK.fresh()

    has_expected_state = lifecycle.level >= levels.TASK_INDEX and request.if_state != TaskState.UNKNOWN
    if has_expected_state:
        if outcome is None:
            raise _refusal("it has not finished; cancel it first")
        if outcome.state != request.if_state:
            raise _refusal("its state has changed")
    elif outcome is None or outcome.state == DONE:
        # Programs that dismiss dead letters rely on this refusal if one has been retried meanwhile.
        raise NOT_DISMISSIBLE.fresh()
    return outcome


def _keep_as_cancelled(lifecycle: Lifecycle, task: Task, outcome: TaskEnd, now: int) -> None:
    """Keep a task that its group still needs, but no longer as a dead letter."""
    if outcome.state != FAILED:
        return  # it is cancelled already
    unindex_outcome(lifecycle, task.queue, task.id, outcome)
    outcome.state = CANCELLED
    if lifecycle.level >= levels.NO_EVICTION:  # the dead letter may have outlived its timer
        outcome.timer = lifecycle.set_timer(now + keep_ms(task, CANCELLED) * MILLISECOND, DELETE, task.id)
    index_outcome(lifecycle, task.queue, task.id, outcome)
    rewrite_outcome(lifecycle, task.id, outcome)
    lifecycle.ledger.edit_queue(task.queue).dead -= 1


def _delete(lifecycle: Lifecycle, task: Task, outcome: TaskEnd, now: int) -> None:
    """Delete a finished task, together with the timer that would have deleted it later."""
    if lifecycle.level >= levels.TASK_INDEX:
        expiry = outcome.time + keep_ms(task, outcome.state) * MILLISECOND
        lifecycle.rows.drop(timer_row(expiry, outcome.timer))
    lifecycle.delete(task, outcome, now)


def may_prune(rows: TaskRows, id_: str, outcome: TaskEnd) -> bool:
    """Whether pruning a finished task would free space, and would take nothing from its group."""
    if not outcome.prunable_bytes:
        return False
    task = read_options(rows, id_)
    if outcome.state == CANCELLED:
        return not is_in_group(task)  # the ids of a group stay taken
    return not is_needed_by_group(rows, task)


def can_be_missed(outcome: TaskEnd) -> bool:
    """Whether a finished task has a result, or was cancelled by a client, which may retry it."""
    return bool(outcome.result) or _is_id_free(outcome)


def _is_id_free(outcome: TaskEnd) -> bool:
    return outcome.state == CANCELLED and not outcome.is_replaced


def prune(lifecycle: Lifecycle, request: TasksPrune, now: int) -> None:
    """Prune the tasks that the leader has chosen, if they still qualify."""
    # `work_bytes` is a running total of the large values that apply has read or written.
    bytes_limit = lifecycle.rows.work_bytes + PRUNED_BYTES_MAX
    for id_ in request.ids:
        if lifecycle.rows.work_bytes >= bytes_limit:
            break
        outcome = read_end(lifecycle.rows, id_)
        if outcome is None or not may_prune(lifecycle.rows, id_, outcome):
            continue
        task = read_task(lifecycle.rows, id_)
        if request.keeps_results and lifecycle.level >= levels.NO_EVICTION:
            _prune_for_space(lifecycle, task, outcome, now)
        else:
            _prune_with_result(lifecycle, task, outcome, now)


def _keeps_id(task: Task) -> bool:
    """No program will submit a generated id again, so such an id stays taken only if the task asks for that."""
    return task.is_prunable or not is_generated_at(task.id, task.submitted)


def _prune_with_result(lifecycle: Lifecycle, task: Task, outcome: TaskEnd, now: int) -> None:
    begin_deleting_journal(lifecycle, task, now)
    if _is_id_free(outcome) or not _keeps_id(task):
        _delete(lifecycle, task, outcome, now)
    else:
        _keep_only_id(lifecycle, task, outcome)


def _prune_for_space(lifecycle: Lifecycle, task: Task, outcome: TaskEnd, now: int) -> None:
    is_completed = outcome.state == DONE
    keeps_outcome = can_be_missed(outcome) or (is_completed and _keeps_id(task))
    if not keeps_outcome:
        _prune_with_result(lifecycle, task, outcome, now)
        return

    if is_completed:
        begin_deleting_journal(lifecycle, task, now)
    unindex_outcome(lifecycle, task.queue, task.id, outcome)
    lifecycle.rows.delete_large(ENDS + task.id.encode(), outcome.ByteSize())
    if is_completed:
        _strip_definition(lifecycle, task)
        outcome.listing = listing_of(task, task.ByteSize(), task.submitted)
        outcome.is_pruned = True
    outcome.is_spared = True
    index_outcome(lifecycle, task.queue, task.id, outcome, is_kept=False)
    rewrite_outcome(lifecycle, task.id, outcome)


def _keep_only_id(lifecycle: Lifecycle, task: Task, outcome: TaskEnd) -> None:
    """Strip a finished task of its data. The rows that remain keep its id taken."""
    # Unindexing the outcome subtracts the task's old size from the counters, and storing it again adds the new size.
    unindex_outcome(lifecycle, task.queue, task.id, outcome)
    _strip_definition(lifecycle, task)
    _store_without_result(lifecycle, task, outcome)


def _strip_definition(lifecycle: Lifecycle, task: Task) -> None:
    row = TASKS + task.id.encode()
    size_before = lifecycle.rows.delete_large(row, task.ByteSize())
    for name in ("payload", "headers", "trace_context", "on_failure"):
        task.ClearField(name)
    lifecycle.rows.put_large(row, task.SerializeToString())

    freed_bytes = size_before - task.ByteSize()
    lifecycle.ledger.totals.bytes -= freed_bytes
    lifecycle.ledger.usage.add(task.queue, -freed_bytes)


def _store_without_result(lifecycle: Lifecycle, task: Task, outcome: TaskEnd) -> None:
    lifecycle.rows.delete_large(ENDS + task.id.encode(), outcome.ByteSize())
    lifecycle.ledger.totals.bytes -= len(outcome.result)
    outcome.result = b""
    outcome.prunable_bytes = 0
    outcome.is_pruned = True
    outcome.is_spared = False
    index_outcome(lifecycle, task.queue, task.id, outcome, is_kept=True)
    rewrite_outcome(lifecycle, task.id, outcome)
