"""The commands by which a worker ends an attempt: complete, acknowledge and fail.

The ledger has a Delivery for each unfinished task. A worker names its attempt by the task's id and a fencing token. To
end an attempt, a command unassigns the task from its worker, and then either finishes the task or enqueues it again.

A refusal is raised as a KvError, and changes nothing. A KvError that is *returned* means that the request was applied,
but that this member could not build the txn's response.
"""

from collections.abc import Sequence
from typing import Final

from kvstore import errors
from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import (
    DONE,
    Delivery,
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskFailRequest,
    TaskFailResponse,
)
from kvstore.queues.state.tasks.admission.permissions import refuse_taking_tasks, refuse_taking_tasks_basic
from kvstore.queues.state.tasks.commands.failures import end_incomplete_attempt
from kvstore.queues.state.tasks.commands.follow_ups import create_follow_ups, prepare_follow_ups
from kvstore.queues.state.tasks.commands.txns import conclude_txn, run_txn
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES, is_run
from kvstore.queues.state.tasks.ledger.workers import register_worker
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import TASKS, read_end
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.tables.message_copies import delete_copy
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult

COMPLETED: Final = TaskCompleteResponse(completed=True).SerializeToString()
STALE_ATTEMPT: Final = KvError(
    Code.FAILED_PRECONDITION, errors.STALE_ATTEMPT + "the task has finished or was reassigned"
)
MIXED_BATCH: Final = KvError(Code.INVALID_ARGUMENT, "kvstore: a batch must consist of messages of one consumer group")


def current_attempt(lifecycle: Lifecycle, id_: str, token: int) -> Delivery | None:
    """Return the task's Delivery if `token` is the fencing token of its current attempt, or else None."""
    delivery = lifecycle.ledger.running.get(token)
    if delivery is None or delivery.task_id != id_:
        return None
    return delivery


def is_completed(rows: TaskRows, request: TaskCompleteRequest) -> bool:
    """Whether this attempt has completed its task, so that the request is a repeat and changes nothing."""
    outcome = read_end(rows, request.id)
    if outcome is None:
        return False
    return outcome.token == request.token and outcome.state == DONE


async def complete(
    lifecycle: Lifecycle, group: WriteGroup, request: TaskCompleteRequest, needs_response: bool
) -> bytes | KvError:
    """Complete a task together with its txn, follow-up tasks and `acks`. Returns the encoded response.

    Raises KvError. Of a batch, only the first message keeps an outcome, which is enough to recognize a repeat.
    """
    attempt = current_attempt(lifecycle, request.id, request.token)
    if attempt is None:
        has_open_acks = any(lifecycle.ledger.find(ack.id) is not None for ack in request.acks)
        if has_open_acks or not is_completed(lifecycle.rows, request):
            raise STALE_ATTEMPT.fresh()
        return TaskCompleteResponse(completed=True, repeated=True).SerializeToString()

    rest_of_batch = _rest_of_batch(lifecycle, request, attempt.queue)
    prepare_follow_ups(lifecycle, group, request)
    txn_outcome = await run_txn(lifecycle, group, request, needs_response, attempt.queue, tasks_to_admit=())
    succeeded = txn_outcome is None or txn_outcome.succeeded  # None: the request has no txn
    response = TaskCompleteResponse(completed=succeeded)
    if succeeded:
        unread_signals = finish(lifecycle, request, group.entry_time)
        response.unread_signals = unread_signals
        if rest_of_batch:
            _finish_acknowledged(lifecycle, rest_of_batch, group.entry_time)
        duplicates = create_follow_ups(lifecycle, request, group.entry_time)
        response.duplicates.extend(duplicates)
    return conclude_txn(lifecycle, group, request, txn_outcome, response)


def _rest_of_batch(lifecycle: Lifecycle, request: TaskCompleteRequest, queue: str) -> dict[int, Delivery]:
    """Return the attempts that `request.acks` names, by token. Raises KvError unless all can be acknowledged."""
    deliveries: dict[int, Delivery] = {}
    for ack in request.acks:
        attempt = current_attempt(lifecycle, ack.id, ack.token)
        if attempt is None:
            raise STALE_ATTEMPT.fresh()
        if attempt.queue != queue or not is_subscription(queue):  # permissions were checked for this queue alone
            raise MIXED_BATCH.fresh()
        deliveries[ack.token] = attempt
    deliveries.pop(request.token, None)
    return deliveries


def finish(lifecycle: Lifecycle, request: TaskCompleteRequest, now: int) -> int:
    """The last step of a completion: mark the task as done. Returns how many signals a workflow run leaves unread."""
    unread = 0
    if request.HasField("received_signals") and lifecycle.level >= levels.RUN_STATUS:
        journal = lifecycle.journals.head(request.id)
        if journal is not None:
            unread = max(journal.signals - request.received_signals, 0)

    delivery = lifecycle.ledger.unassign(request.token)
    _correct_start_time(delivery, request, now)
    lifecycle.ledger.queues[delivery.queue].completed += 1
    lifecycle.finish(delivery, DONE, now, result=request.result, unread_signals=unread)
    return unread


def acknowledge(
    lifecycle: Lifecycle, group: WriteGroup, acks: Sequence[TaskCompleteRequest], who: Identity
) -> AppliedResult:
    """Complete attempts without a result. Acknowledged messages of a subscription are deleted at once."""
    now = group.entry_time
    ledger = lifecycle.ledger
    deliveries: dict[int, Delivery] = {}  # by token, without the stale attempts
    for ack in acks:
        attempt = current_attempt(lifecycle, ack.id, ack.token)
        if attempt is not None:
            deliveries[ack.token] = attempt

    if group.auth.table.enabled:
        check_access = refuse_taking_tasks if lifecycle.level >= levels.ISOLATION else refuse_taking_tasks_basic
        queues = [delivery.queue for delivery in deliveries.values()]
        refused = check_access(group.auth.table, who, queues, ledger)
        if refused is not None:
            raise refused.fresh()

    _finish_acknowledged(lifecycle, deliveries, now)
    lifecycle.assign_waiting(now)
    return AppliedResult(group.latest_revision, b"")


def _finish_acknowledged(lifecycle: Lifecycle, deliveries: dict[int, Delivery], now: int) -> None:
    ledger = lifecycle.ledger
    freed_bytes = 0
    for token, delivery in deliveries.items():
        ledger.unassign(token)
        queue = delivery.queue
        id_ = delivery.task_id
        ledger.queues[queue].completed += 1
        if not is_subscription(queue):
            lifecycle.finish(delivery, DONE, now)
            continue

        # A message keeps no outcome. Delete its definition, and free all that it has counted towards the quota.
        if delivery.order:  # the message has an ordering key
            lifecycle.finished_with_ordering_key.append(delivery)
        definition_size = lifecycle.rows.delete_large(TASKS + id_.encode())
        delete_copy(lifecycle.rows, ledger, queue, id_)
        freed_bytes += definition_size + TASK_BYTES + delivery.error_bytes
        lifecycle.finished_ids.append(id_)
    ledger.totals.bytes -= freed_bytes


def fail(lifecycle: Lifecycle, request: TaskFailRequest, now: int) -> bytes:
    """End an attempt that has not completed its task. Returns the encoded response. Raises KvError."""
    if current_attempt(lifecycle, request.id, request.token) is None:
        raise STALE_ATTEMPT.fresh()
    if request.is_leaving:  # the worker is shutting down, so a capacity of 0 keeps further tasks from it
        worker_id = lifecycle.ledger.running[request.token].holder
        worker = lifecycle.ledger.workers[worker_id]
        register_worker(lifecycle.ledger, worker.id, worker.queues, capacity=0, stream=worker.row.stream)

    delivery = lifecycle.ledger.unassign(request.token)
    _correct_start_time(delivery, request, now)
    state = end_incomplete_attempt(lifecycle, delivery, request, now)
    return TaskFailResponse(state=state).SerializeToString()


def _correct_start_time(delivery: Delivery, report: TaskCompleteRequest | TaskFailRequest, now: int) -> None:
    """Derive an attempt's start time from its reported duration, since the task may have waited in its worker."""
    if not report.HasField("took_ms"):
        return
    listing = delivery.listing
    # Only indexed tasks (those with a listing) have a start time. A workflow run keeps that of its first attempt.
    if listing and not is_run(listing):
        delivery.started = max(delivery.started, now - report.took_ms * MILLISECOND)
