"""Decides when a task runs again after an attempt that failed through no fault of its own.

Such an attempt is *released*: it does not use up a retry. The delay before the next one doubles with each release.
"""

import random
from typing import Final, NamedTuple, final

from kvstore.common.queues.task_rules import ERROR_LENGTH_MAX, shorten
from kvstore.common.transactions import AnyTxn, conditions_of
from kvstore.tasks.attempt.outcome import CONDITION_FALSE, CONFLICTS_MAX, Failure
from kvstore.tasks.worker.job import Job

PUT_BACK_SECONDS: Final = 0.5  # initial delay before reassigning a task that this worker cannot run
# The delay before a task reruns after its commit conditions have failed twice. The first rerun has no delay.
CONFLICT_SECONDS: Final = 0.02
DELAY_SECONDS_MAX: Final = 10.0
REMEMBERED_MAX: Final = 10_000  # the number of tasks whose conflicts are remembered


def released_outcome(job: Job, reason: str, *, is_unfit: bool = False) -> Failure:
    """Return the outcome of an attempt that this worker cannot run, although another worker may be able to."""
    delay = _backoff(PUT_BACK_SECONDS, job.assignment.releases)
    return Failure(shorten(reason, ERROR_LENGTH_MAX), is_released=True, is_unfit=is_unfit, delay=delay)


class _Conflicts(NamedTuple):
    total: int
    last_conditions_hash: int | None


@final
class ConflictHistory:
    """Remembers the tasks whose commit conditions were false.

    A task that lost a race reads newer values in its next attempt, so it is released. If its conditions are the same as
    last time, there was no race, and the attempt counts as a failure.
    """

    def __init__(self) -> None:
        self.by_task_id: dict[str, _Conflicts] = {}  # the task with the most recent conflict comes last

    def record_as_failure(self, job: Job, txn: AnyTxn) -> Failure:
        """Record that the transaction's conditions were false, and return the attempt's outcome."""
        conditions_hash = hash(frozenset(conditions_of(txn)))
        earlier = self.by_task_id.get(job.task.id, _Conflicts(total=0, last_conditions_hash=None))
        self._remember(job.task.id, _Conflicts(earlier.total + 1, conditions_hash))

        if conditions_hash == earlier.last_conditions_hash or earlier.total >= CONFLICTS_MAX:
            return Failure(CONDITION_FALSE, kind="refused")
        reruns = max(earlier.total, job.assignment.releases)  # the cluster also counts the releases by other workers
        delay = _backoff(CONFLICT_SECONDS, reruns - 1) if reruns else 0.0
        return Failure(CONDITION_FALSE, is_released=True, delay=delay)

    def _remember(self, task_id: str, conflicts: _Conflicts) -> None:
        self.by_task_id.pop(task_id, None)  # so that the task moves to the end
        self.by_task_id[task_id] = conflicts
        if len(self.by_task_id) > REMEMBERED_MAX:
            oldest_id = next(iter(self.by_task_id))
            del self.by_task_id[oldest_id]


def _backoff(first_seconds: float, doublings: int) -> float:
    seconds = first_seconds * 2.0 ** min(doublings, 30)  # a large exponent would overflow
    return min(seconds, DELAY_SECONDS_MAX) * random.uniform(0.5, 1)
