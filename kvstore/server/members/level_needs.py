"""Which feature level a client's request needs, and whether its user may make the cluster raise the level for it.

Raising the level rules out a rollback. So a request that the state machine would deny anyway is denied here, before the
level is raised for it.

A *feature level* says which kinds of log entries all members understand. An unset protobuf field reads as an empty
message, so the code below can read the fields of every kind of request without first checking the kind.
"""

from collections.abc import Iterator
from typing import Final

from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.common.task_rules import newest_option
from kvstore.common.transactions import AnyTxn, all_ops, has_signals, keeps_ttl, signals_in, txn_of
from kvstore.errors import Code, KvError
from kvstore.mvcc.store import MvccStore
from kvstore.pb.command_pb2 import Request
from kvstore.pb.keys_pb2 import KeysTxnRequest
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.state.auth import refuse_at_once
from kvstore.state.tasks.admission.permissions import refuse_command
from kvstore.state.tasks.commands.attempts import STALE_ATTEMPT
from kvstore.state.tasks.ledger.assignment import Ledger
from kvstore.state.tasks.reads import NO_TASK, queue_of
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.schedules import NO_SCHEDULE, has_schedule

_SHOWN_ID_LENGTH: Final = 256  # an error message quotes at most this much of an id


def needed_level(request: Request, is_tagged: bool) -> tuple[int, str]:
    """Return the highest level that the request needs and the feature that needs it, or (0, "") if it needs none.

    is_tagged: whether the request has an idempotency key.
    """
    return max(_used_features(request, is_tagged))


def _used_features(request: Request, is_tagged: bool) -> Iterator[tuple[int, str]]:
    """Yield the level and the name of each feature that the request uses."""
    command = request.task
    txn = _txn_of(request)
    new_tasks = [*command.submit.tasks, *command.complete.tasks, command.set_schedule.schedule.task]
    yield newest_option(new_tasks)  # (0, "") if no option of these tasks needs a level

    changes_quota = request.quota.HasField("set") or request.quota.HasField("remove")
    has_keep_ttl = txn is not None and keeps_ttl(txn)
    has_task_with_keys_txn = request.HasField("task") and isinstance(txn, KeysTxnRequest)
    schedule_owner = command.set_schedule.owner or command.delete_schedule.owner
    # Each row has a level, the feature's name for error messages, and a value that is true if the request uses it.
    features = (
        (levels.DELIVERY, "ordered subscriptions", command.HasField("add_dead_letter")),
        (levels.WRITES, "idempotency keys", is_tagged),
        (levels.WRITES, "TTLs and increments", request.HasField("keys")),
        (levels.WRITES, "quotas", changes_quota),
        (levels.TRANSACTIONS, "topic limits", request.quota.set.HasField("topic")),
        (levels.TRANSACTIONS, "keep_ttl", has_keep_ttl),
        (levels.TRANSACTIONS, "TTLs and increments with tasks", has_task_with_keys_txn),
        (levels.TRANSACTIONS, "dismiss", command.cancel.dismiss),
        (levels.TRANSACTIONS, "skip_duplicates", command.submit.skip_duplicates),
        (levels.TRANSACTIONS, "owner", schedule_owner),
        (levels.TRANSACTIONS, "if_timer", command.set_schedule.if_timer),
        (levels.WORKFLOWS, "signals", has_signals(txn)),
        (levels.WORKFLOWS, "workflows", command.complete.HasField("checkpoint")),
        (levels.RUN_STATUS, "the status of a run", command.complete.checkpoint.is_status),
        (levels.RUN_STATUS, "from_entry", command.retry.from_entry),
        (levels.TASK_INDEX, "the deletion of tasks", command.cancel.if_state),
        (levels.FINISHED_LIMIT, "a limit for finished tasks", request.quota.set.prefix.max_finished_bytes),
    )
    for level, name, is_used in features:
        if is_used:
            yield level, name


def _txn_of(request: Request) -> AnyTxn | None:
    """Return the transaction that the request is or carries, if any."""
    op = request.WhichOneof("op")
    return None if op is None else txn_of(getattr(request, op))


def refuse_raising(store: MvccStore, ledger: Ledger, request: Request) -> KvError | None:
    """Return the error with which the request would fail even at a higher level, if that is certain."""
    return (
        _permission_error(store, ledger, request)
        or _missing_target_error(TaskRows(store), ledger, request.task)
        or _missing_run_error(store, request)
    )


def _permission_error(store: MvccStore, ledger: Ledger, request: Request) -> KvError | None:
    """Check the user's credentials and permissions, and for a task command also the access to its queues."""
    table = store.auth
    if not table.enabled:
        return None
    identity = Identity(request.user, request.auth_revision)
    refusal = table.refuse_user(identity) or refuse_at_once(table, identity, request, _txn_of(request))
    if refusal is None and request.HasField("task"):
        return refuse_command(table, identity, request.task, TaskRows(store), ledger)
    return refusal


def _missing_target_error(rows: TaskRows, ledger: Ledger, command: TaskCommand) -> KvError | None:
    """Return an error if the task, schedule or attempt that the command names does not exist.

    A missing target has no queue, so the command has passed the permission check whoever sent it.
    """
    match command.WhichOneof("command"):
        case "cancel" if queue_of(rows, command.cancel.id) is None:
            return NO_TASK
        case "retry" if queue_of(rows, command.retry.id) is None:
            return NO_TASK
        case "delete_schedule" if not has_schedule(rows, command.delete_schedule.name):
            return NO_SCHEDULE
        case "complete" if command.complete.token not in ledger.running:  # no running attempt has this fencing token
            return STALE_ATTEMPT
    return None


def _missing_run_error(store: MvccStore, request: Request) -> KvError | None:
    """Below the level of workflows no run exists yet, so a signal can only be for a run that this request starts."""
    if store.feature_level >= levels.WORKFLOWS:
        return None
    new_tasks = [*request.task.submit.tasks, *request.task.complete.tasks]
    runs = {task.id for task in new_tasks if task.is_workflow}
    for signal in signals_in(all_ops(_txn_of(request))):
        if signal.id not in runs:
            return KvError(Code.NOT_FOUND, f"kvstore: there is no such workflow run: {signal.id[:_SHOWN_ID_LENGTH]}")
    return None
