"""The shortcuts of apply for the most common task commands: one submission, one completion, or one workflow step.

A shortcut leaves any other command to the general path, by returning None or raising KvError (see shortcuts.py).
`who` is the client's identity, or None while authentication is off.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.auth.table import NOBODY, Identity
from kvstore.mvcc.encoding import field
from kvstore.mvcc.schema import LEVEL_TASK_INDEX
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskCompleteResponse
from kvstore.state.task_admission import admit
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.admission.quotas import exceeded_limit
from kvstore.state.tasks.commands import appends, attempts
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.txn import AppliedResult

_IDS_TAG: Final = b"\x12"  # the protobuf tag of TaskSubmitResponse.ids


def try_submit(
    group: WriteGroup, lifecycle: Lifecycle, command: TaskCommand, who: Identity | None
) -> AppliedResult | None:
    """Create a single task that comes without a txn, is in no task group, and has no unique key."""
    request = command.submit
    new_tasks = request.tasks
    has_txn = request.HasField("txn") or request.HasField("keys_txn")
    if has_txn or len(new_tasks) != 1:
        return None
    if not _is_admitted(group, lifecycle, command, new_tasks, who):
        return None

    task = new_tasks[0]
    is_in_task_group = request.HasField("part") or task.then != "" or task.waits_for != 0
    if is_in_task_group or task.unique_key:
        return None

    # The general path checks the limit on queues, also for the queue of a failure handler.
    has_failure_handler = lifecycle.level >= LEVEL_TASK_INDEX and task.HasField("on_failure")
    if task.queue not in lifecycle.ledger.queues or has_failure_handler:
        return None

    # The general path also deals with ids that are taken.
    is_id_taken = lifecycle.has_task(task.id)
    if not is_id_taken and lifecycle.isolates_queues(group):
        # After an earlier clash with another queue, the task may be stored under a different id.
        is_id_taken = id_in_queue(lifecycle.rows, task.queue, task.id) != task.id
    if is_id_taken:
        return None

    id_ = lifecycle.create(task, group.entry_time)
    lifecycle.assign_waiting(group.entry_time)
    return AppliedResult(group.current_revision, field(_IDS_TAG, id_.encode()))


def try_complete(
    group: WriteGroup, lifecycle: Lifecycle, command: TaskCommand, who: Identity | None
) -> AppliedResult | None:
    """Complete a task or record a workflow step (a checkpoint), if that comes without a txn and follow-up tasks."""
    request = command.complete
    new_tasks = request.tasks
    has_txn = request.HasField("txn") or request.HasField("keys_txn")
    if has_txn or new_tasks:
        return None
    if not _is_admitted(group, lifecycle, command, new_tasks, who):
        return None

    now = group.entry_time
    if request.HasField("checkpoint"):
        attempt, journal_head = appends.find_run(lifecycle, request)
        step = request.checkpoint
        is_new_step = step.HasField("entry") and appends.is_new(lifecycle, journal_head, step)
        if not is_new_step:
            return None
        response = appends.append(lifecycle, attempt, journal_head, request, now).SerializeToString()
    else:
        if attempts.current_attempt(lifecycle, request.id, request.token) is None:
            return None  # the attempt has already ended
        unread_signals = attempts.finish(lifecycle, request, now)
        response = attempts.COMPLETED
        if unread_signals:
            response = TaskCompleteResponse(completed=True, unread_signals=unread_signals).SerializeToString()

    lifecycle.assign_waiting(now)
    return AppliedResult(group.current_revision, response)


def _is_admitted(
    group: WriteGroup, lifecycle: Lifecycle, command: TaskCommand, new_tasks: Sequence[Task], who: Identity | None
) -> bool:
    """Return whether the new tasks fit their quotas. Raises KvError if anything else forbids the command."""
    if group.quotas is None and who is None:
        return True  # there are neither quotas nor permissions to check
    if group.quotas is not None and exceeded_limit(lifecycle, group.quotas, new_tasks) is not None:
        return False
    admit(lifecycle, group, command, who or NOBODY)
    return True
