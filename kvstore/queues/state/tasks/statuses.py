"""Builds the TaskStatus that clients see from a task's stored records.

A finished task has an outcome (TaskEnd), and a queued or running task a Delivery. A group's final task has neither
while it is blocked, that is, while it waits for the group's members.

Stored times are nanoseconds on the cluster's clock, which is `clock_offset` ahead of Unix time.
"""

from kvstore.pb.tasks_pb2 import Delivery, Task, TaskEnd, TaskState, TaskStatus
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY, is_running
from kvstore.queues.state.tasks.ledger.index import is_run
from kvstore.queues.state.tasks.ledger.keys import waits_for_limit
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.groups import Groups
from kvstore.queues.state.tasks.tables.journals import has_successor, may_have_successor, read_head, read_run_status
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, NEVER


def build_status(rows: TaskRows, id_: str, task: Task, outcome: TaskEnd | None, clock_offset: int) -> TaskStatus:
    if outcome is not None:
        if may_have_successor(task) and outcome.state != TaskState.FAILED and has_successor(rows, id_):
            # The task is about to be replaced. Whoever waits for its successor must not get this outcome.
            return TaskStatus(task=task, state=TaskState.WAITING, submitted_ms=_unix_ms(task.submitted, clock_offset))
        status = _finished_status(task, outcome, clock_offset)
    elif (delivery := Ledger.read(rows, id_)) is not None:
        status = _active_status(task, delivery, clock_offset)
        status.waits_for_key = status.state == TaskState.WAITING and waits_for_limit(rows, delivery)
    else:
        status = _blocked_status(rows, id_, task, clock_offset)

    journal = read_head(rows, id_) if task.is_workflow else None
    if journal is not None:
        status.status = read_run_status(rows, journal)
        status.has_compensated = journal.has_compensated and status.state in (TaskState.FAILED, TaskState.CANCELLED)
    return status


def _finished_status(task: Task, outcome: TaskEnd, clock_offset: int) -> TaskStatus:
    finished_ms = _unix_ms(outcome.time, clock_offset)
    submitted_ms = _unix_ms(task.submitted, clock_offset)
    is_indexed = outcome.listing != b""
    if is_indexed and not submitted_ms:  # a dead-lettered message is listed by the time of its failure
        submitted_ms = finished_ms
    return TaskStatus(
        task=task,
        state=outcome.state,
        attempt=outcome.attempt,
        worker=outcome.worker,
        error=outcome.error,
        result=outcome.result,
        unread_signals=outcome.unread_signals,
        time_ms=finished_ms,
        submitted_ms=submitted_ms,
        started_ms=_unix_ms(outcome.started, clock_offset),
        is_pruned=outcome.is_pruned,
        keeps_result=outcome.is_pruned and outcome.is_spared,
        is_astray=outcome.HasField("astray"),
    )


def _active_status(task: Task, delivery: Delivery, clock_offset: int) -> TaskStatus:
    state = _active_state(delivery)
    # A workflow run keeps its start time between attempts.
    has_start_time = state == TaskState.RUNNING or is_run(delivery.listing)
    return TaskStatus(
        task=task,
        state=state,
        attempt=delivery.attempt,
        worker=delivery.holder,
        progress=delivery.task.progress,
        error=delivery.task.error,
        time_ms=_unix_ms(delivery.due_time, clock_offset),
        submitted_ms=_unix_ms(task.submitted, clock_offset),
        started_ms=_unix_ms(delivery.started, clock_offset) if has_start_time else 0,
        is_suspended=delivery.task.is_suspended,
    )


def _active_state(delivery: Delivery) -> TaskState.ValueType:
    if is_running(delivery):
        return TaskState.RUNNING
    if delivery.is_behind:  # it waits for an earlier task with its ordering key
        return TaskState.WAITING
    return TaskState.WAITING if delivery.due_time == NO_DELAY else TaskState.DELAYED


def _blocked_status(rows: TaskRows, id_: str, task: Task, clock_offset: int) -> TaskStatus:
    pending = Groups(rows).pending_count(id_)
    assert pending is not None, f"task {id_} has neither a delivery nor an end"
    return TaskStatus(
        task=task,
        state=TaskState.BLOCKED,
        progress=f"{task.waits_for - pending}/{task.waits_for}",
        submitted_ms=_unix_ms(task.submitted, clock_offset),
    )


def _unix_ms(time: int, clock_offset: int) -> int:
    """Convert a stored time. Both 0 and NEVER mean that there is no such time, which a status reports as 0."""
    return 0 if time in (0, NEVER) else (time - clock_offset) // MILLISECOND
