"""The fast path of apply for the most common task commands. It computes the same state as `Tasks.apply`."""

from typing import Final

from kvstore.mvcc.encoding import field
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import TaskCommand, TaskCompleteRequest, TaskCompleteResponse, TaskSubmitRequest
from kvstore.state.tasks.attempts import finish, held_attempt
from kvstore.state.tasks.checkpoints import try_checkpoint
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.tasks.quotas import full_prefix, growing_queues, queues_of
from kvstore.state.txn import AppliedResult

COMPLETED: Final = TaskCompleteResponse(completed=True).SerializeToString()


def try_task(tasks: Lifecycle, group: WriteGroup, command: TaskCommand) -> AppliedResult | None:
    """Submit or complete one task, or record a step, without a transaction.

    Call this only if auth is off and no alarm is active. Returns None, and changes nothing, for any other command.
    """
    kind, now = command.WhichOneof("command"), group.entry_time
    if group.quotas is not None:
        queues = queues_of(command.submit.tasks) + growing_queues(tasks, command)
        if full_prefix(tasks, group, queues) is not None:
            return None
    if kind == "submit":
        response = _try_submit(tasks, command.submit, now)
    elif kind == "complete":
        response = _try_complete(tasks, command.complete, now)
    else:
        return None
    if response is None:
        return None
    tasks.match(now)
    return AppliedResult(group.current_revision, response)


def _try_submit(tasks: Lifecycle, wanted: TaskSubmitRequest, now: int) -> bytes | None:
    listed = wanted.tasks
    if len(listed) != 1 or wanted.HasField("txn") or wanted.HasField("keys_txn") or wanted.HasField("part"):
        return None
    task = listed[0]
    # A new queue needs the general path too, which checks the limit on queues.
    if (
        task.then
        or task.waits_for
        or task.unique_key
        or task.queue not in tasks.ledger.queues
        or tasks.is_known(task.id)
    ):
        return None
    return field(b"\x12", tasks.create(task, now).encode())  # TaskSubmitResponse.ids


def _try_complete(tasks: Lifecycle, wanted: TaskCompleteRequest, now: int) -> bytes | None:
    if wanted.HasField("txn") or wanted.HasField("keys_txn") or wanted.tasks:
        return None
    if wanted.HasField("checkpoint"):
        return try_checkpoint(tasks, wanted, now)
    if held_attempt(tasks, wanted.id, wanted.token) is None:
        return None
    unread = finish(tasks, wanted, now)
    return TaskCompleteResponse(completed=True, unread_signals=unread).SerializeToString() if unread else COMPLETED
