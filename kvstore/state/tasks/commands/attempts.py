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
from kvstore.state.tasks.admission.permissions import refuse_work, refuse_work_isolated
from kvstore.state.tasks.commands import signals
from kvstore.state.tasks.commands.losses import COUNT_MAX, attempt_lost
from kvstore.state.tasks.commands.submission import check_replaced, duplicates
from kvstore.state.tasks.commands.txns import run_txn, with_txn
from kvstore.state.tasks.lifecycle import Lifecycle, unknown_tasks
from kvstore.state.tasks.reads import TASKS, read_end
from kvstore.state.tasks.rows import TaskRows
from kvstore.state.tasks.tables.consumer_groups import (
    is_subscription,
)
from kvstore.state.tasks.tables.index import TASK_BYTES, is_run
from kvstore.state.tasks.timer_rows import MILLISECOND, NEVER
from kvstore.state.txn import AppliedResult

COMPLETED: Final = TaskCompleteResponse(completed=True).SerializeToString()

STALE_ATTEMPT: Final = KvError(
    Code.FAILED_PRECONDITION, errors.STALE_ATTEMPT + "the task has finished or was reassigned"
)


async def work(tasks: Lifecycle, group: WriteGroup, wanted: TaskWorkRequest, who: Identity) -> None:
    if wanted.is_beat:
        _progress(tasks, wanted.beats)
        for token in wanted.starting:
            tasks.ledger.start(token, group.entry_time)
        if tasks.has_transactions:
            _stop_run_timeouts(tasks, wanted.stalled)
        return
    known = tasks.ledger.workers.get(wanted.worker)
    if wanted.is_closed:
        # Ignore the close if the worker has since registered on another stream, perhaps at another member.
        if known is None or known.row.stream != wanted.stream:
            return
        if wanted.is_gone:
            await worker_gone(tasks, group, wanted.worker)
            if known.row.user:  # re-register without queues, so that the lease keeps its owner until it expires
                tasks.ledger.join(wanted.worker, (), 0, wanted.stream, known.row.user)
        else:
            tasks.ledger.join(wanted.worker, known.queues, 0, wanted.stream)
        return
    if not group.has_lease(wanted.worker):
        raise errors.LEASE_NOT_FOUND.fresh()
    queues = dict.fromkeys(wanted.queues) or (known.queues if known is not None else ())
    tasks.ledger.join(wanted.worker, queues, wanted.capacity, wanted.stream, who.user if tasks.isolates(group) else "")
    tasks.ledger.workers[wanted.worker].row.reports_starts = wanted.reports_starts and tasks.has_delivery


def _progress(tasks: Lifecycle, beats: Sequence[TaskBeat]) -> None:
    for beat in beats:
        delivery = tasks.ledger.held.get(beat.token)
        if delivery is not None:
            delivery.task.progress = beat.progress
            tasks.ledger.write(delivery)


def _stop_run_timeouts(tasks: Lifecycle, tokens: Sequence[int]) -> None:
    """Cancel the run timeouts of attempts that are waiting for the cluster. Their workers enforce the timeouts."""
    for token in tokens:
        delivery = tasks.ledger.held.get(token)
        if delivery is not None:
            delivery.at = 0
            tasks.ledger.write(delivery)


async def worker_gone(tasks: Lifecycle, group: WriteGroup, lease: int) -> None:
    """End the attempts of a worker whose lease has expired or was revoked. Works in time slices."""
    if lease in tasks.ledger.workers:
        budget = group.budget()
        reports_starts = tasks.ledger.workers[lease].row.reports_starts
        for delivery in tasks.ledger.leave(lease):
            attempt_lost(tasks, delivery, reports_starts, group.entry_time)
            await budget.pause_if_spent()
        tasks.match(group.entry_time)


def is_completed(rows: TaskRows, wanted: TaskCompleteRequest) -> bool:
    """Whether this attempt has completed its task, so that the request is a repeat and changes nothing."""
    end = read_end(rows, wanted.id)
    return end is not None and end.token == wanted.token and end.state == DONE


async def complete(tasks: Lifecycle, group: WriteGroup, wanted: TaskCompleteRequest, answer: bool) -> bytes | KvError:
    if (held := held_attempt(tasks, wanted.id, wanted.token)) is None:
        if not is_completed(tasks.rows, wanted):
            raise STALE_ATTEMPT.fresh()
        return TaskCompleteResponse(completed=True, repeated=True).SerializeToString()
    check_following(tasks, group, wanted)
    succeeded, done, ops = await run_txn(tasks, group, wanted, answer, held.queue, ())
    response = TaskCompleteResponse(completed=succeeded)
    if succeeded:
        response.unread_signals = finish(tasks, wanted, group.entry_time)
        response.duplicates.extend(create_following(tasks, wanted, group.entry_time))
    signals.send(tasks, group, ops)
    return with_txn(response, done)


def check_following(tasks: Lifecycle, group: WriteGroup, wanted: TaskCompleteRequest) -> None:
    """Prepare the tasks that an attempt submits. Raises KvError."""
    if tasks.isolates(group):
        isolate(tasks.rows, wanted)
    check_replaced(tasks, wanted.tasks)
    tasks.groups.check(wanted.tasks)


def create_following(tasks: Lifecycle, request: TaskCompleteRequest, now: int) -> list[int]:
    """Create the tasks that an attempt submits. Returns the positions of those that exist already."""
    if not (wanted := request.tasks):
        return []
    new = unknown_tasks(tasks.is_duplicate, wanted)
    skipped = duplicates(tasks, wanted, new)
    tasks.create_all(new if tasks.has_transactions else wanted, now)
    if request.stores_ids and tasks.has_index:
        redirects.add(tasks, [wanted[at] for at in skipped], now)
    return skipped


def finish(tasks: Lifecycle, wanted: TaskCompleteRequest, now: int) -> int:
    """Complete a running attempt and store its result. Returns the number of signals that a run leaves unread."""
    head = tasks.journals.head(wanted.id) if wanted.HasField("received_signals") and tasks.has_run_status else None
    unread = 0 if head is None else max(head.signals - wanted.received_signals, 0)
    delivery = tasks.ledger.settle(wanted.token)
    _note_start(delivery, wanted, now)
    tasks.ledger.queues[delivery.queue].completed += 1
    tasks.end(delivery, DONE, now, result=wanted.result, unread_signals=unread)
    return unread


def _note_start(delivery: Delivery, report: TaskCompleteRequest | TaskFailRequest, now: int) -> None:
    """Correct the start of an attempt that has waited in its worker's buffer."""
    if report.HasField("took_ms") and (listing := delivery.listing) and not is_run(listing):
        delivery.started = max(delivery.started, now - report.took_ms * MILLISECOND)


def acknowledge(
    tasks: Lifecycle, group: WriteGroup, attempts: Sequence[TaskCompleteRequest], who: Identity
) -> AppliedResult:
    """Complete attempts without a result. Acknowledged messages of a subscription are deleted at once."""
    now = group.entry_time
    ledger = tasks.ledger
    held = {one.token: found for one in attempts if (found := held_attempt(tasks, one.id, one.token))}
    if group.auth.table.enabled:
        rule = refuse_work_isolated if tasks.has_isolation else refuse_work
        refused = rule(group.auth.table, [one.queue for one in held.values()], who, ledger)
        if refused is not None:
            raise refused.fresh()
    freed = 0
    for token, delivery in held.items():
        ledger.settle(token)
        queue = delivery.queue
        id_ = delivery.item
        ledger.queues[queue].completed += 1
        if not is_subscription(queue):
            tasks.end(delivery, DONE, now)
            continue
        if delivery.order:
            tasks.gone.append(delivery)
        freed += tasks.rows.delete_large(TASKS + id_.encode()) + TASK_BYTES + delivery.error_bytes
        tasks.ended.append(id_)
    ledger.totals.bytes -= freed
    tasks.match(now)
    return AppliedResult(group.latest_revision, b"")


def fail(tasks: Lifecycle, wanted: TaskFailRequest, now: int) -> bytes:
    if held_attempt(tasks, wanted.id, wanted.token) is None:
        raise STALE_ATTEMPT.fresh()
    if wanted.is_leaving:
        worker = tasks.ledger.workers[tasks.ledger.held[wanted.token].holder]
        tasks.ledger.join(worker.id, worker.queues, 0, worker.row.stream)
    delivery = tasks.ledger.settle(wanted.token)
    _note_start(delivery, wanted, now)
    error = wanted.error[:ERROR_LENGTH_MAX]
    delay_ms = min(wanted.delay_ms, DURATION_MS_MAX) if tasks.has_delivery and wanted.HasField("delay_ms") else None
    head = tasks.journals.head(wanted.id) if wanted.is_cancelled or wanted.HasField("suspension") else None
    if head is not None and wanted.is_cancelled:
        delivery.task.is_cancelled = True
    if not wanted.is_released or delivery.task.is_cancelled:
        state = tasks.attempt_failed(delivery, error, now, is_final=wanted.is_final, delay_ms=delay_ms)
    elif head is not None:
        if tasks.has_run_status and head.seen < wanted.suspension.seen <= head.last:
            head.seen, head.received_signals = wanted.suspension.seen, wanted.suspension.received_signals
            tasks.journals.write(wanted.id, head)
        state = _suspend(tasks, delivery, wanted.suspension, head.last, now)
    else:
        state = _release(tasks, delivery, error, delay_ms, now)
    return TaskFailResponse(state=state).SerializeToString()


def _release(tasks: Lifecycle, delivery: Delivery, error: str, delay_ms: int | None, now: int) -> "TaskState.ValueType":
    """Requeue a task that its worker has released. The attempt does not count against the retries."""
    delivery.attempt -= 1
    delivery.at = 0
    if delay_ms is not None:
        delivery.at = now + delay_ms * MILLISECOND
        tasks.set_error(delivery, error)
        delivery.task.releases = min(delivery.task.releases + 1, COUNT_MAX)
    tasks.ledger.offer(delivery, now)
    return DELAYED if delay_ms else WAITING


def _suspend(tasks: Lifecycle, delivery: Delivery, wanted: Suspension, last: int, now: int) -> "TaskState.ValueType":
    """Delay a workflow run until its time or until `Lifecycle.notify`. `last` is the newest entry of its journal."""
    # The run has reached a wait, so its earlier failures and its start timeout no longer count.
    delivery.attempt = delivery.excused = delivery.losses = delivery.task.late = 0
    tasks.set_error(delivery, "")
    until = min(max(wanted.until_ms, 0) * MILLISECOND, NEVER) if wanted.until_ms else NEVER
    # An entry that the worker has not read may be what the run waits for.
    is_suspended = delivery.task.is_suspended = last <= wanted.seen and until > now
    delivery.at = until if is_suspended else 0
    delivery.task.progress = wanted.reason[:PROGRESS_LENGTH_MAX] if is_suspended else ""
    tasks.ledger.offer(delivery, now)
    return DELAYED if is_suspended else WAITING


def held_attempt(tasks: Lifecycle, id_: str, token: int) -> Delivery | None:
    """Return the task's Delivery if `token` is the fencing token of its current attempt, or else None."""
    delivery = tasks.ledger.held.get(token)
    return delivery if delivery is not None and delivery.item == id_ else None
