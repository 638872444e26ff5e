"""An attempt that a worker holds, from its assignment until the cluster knows its outcome."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvstore.pb.tasks_pb2 import Task, TaskAttempt
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.worker.linger import ReportLinger

STOPPED: Final = Failure("the attempt was stopped")
NOT_STARTED: Final = Failure(STOPPED.error, is_released=True)
GIVEN_BACK: Final = Failure("the worker is stopping", is_released=True, is_leaving=True)


@dataclass(slots=True, eq=False)
class Job:
    assigned: TaskAttempt
    task: Task  # that of `assigned`, for which protobuf would make a new object each time
    must_confirm: bool  # it may start only when the cluster has stored that
    started_at: float = 0.0  # the monotonic time at which the function was called, or 0 before that
    deadline: float = math.inf  # the monotonic time at which its `run_timeout` ends
    progress: str = ""  # not yet reported
    has_met_outage: bool = False  # a call of the function had to wait for the cluster
    is_reporting: bool = False  # it has an outcome, which the cluster may be slow to accept
    report_stall: Callable[[], object] = bool  # asks the cluster to stop the run timeout
    stopped: Failure | None = None  # the outcome, if the worker has stopped the attempt
    linger: ReportLinger | None = None
    runs_in: "asyncio.Task[None] | None" = None  # None once there is an outcome, whose report must not be cancelled

    def stop(self, outcome: Failure) -> None:
        """Stop the attempt, unless it has an outcome already."""
        if self.stopped is None:
            self.stopped = outcome
            if self.runs_in is not None:
                self.runs_in.cancel()

    def time_out(self) -> None:
        self.stop(self.timeout_failure())

    def timeout_failure(self) -> Failure:
        error = f"the attempt took longer than {self.task.run_timeout_ms / 1000:g} s"
        if self.has_met_outage:
            return Failure(f"{error}, but had to wait for the cluster", is_released=True)
        return Failure(error)

    def note_outage(self) -> None:
        """Any thread may call this."""
        if not self.has_met_outage:
            self.has_met_outage = True
            self.report_stall()

    def set_progress(self, text: str) -> None:
        self.progress = text
