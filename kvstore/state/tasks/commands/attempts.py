"""The commands of workers: register, report progress, and complete, acknowledge or fail an attempt.

A worker is a lease. When the lease expires or is revoked, the worker's attempts are lost (losses.py).

The ledger has a Delivery for each unfinished task. A worker names its attempt by the task's id and a fencing token. To
end an attempt, a command unassigns the task from its worker, and then either finishes the task or enqueues it again.
"""

from collections.abc import Sequence
from typing import Final

from kvstore import errors
from kvstore.auth.table import Identity
from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.task_rules import ERROR_LENGTH_MAX, PROGRESS_LENGTH_MAX
from kvstore.errors import Code, KvError
from kvstore.mvcc.schema import LEVEL_DELIVERY, LEVEL_ISOLATION, LEVEL_RUN_STATUS, LEVEL_TASK_INDEX, LEVEL_TRANSACTIONS
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import (
    DELAYED,
    DONE,
    WAITING,
    Delivery,
    JournalHead,
    Suspension,
    TaskBeat,
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskFailRequest,
    TaskFailResponse,
    TaskState,
    TaskWorkRequest,
)
from kvstore.state.tasks import redirects
from kvstore.state.tasks.admission.ids import qualify_taken_ids
from kvstore.state.tasks.admission.permissions import refuse_taking_tasks, refuse_taking_tasks_basic
from kvstore.state.tasks.commands import signals
from kvstore.state.tasks.commands.losses import COUNT_MAX, end_lost_attempt
from kvstore.state.tasks.commands.submission import check_replaced, duplicate_positions
from kvstore.state.tasks.commands.txns import run_txn, with_txn
from kvstore.state.tasks.ledger.deliveries import NO_DELAY, NO_TIMEOUT
from kvstore.state.tasks.ledger.index import TASK_BYTES, is_run
from kvstore.state.tasks.lifecycle import Lifecycle, unknown_tasks
from kvstore.state.tasks.reads import TASKS, read_end
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import (
    is_subscription,
)
from kvstore.state.tasks.timer_rows import MILLISECOND, NEVER, NO_TIMER
from kvstore.state.txn import AppliedResult

COMPLETED: Final = TaskCompleteResponse(completed=True).SerializeToString()

STALE_ATTEMPT: Final = KvError(
    Code.FAILED_PRECONDITION, errors.STALE_ATTEMPT + "the task has finished or was reassigned"
)


async def work(lifecycle: Lifecycle, group: WriteGroup, request: TaskWorkRequest, who: Identity) -> None:
    """Apply what has happened on a worker's stream: a heartbeat, its closing, or a registration."""
    if request.is_beat:
        _store_progress(lifecycle, request.beats)
        for token in request.starting:
            lifecycle.ledger.start(token, group.entry_time)
        if lifecycle.level >= LEVEL_TRANSACTIONS:
            _stop_run_timeouts(lifecycle, request.stalled)
    elif request.is_closed:
        await _stream_closed(lifecycle, group, request)
    else:
        _register(lifecycle, group, request, who)


def _register(lifecycle: Lifecycle, group: WriteGroup, request: TaskWorkRequest, who: Identity) -> None:
    if not group.has_lease(request.worker):
        raise errors.LEASE_NOT_FOUND.fresh()

    queues = tuple(dict.fromkeys(request.queues))
    worker = lifecycle.ledger.workers.get(request.worker)
    if worker is not None and not queues:
        queues = worker.queues
    owner = who.user if lifecycle.isolates_queues(group) else ""
    lifecycle.ledger.register_worker(request.worker, queues, request.capacity, request.stream, owner)
    lifecycle.ledger.workers[request.worker].row.reports_starts = (
        request.reports_starts and lifecycle.level >= LEVEL_DELIVERY
    )


async def _stream_closed(lifecycle: Lifecycle, group: WriteGroup, request: TaskWorkRequest) -> None:
    worker = lifecycle.ledger.workers.get(request.worker)
    # Ignore the close if the worker has since registered on another stream, perhaps at another member.
    if worker is None or worker.row.stream != request.stream:
        return
    # The worker may still reconnect. Until then it keeps its attempts, but gets no new ones.
    if not request.is_gone:
        lifecycle.ledger.register_worker(request.worker, worker.queues, capacity=0, stream=request.stream)
        return

    await end_lost_attempts(lifecycle, group, request.worker)
    if worker.row.user:  # re-register without queues, so that the lease keeps its owner until it expires
        lifecycle.ledger.register_worker(request.worker, (), capacity=0, stream=request.stream, user=worker.row.user)


def _store_progress(lifecycle: Lifecycle, beats: Sequence[TaskBeat]) -> None:
    for beat in beats:
        delivery = lifecycle.ledger.running.get(beat.token)
        if delivery is not None:
            delivery.task.progress = beat.progress
            lifecycle.ledger.write(delivery)


def _stop_run_timeouts(lifecycle: Lifecycle, tokens: Sequence[int]) -> None:
    """Cancel the run timeouts of attempts that are waiting for the cluster. Their workers enforce the timeouts."""
    for token in tokens:
        delivery = lifecycle.ledger.running.get(token)
        if delivery is not None:
            delivery.at = NO_TIMEOUT
            lifecycle.ledger.write(delivery)


async def end_lost_attempts(lifecycle: Lifecycle, group: WriteGroup, lease: int) -> None:
    """End the attempts of a worker whose lease has expired or was revoked. Works in time slices."""
    if lease in lifecycle.ledger.workers:
        budget = group.budget()
        reports_starts = lifecycle.ledger.workers[lease].row.reports_starts
        for delivery in lifecycle.ledger.remove_worker(lease):
            end_lost_attempt(lifecycle, delivery, reports_starts, group.entry_time)
            await budget.pause_if_spent()
        lifecycle.assign_waiting(group.entry_time)


def is_completed(rows: TaskRows, request: TaskCompleteRequest) -> bool:
    """Whether this attempt has completed its task, so that the request is a repeat and changes nothing."""
    outcome = read_end(rows, request.id)
    if outcome is None:
        return False
    return outcome.token == request.token and outcome.state == DONE


async def complete(
    lifecycle: Lifecycle, group: WriteGroup, request: TaskCompleteRequest, responds: bool
) -> bytes | KvError:
    """Complete a task together with its txn and follow-up tasks. Returns the encoded response. Raises KvError."""
    attempt = current_attempt(lifecycle, request.id, request.token)
    if attempt is None:
        if not is_completed(lifecycle.rows, request):
            raise STALE_ATTEMPT.fresh()
        return TaskCompleteResponse(completed=True, repeated=True).SerializeToString()

    prepare_follow_ups(lifecycle, group, request)
    succeeded, txn_response, ops = await run_txn(lifecycle, group, request, responds, attempt.queue, tasks_to_admit=())
    response = TaskCompleteResponse(completed=succeeded)
    if succeeded:
        response.unread_signals = finish(lifecycle, request, group.entry_time)
        response.duplicates.extend(create_follow_ups(lifecycle, request, group.entry_time))
    signals.send(lifecycle, group, ops)
    return with_txn(response, txn_response)


def prepare_follow_ups(lifecycle: Lifecycle, group: WriteGroup, request: TaskCompleteRequest) -> None:
    """Check the follow-up tasks of an attempt, and replace ids that other queues have taken. Raises KvError."""
    if lifecycle.isolates_queues(group):
        qualify_taken_ids(lifecycle.rows, request)
    check_replaced(lifecycle, request.tasks)
    lifecycle.groups.check(request.tasks)


def create_follow_ups(lifecycle: Lifecycle, request: TaskCompleteRequest, now: int) -> list[int]:
    """Create the tasks that an attempt submits. Returns the positions of those that exist already."""
    follow_ups = request.tasks
    if not follow_ups:
        return []

    new = unknown_tasks(lifecycle.is_duplicate, follow_ups)
    skipped = duplicate_positions(lifecycle, follow_ups, new)
    lifecycle.create_all(new if lifecycle.level >= LEVEL_TRANSACTIONS else follow_ups, now)
    if request.stores_ids and lifecycle.level >= LEVEL_TASK_INDEX:
        # The attempt may have stored the ids of skipped tasks, so make them lead to the existing tasks.
        redirects.add(lifecycle, [follow_ups[position] for position in skipped], now)
    return skipped


def finish(lifecycle: Lifecycle, request: TaskCompleteRequest, now: int) -> int:
    """Complete a running attempt and store its result. Returns the number of signals that a run leaves unread."""
    unread = 0
    if request.HasField("received_signals") and lifecycle.level >= LEVEL_RUN_STATUS:
        journal = lifecycle.journals.head(request.id)
        if journal is not None:
            unread = max(journal.signals - request.received_signals, 0)

    delivery = lifecycle.ledger.unassign(request.token)
    _correct_start_time(delivery, request, now)
    lifecycle.ledger.queues[delivery.queue].completed += 1
    lifecycle.finish(delivery, DONE, now, result=request.result, unread_signals=unread)
    return unread


def _correct_start_time(delivery: Delivery, report: TaskCompleteRequest | TaskFailRequest, now: int) -> None:
    """Derive an attempt's start time from its reported duration, since the task may have waited in its worker."""
    if not report.HasField("took_ms"):
        return
    listing = delivery.listing
    # Only indexed tasks (those with a listing) have a start time. A workflow run keeps that of its first attempt.
    if listing and not is_run(listing):
        delivery.started = max(delivery.started, now - report.took_ms * MILLISECOND)


def acknowledge(
    lifecycle: Lifecycle, group: WriteGroup, attempts: Sequence[TaskCompleteRequest], who: Identity
) -> AppliedResult:
    """Complete attempts without a result. Acknowledged messages of a subscription are deleted at once."""
    now = group.entry_time
    ledger = lifecycle.ledger
    deliveries: dict[int, Delivery] = {}  # by token, without the stale attempts
    for attempt in attempts:
        current = current_attempt(lifecycle, attempt.id, attempt.token)
        if current is not None:
            deliveries[attempt.token] = current

    if group.auth.table.enabled:
        rule = refuse_taking_tasks if lifecycle.level >= LEVEL_ISOLATION else refuse_taking_tasks_basic
        queues = [delivery.queue for delivery in deliveries.values()]
        refused = rule(group.auth.table, who, queues, ledger)
        if refused is not None:
            raise refused.fresh()

    freed_bytes = 0
    for token, delivery in deliveries.items():
        ledger.unassign(token)
        queue = delivery.queue
        id_ = delivery.item
        ledger.queues[queue].completed += 1
        if not is_subscription(queue):
            lifecycle.finish(delivery, DONE, now)
            continue
        if delivery.order:
            lifecycle.finished_with_ordering_key.append(delivery)
        freed_bytes += lifecycle.rows.delete_large(TASKS + id_.encode()) + TASK_BYTES + delivery.error_bytes
        lifecycle.finished_ids.append(id_)
    ledger.totals.bytes -= freed_bytes
    lifecycle.assign_waiting(now)
    return AppliedResult(group.latest_revision, b"")


def fail(lifecycle: Lifecycle, request: TaskFailRequest, now: int) -> bytes:
    """End an attempt that has not completed its task. Returns the encoded response. Raises KvError."""
    if current_attempt(lifecycle, request.id, request.token) is None:
        raise STALE_ATTEMPT.fresh()
    if request.is_leaving:  # the worker is shutting down, and must get no more tasks
        worker_id = lifecycle.ledger.running[request.token].holder
        worker = lifecycle.ledger.workers[worker_id]
        lifecycle.ledger.register_worker(worker.id, worker.queues, capacity=0, stream=worker.row.stream)

    delivery = lifecycle.ledger.unassign(request.token)
    _correct_start_time(delivery, request, now)
    state = _fail_release_or_suspend(lifecycle, delivery, request, now)
    return TaskFailResponse(state=state).SerializeToString()


def _fail_release_or_suspend(
    lifecycle: Lifecycle, delivery: Delivery, request: TaskFailRequest, now: int
) -> "TaskState.ValueType":
    """Fail, release or suspend a task, as its worker requests. Returns the task's new state."""
    error = request.error[:ERROR_LENGTH_MAX]
    delay_ms: int | None = None
    if lifecycle.level >= LEVEL_DELIVERY and request.HasField("delay_ms"):
        delay_ms = min(request.delay_ms, DURATION_MS_MAX)

    # Only a workflow run can cancel or suspend itself.
    journal: JournalHead | None = None
    if request.is_cancelled or request.HasField("suspension"):
        journal = lifecycle.journals.head(request.id)
    if journal is not None and request.is_cancelled:
        delivery.task.is_cancelled = True

    # A worker *releases* a task to give it back without a failure. A suspension is a release that waits for an event.
    if not request.is_released or delivery.task.is_cancelled:
        return lifecycle.retry_or_finish(delivery, error, now, is_final=request.is_final, delay_ms=delay_ms)
    if journal is None:  # no workflow run has asked to be suspended
        return _release(lifecycle, delivery, error, delay_ms, now)

    suspension = request.suspension
    # `seen` is the number of the last journal entry that the worker has read.
    if lifecycle.level >= LEVEL_RUN_STATUS and journal.seen < suspension.seen <= journal.last:
        journal.seen = suspension.seen
        journal.received_signals = suspension.received_signals
        lifecycle.journals.write(request.id, journal)
    return _suspend(lifecycle, delivery, suspension, journal.last, now)


def _release(
    lifecycle: Lifecycle, delivery: Delivery, error: str, delay_ms: int | None, now: int
) -> "TaskState.ValueType":
    """Requeue a task that its worker has released. The attempt does not count against the retries."""
    delivery.attempt -= 1
    delivery.at = NO_DELAY
    if delay_ms is not None:
        delivery.at = now + delay_ms * MILLISECOND
        lifecycle.set_error(delivery, error)
        delivery.task.releases = min(delivery.task.releases + 1, COUNT_MAX)
    lifecycle.ledger.enqueue(delivery, now)
    return DELAYED if delay_ms else WAITING


def _suspend(
    lifecycle: Lifecycle, delivery: Delivery, suspension: Suspension, last_entry: int, now: int
) -> "TaskState.ValueType":
    """Delay a workflow run until its wake time, or until its journal grows beyond the entry number `last_entry`."""
    # The run has reached a wait, so its earlier failures and its start timeout no longer count.
    delivery.attempt = 0
    delivery.excused = 0
    delivery.losses = 0
    delivery.task.late = NO_TIMER
    lifecycle.set_error(delivery, "")

    wake_time = NEVER
    if suspension.until_ms:
        wake_time = min(max(suspension.until_ms, 0) * MILLISECOND, NEVER)
    # An entry that the worker has not read may be what the run waits for.
    is_suspended = last_entry <= suspension.seen and wake_time > now
    delivery.task.is_suspended = is_suspended
    if is_suspended:
        delivery.at = wake_time
        delivery.task.progress = suspension.reason[:PROGRESS_LENGTH_MAX]
    else:
        delivery.at = NO_DELAY
        delivery.task.progress = ""
    lifecycle.ledger.enqueue(delivery, now)
    return DELAYED if is_suspended else WAITING


def current_attempt(lifecycle: Lifecycle, id_: str, token: int) -> Delivery | None:
    """Return the task's Delivery if `token` is the fencing token of its current attempt, or else None."""
    delivery = lifecycle.ledger.running.get(token)
    if delivery is None or delivery.item != id_:
        return None
    return delivery
