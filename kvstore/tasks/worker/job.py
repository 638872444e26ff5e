"""An attempt that a worker holds, from its assignment until the cluster knows its outcome."""

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, final

from kvstore.client import Client
from kvstore.client.tracing import Span
from kvstore.pb.tasks_pb2 import Task, TaskAttempt
from kvstore.tasks.attempt.call import Call
from kvstore.tasks.attempt.outcome import STOPPED, Failure
from kvstore.tasks.change import do_nothing

NOT_STARTED: Final = Failure(STOPPED.error, is_released=True)
GIVEN_BACK: Final = Failure("the worker is stopping", is_released=True, is_leaving=True)
LEASE_LOST: Final = Failure("the worker has lost its lease or its cluster", kind="lost")
# To batch reports into one request, a finished attempt may wait until this many seconds after its assignment.
LINGER_SECONDS: Final = 0.005


@final
class ReportLinger:
    """Batches the reports of short attempts that were assigned together into one request and one log entry."""

    def __init__(self) -> None:
        self.running = 0  # the attempts that have no outcome yet
        self._until = time.monotonic() + LINGER_SECONDS
        self._over: asyncio.Event | None = None  # ends the wait; it is created only if an attempt has to wait

    async def finished(self) -> None:
        """Record that an attempt has its outcome, and wait briefly for the outcomes of the other attempts."""
        self.running -= 1
        if not self.running:
            if self._over is not None:
                self._over.set()
            return

        seconds_left = self._until - time.monotonic()
        if seconds_left > 0:
            if self._over is None:
                self._over = asyncio.Event()
                asyncio.get_running_loop().call_later(seconds_left, self._over.set)
            await self._over.wait()


@dataclass(slots=True, eq=False)
class Job:
    client: Client
    assigned: TaskAttempt
    task: Task  # `assigned.task`, cached because protobuf makes a new object on each access
    must_confirm: bool  # the attempt may start only after the cluster has recorded its start
    started_at: float = 0.0  # the monotonic time at which the function was called, or 0 before that
    deadline: float = math.inf  # the monotonic time at which its `run_timeout` ends
    progress: str = ""  # the latest progress text, until a heartbeat has sent it
    has_timed_out: bool = False
    has_met_outage: bool = False  # a client call inside the task had to wait for the cluster
    is_reporting: bool = False  # the attempt has an outcome, which the cluster may be slow to accept
    is_held_back: bool = False  # the cluster has refused the outcome, because of a rate limit or a lack of space
    report_stall: Callable[[], object] = do_nothing  # tells the cluster to stop enforcing the run timeout
    on_append: Callable[[], object] = do_nothing  # called after each new entry of a workflow's journal
    stopped: Failure | None = None  # the outcome, if the worker has stopped the attempt
    linger: ReportLinger | None = None
    runs_in: "asyncio.Task[None] | None" = None  # the asyncio task that `stop` cancels; None while reporting
    seconds: float = 0.0  # how long the function has run, once it has ended
    call: Call | None = None
    span: Span = None
    failure: Failure | None = LEASE_LOST  # a report replaces this with its failure, or with None for a success
    state: str = ""  # the task's state after the report, if it is known

    def stop(self, outcome: Failure) -> None:
        """Stop the attempt, unless it has an outcome already."""
        if self.stopped is None:
            self.stopped = outcome
            if self.runs_in is not None:
                self.runs_in.cancel()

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
            self.report_stall()

    def set_progress(self, text: str) -> None:
        self.progress = text
