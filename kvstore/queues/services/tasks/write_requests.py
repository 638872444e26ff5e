"""Prepares Submit, Complete and CompleteMany for the log. These requests may carry new tasks and a transaction on keys.

A `prepare_` function validates a request and fills in its defaults, or raises KvError. `max_ops` is the member's limit
on the operations of a transaction. The transaction is either etcd's `txn`, or `keys_txn`, which also supports TTLs.

A group of tasks that is too large for one Submit is sent in *parts*. Its *final task* has `waits_for`, and runs after
the other tasks, which name it in `then`.

Repeated fields are copied with `[:]`, because a list is faster to iterate than protobuf's container.
"""

from typing import Final

from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.queues.task_rules import (
    DROPPED_MAX,
    ERROR_LENGTH_MAX,
    FUNCTION_BYTES_MAX,
    STATUS_BYTES_MAX,
    is_record,
    shorten,
)
from kvstore.common.transactions import TASKS_MAX, AnyTxn, txn_of
from kvstore.pb.tasks_pb2 import (
    JournalEntry,
    TaskCompleteManyRequest,
    TaskCompleteRequest,
    TaskSubmitRequest,
)
from kvstore.queues.services.tasks.checks import ANY_ID_BYTES_MAX, bad_request, check_id, check_name, check_size
from kvstore.queues.services.tasks.new_tasks import prepare_tasks
from kvstore.store.state.checks import check_total_op_count, check_txn

FOLLOW_UP_TASKS_MAX: Final = 10_000  # maximum number of follow-up tasks that one CompleteMany may submit


def prepare_submit(max_ops: int, request: TaskSubmitRequest) -> None:
    tasks = request.tasks[:]
    # A later part of a large group may be empty: it asks the cluster to create the next stored tasks.
    if not (tasks or request.part.offset):
        raise bad_request("the request has no task; use KV.Txn to change only keys")
    prepare_tasks(tasks)
    _check_txn(max_ops, request)
    if request.HasField("part"):
        _check_part(request)


def _check_txn(max_ops: int, request: TaskSubmitRequest | TaskCompleteRequest) -> None:
    if request.HasField("txn"):
        if request.HasField("keys_txn"):
            raise bad_request("give either txn or keys_txn")
        check_txn(request.txn, max_ops)
    elif request.HasField("keys_txn"):
        check_txn(request.keys_txn, max_ops)


def _check_part(request: TaskSubmitRequest) -> None:
    """Validate one part of a large group."""
    check_name("part.group", request.part.group)
    members = list(request.tasks)
    is_first_part = request.part.offset == 0
    if is_first_part:
        final = members.pop(0)
        if not final.waits_for or final.then:
            raise bad_request("the first part of a group must begin with its final task, which is in no other group")
    if txns_of(request) or any(task.waits_for or task.unique_key for task in members):
        raise bad_request("a part of a group cannot have a transaction, a unique key or another group's final task")


def prepare_complete(max_ops: int, request: TaskCompleteRequest) -> None:
    check_id(request.id)
    if request.tasks:
        prepare_tasks(request.tasks)
    _check_txn(max_ops, request)
    if request.HasField("checkpoint"):
        _prepare_checkpoint(request)
    if request.acks:
        _check_acks(request)


def _check_acks(request: TaskCompleteRequest) -> None:
    if request.HasField("checkpoint"):
        raise bad_request("give either acks or a checkpoint")
    message_count = 1 + len(request.acks)
    if message_count > TASKS_MAX:
        raise bad_request(f"a batch has {message_count} messages; at most {TASKS_MAX} are allowed")
    for ack in request.acks:
        check_id(ack.id)


def _prepare_checkpoint(request: TaskCompleteRequest) -> None:
    """Validate a checkpoint, which appends an entry to the journal of a workflow run, or drops entries."""
    checkpoint = request.checkpoint
    if not checkpoint.HasField("entry"):
        has_other_writes = bool(request.tasks or txns_of(request))
        if has_other_writes or len(checkpoint.drop) > DROPPED_MAX:
            raise bad_request(f"a checkpoint without an entry can only drop up to {DROPPED_MAX} entries")
        return

    entry = checkpoint.entry
    is_written_by_workers = is_record(entry)
    if checkpoint.drop or not is_written_by_workers:
        raise bad_request("a checkpoint can either drop entries, or append one of a kind that workers write")
    if entry.kind == JournalEntry.CHILD and len(request.tasks) != 1:
        raise bad_request("an entry of the kind CHILD needs exactly one task")

    # The limits on the fields of an entry.
    check_name("the key of a journal entry", entry.key)
    check_size("the name of a journal entry", entry.name, FUNCTION_BYTES_MAX)
    if checkpoint.is_status:
        check_size("the status of a run", entry.data, STATUS_BYTES_MAX)
    if not 0 <= entry.wait_ms <= DURATION_MS_MAX:
        raise bad_request(f"wait_ms is {entry.wait_ms}: it must be from 0 to 100 years")

    # Remove what must not be stored.
    entry.DiscardUnknownFields()
    entry.error = shorten(entry.error, ERROR_LENGTH_MAX)
    entry.user = ""  # only the cluster may set this field


def prepare_complete_many(max_ops: int, request: TaskCompleteManyRequest) -> None:
    attempts = request.attempts[:]
    if not 0 < len(attempts) <= TASKS_MAX:
        raise bad_request(f"a request must complete 1 to {TASKS_MAX} attempts, not {len(attempts)}")
    longest_id = max([attempt.id.encode() for attempt in attempts], key=len)
    check_size("a task's id", longest_id, ANY_ID_BYTES_MAX)

    # Most attempts have only a result, and need no further check.
    writing_attempts: list[TaskCompleteRequest] = []
    txns: list[AnyTxn] = []
    for attempt in attempts:
        has_txn = attempt.HasField("txn") or attempt.HasField("keys_txn")
        if has_txn:
            txns += txns_of(attempt)
        if has_txn or attempt.tasks or attempt.acks or attempt.HasField("checkpoint"):
            writing_attempts.append(attempt)

    check_total_op_count(txns, max_ops)  # all txns of the request share one limit
    if writing_attempts:
        _check_batch_limits(writing_attempts)

    # `is_ack` promises plain acknowledgements, which go to the log without any data.
    if request.is_ack and (writing_attempts or any(attempt.result for attempt in attempts)):
        raise bad_request("with is_ack, attempts cannot have a result, a transaction, tasks or a checkpoint")

    for attempt in writing_attempts:
        prepare_complete(max_ops, attempt)


def _check_batch_limits(writing_attempts: list[TaskCompleteRequest]) -> None:
    """Bound the work that one CompleteMany can cause."""
    new_task_count = sum([len(attempt.tasks) for attempt in writing_attempts])
    if new_task_count > FOLLOW_UP_TASKS_MAX:
        raise bad_request(f"these attempts submit {new_task_count} tasks; at most {FOLLOW_UP_TASKS_MAX} are allowed")
    if any(attempt.checkpoint.drop for attempt in writing_attempts):
        raise bad_request("a checkpoint that drops entries needs a call of Complete to itself")
    if any(attempt.acks for attempt in writing_attempts):
        raise bad_request("a completion with acks needs a call of Complete to itself")


def txns_of(request: object) -> list[AnyTxn]:
    """Return the transactions on keys that a task request carries."""
    if not isinstance(request, TaskCompleteManyRequest):
        only_txn = txn_of(request)
        return [] if only_txn is None else [only_txn]
    if request.is_ack:  # an acknowledgement has no transaction
        return []

    attempts = request.attempts[:]
    attempts_with_txn = [attempt for attempt in attempts if attempt.HasField("txn") or attempt.HasField("keys_txn")]
    return [txn for txn in map(txn_of, attempts_with_txn) if txn is not None]
