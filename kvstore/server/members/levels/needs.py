"""Which feature level a client's request needs, and whether its user may make the cluster raise the level for it.

Raising the level rules out a rollback. So a request that the state machine would deny anyway is denied here, before the
level is raised for it.

A *feature level* says which kinds of log entries all members understand. An unset protobuf field reads as an empty
message, so the code below can read the fields of every kind of request without first checking the kind.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.common.task_rules import newest_option
from kvstore.common.transactions import AnyTxn, all_ops, has_appends, has_signals, keeps_ttl, signals_in, txn_of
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


class Need(NamedTuple):
    level: int
    feature_name: str  # for error messages


def needed_level(request: Request, has_idempotency_key: bool) -> Need:
    """Return the request's need with the highest level, or Need(0, "") if any level will do."""
    command = request.task
    new_tasks = [*command.submit.tasks, *command.complete.tasks, command.set_schedule.schedule.task]
    needs = [Need(*newest_option(new_tasks))]
    needs += _needs_of_keys(request)
    needs += _needs_of_quotas(request)
    needs += _needs_of_task_command(command)
    if has_idempotency_key:
        needs.append(Need(levels.WRITES, "idempotency keys"))
    return max(needs)


def _needs_of_keys(request: Request) -> Iterator[Need]:
    txn = _txn_of(request)
    if request.HasField("keys"):
        yield Need(levels.WRITES, "TTLs and increments")
    if txn is not None and keeps_ttl(txn):
        yield Need(levels.TRANSACTIONS, "keep_ttl")
    if request.HasField("task") and isinstance(txn, KeysTxnRequest):
        yield Need(levels.TRANSACTIONS, "TTLs and increments with tasks")
    if has_signals(txn):
        yield Need(levels.WORKFLOWS, "signals")
    if has_appends(txn):
        yield Need(levels.EVENTS, "appends in transactions")


def _needs_of_quotas(request: Request) -> Iterator[Need]:
    quota = request.quota
    if quota.HasField("set") or quota.HasField("remove"):
        yield Need(levels.WRITES, "quotas")
    if quota.set.HasField("topic"):
        yield Need(levels.TRANSACTIONS, "topic limits")
    if quota.set.prefix.max_finished_bytes:
        yield Need(levels.FINISHED_LIMIT, "a limit for finished tasks")
    if quota.set.topic.keep_keys:
        yield Need(levels.AGREED_LIMITS, "keep_keys")
    if quota.may_lower_limits:
        yield Need(levels.AGREED_LIMITS, "the cluster's limits")


def _needs_of_task_command(command: TaskCommand) -> Iterator[Need]:
    if command.HasField("add_dead_letter"):
        yield Need(levels.DELIVERY, "ordered subscriptions")
    if command.cancel.dismiss:
        yield Need(levels.TRANSACTIONS, "dismiss")
    if command.submit.skip_duplicates:
        yield Need(levels.TRANSACTIONS, "skip_duplicates")
    if command.set_schedule.owner or command.delete_schedule.owner:
        yield Need(levels.TRANSACTIONS, "owner")
    if command.set_schedule.if_timer:
        yield Need(levels.TRANSACTIONS, "if_timer")
    if command.complete.HasField("checkpoint"):
        yield Need(levels.WORKFLOWS, "workflows")
    if command.complete.checkpoint.is_status:
        yield Need(levels.RUN_STATUS, "the status of a run")
    if command.complete.acks:
        yield Need(levels.EVENTS, "batches of messages")
    if command.retry.from_entry:
        yield Need(levels.RUN_STATUS, "from_entry")
    if command.cancel.if_state:
        yield Need(levels.TASK_INDEX, "the deletion of tasks")
    if command.set_queue.key_concurrency:
        yield Need(levels.TASK_KEYS, "key_concurrency")
    if command.work.supplies_limits:
        yield Need(levels.WORKER_CODE, f"declared limits (feature level {levels.WORKER_CODE})")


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
    """Return an error if the task, schedule, attempt or worker that the command names does not exist.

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
        case "work" if not command.work.queues and command.work.worker not in ledger.workers:
            return KvError(Code.NOT_FOUND, "kvstore: a worker that is not registered must name its queues")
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
