"""The outcome of an attempt."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from kvstore.client.durations import ChangedData
from kvstore.client.errors import NoSpace, RateLimited, RequestTooLarge
from kvstore.client.tracebacks import full_traceback, stored_error
from kvstore.common.queues.task_rules import ERROR_LENGTH_MAX, shorten
from kvstore.common.transactions import AnyTxn
from kvstore.pb.tasks_pb2 import Suspension, Task
from kvstore.tasks.errors import NonRetryable, Retry
from kvstore.tasks.hooks import OutcomeKind

LOGGED_LENGTH_MAX: Final = 100_000
CONFLICTS_MAX: Final = 100  # once a task has had this many conflicts on one worker, each further one uses a retry
CONDITION_FALSE: Final = "a condition of the task's transaction was false"


@dataclass(slots=True)
class Success:
    """The result, writes and tasks of a function that returned. The task's completion commits them."""

    result: bytes
    txn: AnyTxn | None
    tasks: Sequence[Task]
    received_signals: int | None = None  # the number of signals that a workflow run has received


@dataclass(frozen=True, slots=True)
class Failure:
    """The attempt ended without a result. The flags and the delay are those of `client.tasks.fail`."""

    error: str
    traceback: str = ""  # the long form of `error`, for the log
    is_final: bool = False  # dead-letter the task, whatever retries it has left
    is_released: bool = False  # put the task back without using up a retry
    is_leaving: bool = False  # the worker is stopping
    delay: float | None = None  # the seconds before the next attempt; None leaves that to the cluster
    is_requested: bool = False  # the task raised `Retry`
    is_throttled: bool = False  # put the task back with a backoff, as after `RateLimited` or `NoSpace`
    is_cancelled: bool = False  # a workflow run has stopped because it was cancelled
    is_astray: bool = False  # this worker's code cannot replay a run, but that of another worker may
    is_unfit: bool = False  # the task does not fit this worker's code, so the other workers get it first
    suspension: Suspension | None = None  # a workflow run is waiting, and has not failed
    step_error: str = ""  # the error of a step that the suspended run will retry
    kind: OutcomeKind | None = None  # set only if the kind does not follow from the flags
    # The exception is None if the function ran in a child process.
    exception: BaseException | None = field(default=None, compare=False)

    @staticmethod
    def of(error: BaseException) -> Failure:
        """Build the failure for an exception, even for one that cannot be formatted."""
        errors = leaves(error)
        retries = [leaf for leaf in errors if isinstance(leaf, Retry)]
        is_throttled = all(isinstance(leaf, RateLimited | NoSpace) for leaf in errors)
        return Failure(
            stored_error(error),
            full_traceback(error, LOGGED_LENGTH_MAX),
            is_final=any(isinstance(leaf, NonRetryable | RequestTooLarge | ChangedData) for leaf in errors),
            is_released=is_throttled,
            is_throttled=is_throttled,
            delay=_longest_delay(retries),
            is_requested=len(retries) == len(errors),
            exception=error,
        )

    @staticmethod
    def refusal(reason: str) -> Failure:
        """Build the outcome that leaves a task to the other workers. If they have left, it is assigned again."""
        return Failure(shorten(reason, ERROR_LENGTH_MAX), is_unfit=True, is_released=True, delay=0.0)

    @property
    def is_stopped(self) -> bool:
        """Whether the worker has stopped the attempt at the cluster's request."""
        return self.error == STOPPED.error

    @property
    def is_conflict(self) -> bool:
        """Whether the attempt has lost a race with another write, and runs again without using up a retry."""
        return self.is_released and self.error == CONDITION_FALSE

    def is_left_to_others(self, task_state: str) -> bool:
        """Whether the task has gone to other workers. After a lost response, its state is a later one, or unknown."""
        if task_state == "failed":
            return False
        return self.is_astray or (self.is_unfit and task_state != "delayed")

    @property
    def summary(self) -> str:
        """The last line of the error, which names the exception if the error is a traceback."""
        _, _, last_line = self.error.rstrip().rpartition("\n")
        return last_line


Outcome: TypeAlias = Success | Failure

STOPPED: Final = Failure("the attempt was stopped")


def leaves(error: BaseException) -> list[BaseException]:
    """Return the exception itself, or the members of an exception group such as `asyncio.TaskGroup` raises."""
    members = []
    unvisited = [error]
    while unvisited:
        member = unvisited.pop()
        if isinstance(member, BaseExceptionGroup) and not isinstance(member, NonRetryable | Retry):
            unvisited += member.exceptions
        else:
            members.append(member)
    return members


def _longest_delay(retries: Sequence[Retry]) -> float | None:
    delays = [getattr(retry, "after", None) for retry in retries]  # a subclass may not call the constructor
    return max([delay for delay in delays if isinstance(delay, int | float)], default=None)
