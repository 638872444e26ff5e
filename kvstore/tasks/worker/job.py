"""An attempt that a worker holds, from its assignment until the cluster knows its outcome."""

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, final

from kvstore.client import Client
from kvstore.client.tracing import Span
from kvstore.pb.tasks_pb2 import Task, TaskAttempt, TaskLimits
from kvstore.tasks.attempt.call import FunctionCall
from kvstore.tasks.attempt.outcome import STOPPED, Failure
from kvstore.tasks.change import do_nothing

NOT_STARTED: Final = Failure(STOPPED.error, is_released=True)
WORKER_STOPPING: Final = Failure("the worker is stopping", is_released=True, is_leaving=True)
LOST_AT_STOP: Final = Failure("the worker is gone: it was stopped during the task", is_leaving=True, kind="lost")
LEASE_LOST: Final = Failure("the worker has lost its lease or its cluster", kind="lost")
# To batch reports into one request, a finished attempt may wait until this many seconds after its assignment.
LINGER_SECONDS: Final = 0.005


@final
class ReportLinger:
    """Batches the reports of short attempts that were assigned together into one request and one log entry.

    The dispatcher adds 1 to `running` for each attempt of the batch. Each attempt awaits `finished` before it reports,
    which returns when the last attempt has finished too, or when LINGER_SECONDS are over.
    """

    def __init__(self) -> None:
        self.running = 0  # the attempts that have no outcome yet
        self._deadline = time.monotonic() + LINGER_SECONDS
        self._may_report: asyncio.Event | None = None  # created only if an attempt has to wait

    async def finished(self) -> None:
        """Record that an attempt has its outcome, and wait briefly for the outcomes of the other attempts."""
        self.running -= 1
        if not self.running:
            if self._may_report is not None:
                self._may_report.set()
            return

        seconds_left = self._deadline - time.monotonic()
        if seconds_left > 0:
            if self._may_report is None:
                self._may_report = asyncio.Event()
                asyncio.get_running_loop().call_later(seconds_left, self._may_report.set)
            await self._may_report.wait()


@dataclass(slots=True, eq=False)
class Job:
    """The worker's record of one attempt. Its fields are grouped by the phase that fills them in."""

    # The assignment
    client: Client
    assignment: TaskAttempt
    task: Task  # `assignment.task`, cached because protobuf makes a new object on each access
    must_confirm_start: bool  # the function may be called only after the cluster has recorded the start
    limits: TaskLimits | None = None  # what the function declares and the submission has left unset

    # Running the function
    call: FunctionCall | None = None  # the function and its input, once the job has a slot
    span: Span = None  # set if tracing is on
    started_at: float = 0.0  # the monotonic time at which the function was called, or 0 before that
    run_seconds: float = 0.0  # set when the function has ended
    progress: str = ""  # the latest progress text, until a heartbeat has sent it
    on_journal_append: Callable[[], object] = do_nothing  # called after each new entry of a workflow's journal

    # Enforcing the task's `run_timeout`
    deadline: float = math.inf  # in monotonic time
    has_timed_out: bool = False
    has_met_outage: bool = False  # a client call inside the task had to wait for the cluster
    waive_timeout: Callable[[], object] = do_nothing  # asks the cluster not to enforce the timeout

    # Stopping early
    stop_outcome: Failure | None = None  # the argument of the first call of `stop`
    asyncio_task: asyncio.Task[None] | None = None  # what `stop` cancels; None while reporting
    key_release: asyncio.Future[None] | None = None  # its result ends the wait for a function that is still running

    # Reporting the outcome
    linger: ReportLinger | None = None  # None if the report must not wait for others
    is_reporting: bool = False  # the attempt has an outcome, which the cluster may be slow to accept
    is_held_back: bool = False  # the cluster has refused the outcome, because of a rate limit or a lack of space
    # None after a success. The default remains only if the worker's session ends before the report.
    reported_failure: Failure | None = LEASE_LOST
    task_state: str = ""  # the state after the report, such as "done" or "failed", if it is known

    def stop(self, outcome: Failure) -> None:
        """Stop the attempt, unless it has an outcome already."""
        if self.stop_outcome is None:
            self.stop_outcome = outcome
            if self.asyncio_task is not None:
                self.asyncio_task.cancel()

    def time_out(self) -> None:
        self.has_timed_out = True
        self.stop(self.timeout_failure())

    def timeout_failure(self) -> Failure:
        """Return the outcome of a timeout. If the task had to wait for the cluster, it does not use up a retry."""
        error = f"the attempt took longer than {self.task.run_timeout_ms / 1000:g} s"
        if self.has_met_outage:
            return Failure(f"{error}, but had to wait for the cluster", is_released=True)
        return Failure(error, kind="timed_out")

    def note_outage(self) -> None:
        """Record that a client call inside the task has to wait for the cluster. Any thread may call this."""
        if not self.has_met_outage:
            self.has_met_outage = True
            self.waive_timeout()

    def set_progress(self, text: str) -> None:
        self.progress = text
