"""Names for the states of a Delivery, which is the ledger's record of an unfinished task.

A Delivery has no field for its state. The state follows from `holder`, which is the task's worker, and from `at`, which
is the earliest start of a queued task, or the end of a running task's run timeout.
"""

from typing import Final

from kvstore.pb.tasks_pb2 import Delivery

NO_WORKER: Final = 0  # `holder` of a task that is not running
NO_DELAY: Final = 0  # `at` of a queued task that may start at once
NO_TIMEOUT: Final = 0  # `at` of a running task whose run time is not being limited


def is_running(delivery: Delivery) -> bool:
    return delivery.holder != NO_WORKER


def has_started(delivery: Delivery) -> bool:
    """Whether the task is running, or has an earlier attempt on record."""
    return is_running(delivery) or delivery.attempt > 0
