"""The ways in which a worker ends an attempt without completing its task.

fail      the task is retried after a backoff, or dead-lettered
release   the task is enqueued again, and the attempt is not counted
suspend   a release by which a workflow run waits for a time, or for a new entry in its journal
cancel    a workflow run finishes as cancelled
refuse    the task does not fit the worker's code, and goes to the others; a run that none can replay is astray

Each function takes the ledger's record of the task, whose `due_time` is the earliest start of the next attempt.
"""

from typing import Final

from kvstore.common import levels
from kvstore.common.durations import DURATION_MS_MAX
from kvstore.common.queues.task_rules import ERROR_LENGTH_MAX, PROGRESS_LENGTH_MAX, backoff_ms
from kvstore.pb.tasks_pb2 import (
    DELAYED,
    FAILED,
    WAITING,
    Delivery,
    JournalHead,
    Suspension,
    Task,
    TaskFailRequest,
    TaskJournalResponse,
    TaskState,
    TasksUnfit,
)
from kvstore.queues.state.tasks.commands.backoff import retry_or_finish, set_error
from kvstore.queues.state.tasks.commands.losses import COUNT_MAX
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY
from kvstore.queues.state.tasks.ledger.refusals import (
    REFUSALS_MAX,
    find_awaiting,
    has_untried_workers,
    refusers,
    untried_workers,
)
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, NEVER, NO_TIMER
from kvstore.queues.state.tasks.transitions.astray import forget_refusals, set_aside

# Below levels.OTHER_WORKERS: the backoff of a refused run while the workers that have not tried it are busy.
_OFFER_BACKOFF_MS: Final = 250
_OFFER_BACKOFF_MAX_MS: Final = 5000


def end_incomplete_attempt(
    lifecycle: Lifecycle, delivery: Delivery, request: TaskFailRequest, now: int
) -> TaskState.ValueType:
    """Fail, cancel, suspend or release a task, as its worker requests. Returns the task's new state."""
    error = request.error[:ERROR_LENGTH_MAX]
    delay_ms: int | None = None  # None leaves the default: the backoff after a failure, and no delay after a release
    if lifecycle.level >= levels.DELIVERY and request.HasField("delay_ms"):
        delay_ms = min(request.delay_ms, DURATION_MS_MAX)

    # Only a workflow run, which is a task with a journal, can cancel or suspend itself.
    journal: JournalHead | None = None
    wants_suspension = request.HasField("suspension")
    if request.is_cancelled or wants_suspension:
        journal = lifecycle.journals.head(request.id)
    if journal is not None and request.is_cancelled:
        delivery.task.is_cancelled = True

    if request.is_astray and _may_be_refused(lifecycle, delivery):
        return _refuse(lifecycle, delivery, error, now)
    if (request.is_unfit or request.is_astray) and _may_be_unfit(lifecycle.level, delivery):
        _note_unfit(delivery, delivery.holder)
        if has_untried_workers(lifecycle.ledger, delivery):
            return _offer_to_others(lifecycle, delivery, error, now)

    has_failed = not request.is_released
    if has_failed or delivery.task.is_cancelled:  # a cancelled task is finished, and never retried
        return retry_or_finish(lifecycle, delivery, error, now, is_final=request.is_final, delay_ms=delay_ms)
    if journal is not None and wants_suspension:
        _record_read_position(lifecycle, request.id, journal, request.suspension)
        return _suspend(lifecycle, delivery, request.suspension, journal.last, now)
    return _release(lifecycle, delivery, error, delay_ms, now)


def _may_be_refused(lifecycle: Lifecycle, delivery: Delivery) -> bool:
    """Whether the task is a workflow run that some code has begun, and that is still meant to go on."""
    if lifecycle.level < levels.DEPLOYS or delivery.task.is_cancelled:
        return False
    journal = lifecycle.journals.head(delivery.task_id)
    return journal is not None and journal.records != 0


def _refuse(lifecycle: Lifecycle, delivery: Delivery, error: str, now: int) -> TaskState.ValueType:
    """Offer a run to the workers that have not refused it yet. One that is busy or disconnected is waited for."""
    ledger = lifecycle.ledger
    if delivery.holder not in delivery.task.refused_by:
        delivery.task.refused_by.append(delivery.holder)
    if delivery.task.unfit_for and not has_untried_workers(ledger, delivery):
        # A worker that has only refused a signal may well replay the run, and must now raise the error in it.
        delivery.task.ClearField("unfit_for")
        delivery.task.is_second_round = True

    untried = untried_workers(ledger, delivery)
    if not untried:
        ledger.queues[delivery.queue].failed += 1
        set_error(lifecycle, delivery, "")
        set_aside(lifecycle, delivery, error, now)
        return FAILED
    if lifecycle.level >= levels.OTHER_WORKERS:
        return _offer_to_others(lifecycle, delivery, error, now)
    if ledger.hand_over(delivery, untried, now):
        return WAITING
    options = Task(id=delivery.task_id, backoff_ms=_OFFER_BACKOFF_MS, backoff_max_ms=_OFFER_BACKOFF_MAX_MS)
    return _release(lifecycle, delivery, error, backoff_ms(options, delivery.task.releases + 1), now)


def describe_refusals(page: TaskJournalResponse, ledger: Ledger, level: int, delivery: Delivery) -> None:
    """Tell a run's worker what it needs to choose between refusing the run and raising an error in it."""
    if _may_be_unfit(level, delivery):
        page.has_untried_workers = would_go_to_others(ledger, level, delivery)
        page.has_other_workers = page.has_untried_workers or bool(refusers(delivery))
    page.unfit_signals = delivery.task.unfit_signals


def would_go_to_others(ledger: Ledger, level: int, delivery: Delivery) -> bool:
    """Whether the task's worker should refuse it if it does not fit its code."""
    may_refuse = _may_be_unfit(level, delivery) and not delivery.task.is_second_round
    return may_refuse and has_untried_workers(ledger, delivery)


def _may_be_unfit(level: int, delivery: Delivery) -> bool:
    return level >= levels.OTHER_WORKERS and not delivery.task.is_cancelled and not is_subscription(delivery.queue)


def refuse_waiting(lifecycle: Lifecycle, command: TasksUnfit, now: int) -> None:
    """Stop tasks from waiting for a worker that they do not fit. After the last one, the next attempt decides."""
    if lifecycle.level < levels.WORKER_CODE:
        return
    ledger = lifecycle.ledger
    for refusal in command.tasks:
        delivery = find_awaiting(ledger, refusal, command.worker)
        # Whether a run that has begun fits depends on its journal, which only an attempt reads.
        if delivery is None or _may_be_refused(lifecycle, delivery):
            continue
        _note_unfit(delivery, command.worker)
        if has_untried_workers(ledger, delivery):
            ledger.write(delivery)
        else:
            ledger.withdraw(delivery)
            ledger.enqueue(delivery, now)


def _note_unfit(delivery: Delivery, worker_id: int) -> None:
    tried = refusers(delivery)
    if worker_id not in tried and len(tried) < REFUSALS_MAX:
        delivery.task.unfit_for.append(worker_id)


def _offer_to_others(lifecycle: Lifecycle, delivery: Delivery, error: str, now: int) -> TaskState.ValueType:
    delivery.attempt -= 1  # the attempt uses up no retry
    set_error(lifecycle, delivery, error)
    lifecycle.ledger.enqueue_refused(delivery, untried_workers(lifecycle.ledger, delivery), now)
    return WAITING


def _record_read_position(lifecycle: Lifecycle, id_: str, journal: JournalHead, suspension: Suspension) -> None:
    """Store the number of the last journal entry that the run has seen, and how many signals it has received."""
    has_read_further = journal.seen < suspension.seen <= journal.last
    if lifecycle.level >= levels.RUN_STATUS and has_read_further:
        journal.seen = suspension.seen
        journal.received_signals = suspension.received_signals
        lifecycle.journals.write(id_, journal)


def _release(
    lifecycle: Lifecycle, delivery: Delivery, error: str, delay_ms: int | None, now: int
) -> TaskState.ValueType:
    """Requeue a task that its worker has released. The attempt does not count against the retries."""
    delivery.attempt -= 1
    delivery.due_time = NO_DELAY
    if delay_ms is not None:
        # With a delay, even of 0, the task is put off on purpose, so it records why and how often. Without one, the
        # worker merely hands it back.
        delivery.due_time = now + delay_ms * MILLISECOND
        set_error(lifecycle, delivery, error)
        delivery.task.releases = min(delivery.task.releases + 1, COUNT_MAX)
    lifecycle.ledger.enqueue(delivery, now)
    return DELAYED if delay_ms else WAITING


def _suspend(
    lifecycle: Lifecycle, delivery: Delivery, suspension: Suspension, last_entry: int, now: int
) -> TaskState.ValueType:
    """Delay a workflow run until its wake time, or until its journal grows beyond the entry number `last_entry`."""
    # The run has reached a wait, so its earlier failures and its start timeout no longer count.
    delivery.attempt = 0
    delivery.excused = 0  # the attempts that did not count against the retries
    delivery.losses = 0  # how often its worker was lost
    delivery.task.start_timer = NO_TIMER
    forget_refusals(delivery)
    if lifecycle.level >= levels.OTHER_WORKERS:
        delivery.task.unfit_signals = suspension.unfit_signals
    set_error(lifecycle, delivery, "")

    wake_time = NEVER
    if suspension.until_ms:
        wake_time = min(max(suspension.until_ms, 0) * MILLISECOND, NEVER)
    has_unread_entries = last_entry > suspension.seen  # one of them may be what the run waits for
    is_suspended = not has_unread_entries and wake_time > now
    delivery.task.is_suspended = is_suspended
    if is_suspended:
        delivery.due_time = wake_time
        delivery.task.progress = suspension.reason[:PROGRESS_LENGTH_MAX]
    else:
        delivery.due_time = NO_DELAY
        delivery.task.progress = ""
    lifecycle.ledger.enqueue(delivery, now)
    return DELAYED if is_suspended else WAITING
