"""Retrying a finished task on request. The automatic retries of failed attempts are in backoff.py."""

from typing import Final

from kvstore.common import levels
from kvstore.errors import NOT_CONFIRMED, Code, KvError
from kvstore.pb.tasks_pb2 import (
    DONE,
    JournalEntry,
    JournalHead,
    Task,
    TaskEnd,
    TaskRetryRequest,
    TaskRetryResponse,
)
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import NO_TASK, no_journal, read_end, read_options
from kvstore.queues.state.tasks.tables.groups import is_in_group
from kvstore.queues.state.tasks.tables.journals import has_successor
from kvstore.queues.state.tasks.task_store import unique_row
from kvstore.queues.state.tasks.transitions.creation import enqueue_task, timed_delivery, wait_for_group
from kvstore.queues.state.tasks.transitions.group_members import group_tolerates_failure
from kvstore.queues.state.tasks.transitions.outcomes import delete_outcome
from kvstore.queues.state.tasks.transitions.runs import append_and_wake

NOT_RETRYABLE: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: only a task that has failed or was cancelled can be retried"
)
IS_CLEARING: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: the subscription is still removing its old messages; try again in a moment"
)


def retry(lifecycle: Lifecycle, request: TaskRetryRequest, now: int, user: str) -> bytes:
    """Run a finished task again, or rerun a workflow from a step. Returns the encoded response. Raises KvError."""
    id_ = request.id
    if not lifecycle.has_task(id_):
        raise NO_TASK.fresh()
    task = read_options(lifecycle.rows, id_)
    outcome = read_end(lifecycle.rows, id_)
    journal_head = lifecycle.journals.head(id_) if task.is_workflow else None

    # `from_entry` is the number of the journal entry from which a workflow runs again, or 0 for an ordinary retry.
    is_rerun = request.from_entry != 0 and lifecycle.level >= levels.RUN_STATUS
    if is_rerun:
        _check_rerun(lifecycle, task, outcome, journal_head, request.from_entry)
    if outcome is None:
        return b""  # an empty response: the task is unfinished, so there is nothing to retry
    _check_retryable(lifecycle, task, outcome, is_rerun=is_rerun)
    if lifecycle.level >= levels.EXPLICIT_RESUME and _lacks_confirmation(request, outcome, journal_head):
        raise NOT_CONFIRMED.fresh()

    delete_outcome(lifecycle, task, outcome)
    is_astray = outcome.HasField("astray")
    response = TaskRetryResponse()
    if journal_head is not None:
        # Report whether the run has compensated (undone) any steps, and resume the run with an entry in its journal.
        response.has_compensated = journal_head.has_compensated and outcome.state != DONE
        if is_rerun or not is_astray:  # a run that was astray goes on where it was, even in its compensation
            journal_head.is_cancelled = False
            journal_head.has_compensated = False
        entry = JournalEntry(kind=JournalEntry.RESUME, user=user)
        if is_rerun:
            entry.numbers.append(request.from_entry)
        append_and_wake(lifecycle, id_, journal_head, entry, now)
    if is_astray:
        lifecycle.ledger.enqueue(outcome.astray, now)
    elif has_successor(lifecycle.rows, id_):  # which still waits for the run, and may own its unique key
        delivery = timed_delivery(lifecycle, task, now, start_at=now)
        delivery.task.unique_key = ""
        delivery.task.was_asked_to_stop = True
        lifecycle.ledger.enqueue(delivery, now)
    else:
        _requeue(lifecycle, task, now)
    return response.SerializeToString()


def _lacks_confirmation(request: TaskRetryRequest, outcome: TaskEnd, journal_head: JournalHead | None) -> bool:
    """Whether the request would, without saying so, resume a run behind steps that it has undone."""
    if request.confirmed or journal_head is None:
        return False
    goes_on_compensating = outcome.HasField("astray") and not request.from_entry
    return journal_head.has_compensated and outcome.state != DONE and not goes_on_compensating


def _requeue(lifecycle: Lifecycle, task: Task, now: int) -> None:
    """Return a retried task to its group and to its queue, with its unique key if that is free."""
    # A group that allows failures has counted this task as finished. Its final task (`then`) must wait for it again.
    if task.then and group_tolerates_failure(lifecycle, task.id, task.then):
        lifecycle.groups.count_up(task.then)

    if task.unique_key:
        task.debounce = False  # an old task must not replace a newer one
        if lifecycle.unique_key_owner(task) is None:
            lifecycle.rows.put(unique_row(task.queue, task.unique_key), task.id.encode())
        else:
            task.unique_key = ""  # another task owns the key now, and keeps it

    waits_for_group = lifecycle.groups.pending_count(task.id) is not None
    if waits_for_group:
        wait_for_group(lifecycle, task)
    else:
        enqueue_task(lifecycle, task, now, start_at=now)


def _check_retryable(lifecycle: Lifecycle, task: Task, outcome: TaskEnd, *, is_rerun: bool) -> None:
    if outcome.state == DONE and not is_rerun:
        raise NOT_RETRYABLE.fresh()
    if outcome.is_pruned:
        raise KvError(Code.FAILED_PRECONDITION, "kvstore: the task cannot be retried, because it was pruned")
    queue = lifecycle.ledger.queues.get(task.queue)
    if queue is not None and queue.row.clearing:  # the queue is being cleared, which would remove the retried message
        raise IS_CLEARING.fresh()


def _check_rerun(
    lifecycle: Lifecycle, task: Task, outcome: TaskEnd | None, journal_head: JournalHead | None, from_entry: int
) -> None:
    """Raise KvError unless the task is a workflow run that can run again from this entry of its journal."""
    if journal_head is None:
        raise no_journal(lifecycle.rows, task.id).fresh()

    has_dependents = task.HasField("parent") or is_in_group(task)
    if outcome is None:
        problem = "has not finished; cancel it first"
    elif from_entry > journal_head.last:
        problem = f"has no entry {from_entry}"
    elif outcome.state == DONE and has_dependents:
        problem = "has completed, and its parent or its group has already counted it"
    else:
        return
    raise KvError(Code.FAILED_PRECONDITION, f"kvstore: cannot rerun from a step, because the run {problem}")
