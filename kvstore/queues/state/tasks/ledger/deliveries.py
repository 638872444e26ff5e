"""The states of a Delivery, which is the ledger's record of an unfinished task.

There is no field for the state, which follows from these:

               `holder`      `due_time`                                 `number`
    waiting    NO_WORKER     NO_DELAY                                   its rank in the queue
    delayed    NO_WORKER     when it becomes ready                      the number of its timer
    running    its worker    when its run timeout ends, or NO_TIMEOUT   its fencing token
"""

from typing import Final

from kvstore.common.queues.task_rules import retries
from kvstore.pb.tasks_pb2 import Delivery, Task, TaskLimits
from kvstore.queues.state.tasks.ledger.queue_state import Worker
from kvstore.queues.state.tasks.timer_rows import MILLISECOND

NO_WORKER: Final = 0  # `holder` of a task that is not running
NO_DELAY: Final = 0  # `due_time` of a queued task that may start at once
NO_TIMEOUT: Final = 0  # `due_time` of a running task whose run time is not being limited
_NO_LIMITS: Final = TaskLimits()


def is_running(delivery: Delivery) -> bool:
    return delivery.holder != NO_WORKER


def has_started(delivery: Delivery) -> bool:
    """Whether the task is running, or has an earlier attempt on record."""
    return is_running(delivery) or delivery.attempt > 0


def is_overdue(attempt: Delivery, now: int) -> bool:
    """Whether the run timeout of a running task has expired."""
    return NO_TIMEOUT < attempt.due_time <= now


def _supplied_limits(attempt: Delivery) -> TaskLimits:
    """Return the limits that the worker has supplied. Those of an earlier attempt may come from other code."""
    limits = attempt.task.limits
    return limits if limits.token == attempt.number else _NO_LIMITS


def run_timeout_ms(attempt: Delivery) -> int:
    if attempt.run_timeout_ms or not attempt.HasField("task"):
        return attempt.run_timeout_ms
    return _supplied_limits(attempt).run_timeout_ms


def heartbeat_timeout_ms(attempt: Delivery) -> int:
    return attempt.task.heartbeat_ms or _supplied_limits(attempt).heartbeat_timeout_ms


def allowed_retries(attempt: Delivery, task: Task) -> int:
    limits = _supplied_limits(attempt)
    return limits.retries if limits.HasField("retries") and not task.HasField("retries") else retries(task)


def run_deadline(delivery: Delivery, now: int) -> int:
    timeout_ms = run_timeout_ms(delivery)
    return now + timeout_ms * MILLISECOND if timeout_ms else NO_TIMEOUT


def set_worker(delivery: Delivery, worker: Worker, now: int) -> None:
    """Give the task to a worker. Its run timeout begins now, unless the worker will report the start."""
    delivery.holder = worker.id
    if worker.row.reports_starts:
        delivery.awaits_start = True
        delivery.due_time = NO_TIMEOUT
    else:
        delivery.due_time = run_deadline(delivery, now)
