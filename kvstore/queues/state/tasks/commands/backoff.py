"""Automatic retries: after a failed attempt, a task is enqueued again with a delay, until its retries are used up.

For example, a task with two retries is dead-lettered when its third attempt fails. Attempts that are *excused*, such as
most that were lost with their worker, are not counted.
"""

from kvstore.common import levels
from kvstore.common.queues.task_rules import backoff_ms
from kvstore.pb.tasks_pb2 import CANCELLED, DELAYED, FAILED, Delivery, TaskState
from kvstore.queues.state.tasks.ledger.deliveries import allowed_retries
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import read_options
from kvstore.queues.state.tasks.timer_rows import MILLISECOND


def retry_or_finish(
    lifecycle: Lifecycle,
    delivery: Delivery,
    error: str,
    now: int,
    *,
    is_final: bool = False,
    delay_ms: int | None = None,
) -> TaskState.ValueType:
    """Schedule a retry of a failed attempt, or finish the task. Call `Ledger.unassign` for the attempt first."""
    task = read_options(lifecycle.rows, delivery.task_id)
    if delivery.task.is_cancelled:
        return lifecycle.finish(delivery, CANCELLED, now, error=error)
    lifecycle.ledger.queues[delivery.queue].failed += 1

    counted_attempts = delivery.attempt - delivery.excused
    if is_final or counted_attempts > allowed_retries(delivery, task):
        return lifecycle.finish(delivery, FAILED, now, error=error)
    set_error(lifecycle, delivery, error)
    if delay_ms is None:
        delay_ms = backoff_ms(task, counted_attempts)
    delivery.due_time = now + delay_ms * MILLISECOND
    lifecycle.ledger.enqueue(delivery, now)
    return DELAYED


def set_error(lifecycle: Lifecycle, delivery: Delivery, error: str) -> None:
    """Note the error of a task that will run again."""
    delivery.task.error = error
    if lifecycle.level >= levels.WRITES:  # from this level on, error texts count towards the quota
        size = len(error.encode())
        lifecycle.ledger.totals.bytes += size - delivery.error_bytes
        if delivery.listing:  # only indexed tasks count towards the usage of their queue
            lifecycle.ledger.usage.add(delivery.queue, size - delivery.error_bytes)
        delivery.error_bytes = size
