"""The commands of workers: register, report progress, and complete, acknowledge or fail an attempt.

A worker is a lease. When the lease expires or is revoked, the worker's attempts are lost (losses.py).
"""

from collections.abc import Sequence
from typing import Final

from kvstore import errors
from kvstore.auth.table import Identity
from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.task_rules import ERROR_LENGTH_MAX, PROGRESS_LENGTH_MAX
from kvstore.errors import Code, KvError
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
from kvstore.state.tasks.admission.ids import isolate
from kvstore.state.tasks.admission.permissions import refuse_taking_tasks, refuse_taking_tasks_isolated
from kvstore.state.tasks.commands import signals
from kvstore.state.tasks.commands.losses import COUNT_MAX, attempt_lost
from kvstore.state.tasks.commands.submission import check_replaced, duplicates
from kvstore.state.tasks.commands.txns import run_txn, with_txn
from kvstore.state.tasks.ledger.index import TASK_BYTES, is_run
from kvstore.state.tasks.lifecycle import Lifecycle, unknown_tasks
from kvstore.state.tasks.reads import TASKS, read_end
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import (
    is_subscription,
)
from kvstore.state.tasks.timer_rows import MILLISECOND, NEVER
from kvstore.state.txn import AppliedResult

COMPLETED: Final = TaskCompleteResponse(completed=True).SerializeToString()

STALE_ATTEMPT: Final = KvError(
    Code.FAILED_PRECONDITION, errors.STALE_ATTEMPT + "the task has finished or was reassigned"
)


async def work(tasks: Lifecycle, group: WriteGroup, request: TaskWorkRequest, who: Identity) -> None:
    """Apply what has happened on a worker's stream: a heartbeat, its closing, or a registration."""
    if request.is_beat:
        _store_progress(tasks, request.beats)
        for token in request.starting:
            tasks.ledger.start(token, group.entry_time)
        if tasks.has_transactions:
            _stop_run_timeouts(tasks, request.stalled)
    elif request.is_closed:
        await _stream_closed(tasks, group, request)
    else:
        _register(tasks, group, request, who)


def _register(tasks: Lifecycle, group: WriteGroup, request: TaskWorkRequest, who: Identity) -> None:
    if not group.has_lease(request.worker):
        raise errors.LEASE_NOT_FOUND.fresh()

    queues = tuple(dict.fromkeys(request.queues))
    worker = tasks.ledger.workers.get(request.worker)
    if worker is not None and not queues:
        queues = worker.queues
    owner = who.user if tasks.isolates(group) else ""
    tasks.ledger.register_worker(request.worker, queues, request.capacity, request.stream, owner)
    tasks.ledger.workers[request.worker].row.reports_starts = request.reports_starts and tasks.has_delivery


async def _stream_closed(tasks: Lifecycle, group: WriteGroup, request: TaskWorkRequest) -> None:
    worker = tasks.ledger.workers.get(request.worker)
    # Ignore the close if the worker has since registered on another stream, perhaps at another member.
    if worker is None or worker.row.stream != request.stream:
        return
    # The worker may still reconnect. Until then it keeps its attempts, but gets no new ones.
    if not request.is_gone:
        tasks.ledger.register_worker(request.worker, worker.queues, capacity=0, stream=request.stream)
        return

    await worker_gone(tasks, group, request.worker)
    if worker.row.user:  # re-register without queues, so that the lease keeps its owner until it expires
        tasks.ledger.register_worker(request.worker, (), capacity=0, stream=request.stream, user=worker.row.user)


def _store_progress(tasks: Lifecycle, beats: Sequence[TaskBeat]) -> None:
    for beat in beats:
        delivery = tasks.ledger.running.get(beat.token)
        if delivery is not None:
            delivery.task.progress = beat.progress
            tasks.ledger.write(delivery)


def _stop_run_timeouts(tasks: Lifecycle, tokens: Sequence[int]) -> None:
    """Cancel the run timeouts of attempts that are waiting for the cluster. Their workers enforce the timeouts."""
    for token in tokens:
        delivery = tasks.ledger.running.get(token)
        if delivery is not None:
            delivery.at = 0
            tasks.ledger.write(delivery)


async def worker_gone(tasks: Lifecycle, group: WriteGroup, lease: int) -> None:
    """End the attempts of a worker whose lease has expired or was revoked. Works in time slices."""
    if lease in tasks.ledger.workers:
        budget = group.budget()
        reports_starts = tasks.ledger.workers[lease].row.reports_starts
        for delivery in tasks.ledger.remove_worker(lease):
            attempt_lost(tasks, delivery, reports_starts, group.entry_time)
            await budget.pause_if_spent()
        tasks.match(group.entry_time)


def is_completed(rows: TaskRows, request: TaskCompleteRequest) -> bool:
    """Whether this attempt has completed its task, so that the request is a repeat and changes nothing."""
    end = read_end(rows, request.id)
    if end is None:
        return False
    return end.token == request.token and end.state == DONE


async def complete(
    tasks: Lifecycle, group: WriteGroup, request: TaskCompleteRequest, responds: bool
) -> bytes | KvError:
    """Complete a task together with its txn and follow-up tasks. Returns the encoded response. Raises KvError."""
    attempt = current_attempt(tasks, request.id, request.token)
    if attempt is None:
        if not is_completed(tasks.rows, request):
            raise STALE_ATTEMPT.fresh()
        return TaskCompleteResponse(completed=True, repeated=True).SerializeToString()

    check_following(tasks, group, request)
    succeeded, txn_response, ops = await run_txn(tasks, group, request, responds, attempt.queue, new=())
    response = TaskCompleteResponse(completed=succeeded)
    if succeeded:
        response.unread_signals = finish(tasks, request, group.entry_time)
        response.duplicates.extend(create_following(tasks, request, group.entry_time))
    signals.send(tasks, group, ops)
    return with_txn(response, txn_response)


def check_following(tasks: Lifecycle, group: WriteGroup, request: TaskCompleteRequest) -> None:
    """Check the follow-up tasks of an attempt, and replace ids that other queues have taken. Raises KvError."""
    if tasks.isolates(group):
        isolate(tasks.rows, request)
    check_replaced(tasks, request.tasks)
    tasks.groups.check(request.tasks)


def create_following(tasks: Lifecycle, request: TaskCompleteRequest, now: int) -> list[int]:
    """Create the tasks that an attempt submits. Returns the positions of those that exist already."""
    following = request.tasks
    if not following:
        return []

    new = unknown_tasks(tasks.is_duplicate, following)
    skipped = duplicates(tasks, following, new)
    tasks.create_all(new if tasks.has_transactions else following, now)
    if request.stores_ids and tasks.has_index:
        # The attempt may have stored the ids of skipped tasks, so make them lead to the existing tasks.
        redirects.add(tasks, [following[position] for position in skipped], now)
    return skipped


def finish(tasks: Lifecycle, request: TaskCompleteRequest, now: int) -> int:
    """Complete a running attempt and store its result. Returns the number of signals that a run leaves unread."""
    unread = 0
    if request.HasField("received_signals") and tasks.has_run_status:
        head = tasks.journals.head(request.id)
        if head is not None:
            unread = max(head.signals - request.received_signals, 0)

    delivery = tasks.ledger.unassign(request.token)
    _correct_start_time(delivery, request, now)
    tasks.ledger.queues[delivery.queue].completed += 1
    tasks.end(delivery, DONE, now, result=request.result, unread_signals=unread)
    return unread


def _correct_start_time(delivery: Delivery, report: TaskCompleteRequest | TaskFailRequest, now: int) -> None:
    """Correct the start of an attempt that has waited in its worker's buffer."""
    if not report.HasField("took_ms"):
        return
    listing = delivery.listing
    # Only indexed tasks (those with a listing) have a start time. A workflow run keeps that of its first attempt.
    if listing and not is_run(listing):
        delivery.started = max(delivery.started, now - report.took_ms * MILLISECOND)


def acknowledge(
    tasks: Lifecycle, group: WriteGroup, attempts: Sequence[TaskCompleteRequest], who: Identity
) -> AppliedResult:
    """Complete attempts without a result. Acknowledged messages of a subscription are deleted at once."""
    now = group.entry_time
    ledger = tasks.ledger
    deliveries: dict[int, Delivery] = {}  # by token, without the stale attempts
    for attempt in attempts:
        current = current_attempt(tasks, attempt.id, attempt.token)
        if current is not None:
            deliveries[attempt.token] = current

    if group.auth.table.enabled:
        rule = refuse_taking_tasks_isolated if tasks.has_isolation else refuse_taking_tasks
        queues = [delivery.queue for delivery in deliveries.values()]
        refused = rule(group.auth.table, queues, who, ledger)
        if refused is not None:
            raise refused.fresh()

    freed_bytes = 0
    for token, delivery in deliveries.items():
        ledger.unassign(token)
        queue = delivery.queue
        id_ = delivery.item
        ledger.queues[queue].completed += 1
        if not is_subscription(queue):
            tasks.end(delivery, DONE, now)
            continue
        if delivery.order:
            tasks.gone.append(delivery)  # `match` then enqueues the next message with this ordering key
        freed_bytes += tasks.rows.delete_large(TASKS + id_.encode()) + TASK_BYTES + delivery.error_bytes
        tasks.ended.append(id_)
    ledger.totals.bytes -= freed_bytes
    tasks.match(now)
    return AppliedResult(group.latest_revision, b"")


def fail(tasks: Lifecycle, request: TaskFailRequest, now: int) -> bytes:
    """End an attempt that has not completed its task. Returns the encoded response. Raises KvError."""
    if current_attempt(tasks, request.id, request.token) is None:
        raise STALE_ATTEMPT.fresh()
    if request.is_leaving:  # the worker is shutting down, and must get no more tasks
        worker = tasks.ledger.workers[tasks.ledger.running[request.token].holder]
        tasks.ledger.register_worker(worker.id, worker.queues, capacity=0, stream=worker.row.stream)

    delivery = tasks.ledger.unassign(request.token)
    _correct_start_time(delivery, request, now)
    state = _after_attempt(tasks, delivery, request, now)
    return TaskFailResponse(state=state).SerializeToString()


def _after_attempt(tasks: Lifecycle, delivery: Delivery, request: TaskFailRequest, now: int) -> "TaskState.ValueType":
    """Fail, release or suspend a task, as its worker requests. Returns the task's new state."""
    error = request.error[:ERROR_LENGTH_MAX]
    delay_ms: int | None = None
    if tasks.has_delivery and request.HasField("delay_ms"):
        delay_ms = min(request.delay_ms, DURATION_MS_MAX)

    # Only a workflow run can cancel or suspend itself.
    head: JournalHead | None = None
    if request.is_cancelled or request.HasField("suspension"):
        head = tasks.journals.head(request.id)
    if head is not None and request.is_cancelled:
        delivery.task.is_cancelled = True

    if not request.is_released or delivery.task.is_cancelled:
        return tasks.attempt_failed(delivery, error, now, is_final=request.is_final, delay_ms=delay_ms)
    if head is None:
        return _release(tasks, delivery, error, delay_ms, now)

    suspension = request.suspension
    # `seen` is the number of the last journal entry that the worker has read.
    if tasks.has_run_status and head.seen < suspension.seen <= head.last:
        head.seen = suspension.seen
        head.received_signals = suspension.received_signals
        tasks.journals.write(request.id, head)
    return _suspend(tasks, delivery, suspension, head.last, now)


def _release(tasks: Lifecycle, delivery: Delivery, error: str, delay_ms: int | None, now: int) -> "TaskState.ValueType":
    """Requeue a task that its worker has released. The attempt does not count against the retries."""
    delivery.attempt -= 1
    delivery.at = 0
    if delay_ms is not None:
        delivery.at = now + delay_ms * MILLISECOND
        tasks.set_error(delivery, error)
        delivery.task.releases = min(delivery.task.releases + 1, COUNT_MAX)
    tasks.ledger.enqueue(delivery, now)
    return DELAYED if delay_ms else WAITING


def _suspend(
    tasks: Lifecycle, delivery: Delivery, suspension: Suspension, last_entry: int, now: int
) -> "TaskState.ValueType":
    """Delay a workflow run until its wake time, or until its journal gets an entry after `last_entry`."""
    # The run has reached a wait, so its earlier failures and its start timeout no longer count.
    delivery.attempt = 0
    delivery.excused = 0
    delivery.losses = 0
    delivery.task.late = 0
    tasks.set_error(delivery, "")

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
        delivery.at = 0
        delivery.task.progress = ""
    tasks.ledger.enqueue(delivery, now)
    return DELAYED if is_suspended else WAITING


def current_attempt(tasks: Lifecycle, id_: str, token: int) -> Delivery | None:
    """Return the task's Delivery if `token` is the fencing token of its current attempt, or else None."""
    delivery = tasks.ledger.running.get(token)
    if delivery is None or delivery.item != id_:
        return None
    return delivery
