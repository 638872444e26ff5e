"""Decides whether an attempt on a lost worker counts against the task's retries.

A worker is usually lost for reasons that have nothing to do with its tasks. If one task does kill it, the others are
not to blame. So a lost attempt does not count, until the task has been on so many lost workers that it is a *suspect*.
A worker runs one suspect at a time, and reports the start before it runs the task. Only the loss of a started suspect
counts. A task that kills workers is therefore dead-lettered after a bounded number of attempts, and the tasks that ran
beside it are not.
"""

from typing import Final

from kvstore.common.queues.task_rules import needs_start
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.state.tasks.commands.backoff import retry_or_finish, set_error
from kvstore.queues.state.tasks.ledger.deliveries import NO_DELAY, allowed_retries
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.reads import read_options
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription

WORKER_GONE: Final = "the worker is gone"
COUNT_MAX: Final = 2**32 - 1
# After this many lost consumers, a message is suspected of killing them, and must run alone. That costs nothing, since
# a consumer handles one message at a time anyway.
MESSAGE_LOSSES: Final = 1
# After this many lost workers, a task is suspected of killing them, and must not run beside other suspects. With a
# value of 1, a single crash would make all of that worker's tasks run in sequence.
TASK_LOSSES: Final = 2


def is_suspect(delivery: Delivery) -> bool:
    if not delivery.losses:
        return False
    threshold = MESSAGE_LOSSES if is_subscription(delivery.queue) else TASK_LOSSES
    return delivery.losses >= threshold


def end_lost_attempt(lifecycle: Lifecycle, delivery: Delivery, reports_starts: bool, now: int) -> None:
    """Requeue the task of a lost worker, or fail its attempt.

    The attempt always fails if the worker does not report when it starts a task.
    """
    if not reports_starts or delivery.task.is_cancelled:
        retry_or_finish(lifecycle, delivery, WORKER_GONE, now)
        return

    task = read_options(lifecycle.rows, delivery.task_id)
    was_suspect = is_suspect(delivery)
    # The worker had to report the start before running this task, and has not reported it.
    if delivery.awaits_start and needs_start(task, was_suspect):
        delivery.attempt -= 1  # the attempt has certainly not run
    elif was_suspect or allowed_retries(delivery, task) == 0:
        retry_or_finish(lifecycle, delivery, WORKER_GONE, now)
        return
    else:
        delivery.losses += 1
        delivery.excused += 1  # this attempt uses up no retry
        set_error(lifecycle, delivery, WORKER_GONE)
    delivery.due_time = NO_DELAY
    lifecycle.ledger.enqueue(delivery, now)
