"""The shortcuts of apply for the most common task commands: one submission, one completion, or one workflow step.

A shortcut leaves any other command to the general path, by returning None or raising KvError.
kvstore/store/state/apply/shortcuts.py has the rules, and what each one saves.
`who` is the client's identity, or None while authentication is off.
"""

from collections.abc import Sequence
from typing import Final

from google.protobuf.message import Message

from kvstore.auth.table import NOBODY, Identity
from kvstore.common import levels
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskCompleteRequest, TaskCompleteResponse, TaskSubmitRequest
from kvstore.queues.state.admission import admit
from kvstore.queues.state.tasks.admission.ids import id_in_queue
from kvstore.queues.state.tasks.admission.quotas import exceeded_limit
from kvstore.queues.state.tasks.commands import appends, attempts
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.store.state.mvcc.encoding import field
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult

_IDS_TAG: Final = b"\x12"  # the protobuf tag of TaskSubmitResponse.ids


def _fields(message: type[Message], names: str) -> frozenset[object]:
    return frozenset(message.DESCRIPTOR.fields_by_name[name] for name in names.split())


# The fields that the shortcuts can handle. Any other field, and so any new one, takes the general path.
_SUBMIT_FIELDS: Final = _fields(TaskSubmitRequest, "tasks skip_duplicates")
_COMPLETE_FIELDS: Final = _fields(TaskCompleteRequest, "id token result checkpoint received_signals took_ms")
_TASK_FIELDS: Final = _fields(
    Task,
    "id queue name payload priority key delay_ms start_time_ms retries backoff_ms backoff_max_ms run_timeout_ms "
    "heartbeat_timeout_ms start_timeout_ms keep_ms deadline_ms is_workflow is_prunable headers trace_context",
)
# Below levels.TASK_INDEX, the shortcut accepts a failure handler without checking the limit on queues for it.
_OLD_TASK_FIELDS: Final = _TASK_FIELDS | _fields(Task, "on_failure")


def _has_only(fields: frozenset[object], message: Message) -> bool:
    for descriptor, _ in message.ListFields():  # noqa: SIM110 (a loop is faster than `all`)
        if descriptor not in fields:
            return False
    return True


def try_submit(
    group: WriteGroup, lifecycle: Lifecycle, command: TaskCommand, who: Identity | None
) -> AppliedResult | None:
    """Create a single task that comes without a txn, is in no task group, and has no unique key."""
    request = command.submit
    new_tasks = request.tasks
    if len(new_tasks) != 1 or not _has_only(_SUBMIT_FIELDS, request):
        return None
    if not _is_admitted(group, lifecycle, command, new_tasks, who):
        return None

    task = new_tasks[0]
    if not _has_only(_TASK_FIELDS if lifecycle.level >= levels.TASK_INDEX else _OLD_TASK_FIELDS, task):
        return None
    if task.queue not in lifecycle.ledger.queues:
        return None  # the general path checks the limit on queues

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
    if not _has_only(_COMPLETE_FIELDS, request):
        return None
    if not _is_admitted(group, lifecycle, command, (), who):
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
