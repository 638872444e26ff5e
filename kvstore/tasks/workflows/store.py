"""A workflow run's client for its journal: `Store` calls the cluster, and `DryStore` only pretends to.

The members of `Attempt` and of the task client that begin with `_` are hidden from users, but meant for this module.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, final

from kvstore.client import errors
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.commits import txn_field
from kvstore.client.logs import Logger
from kvstore.common.queues.task_rules import DROPPED_BYTES_MAX, DROPPED_MAX
from kvstore.common.transactions import AnyTxn
from kvstore.errors import RATE_LIMITED, Reason
from kvstore.pb.tasks_pb2 import (
    Checkpoint,
    JournalEntry,
    Task,
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskJournalResponse,
)
from kvstore.tasks.attempt.outcome import STOPPED, Failure
from kvstore.tasks.change import RETRY_SECONDS, Attempt
from kvstore.tasks.connections import is_outage
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.step_attempt import StepAttempt

log = Logger(__name__)

REMINDER_SECONDS: Final = 60.0  # how often the warning is repeated, since a wait for a quota may last long


class Store:
    """The client with which a workflow run reads and appends to its journal, and controls its child tasks.

    It retries each call for as long as the worker lets the attempt run, and raises `RunStopped` or `ClientError`.
    """

    is_dry = False

    def __init__(self, attempt: Attempt) -> None:
        if attempt._app is None:
            raise RuntimeError("a workflow needs a worker; in a test, use kvstore.tasks.workflows.testing")
        self.id = attempt.id
        self.is_stopping = attempt._is_stopping
        self._attempt = attempt
        self._tasks = attempt._app.client.tasks
        # The simulated client for users' tests brings a clock of its own, which skips waits.
        self.clock = getattr(self._tasks, "clock", asyncio.get_running_loop().time)

    def new_attempt(self, name: str, number: int) -> StepAttempt:
        """Return the object that `current()` returns during one try of a step. It inherits from the run's attempt."""
        parent = self._attempt
        step = StepAttempt(
            parent.id, number, parent._report_progress, token=parent.token, app=parent._app, on_outage=parent._on_outage
        )
        step.name = name
        step.results = parent.results
        step.failure = parent.failure
        step._limits = parent._limits
        step.headers = parent.headers
        return step

    async def read(self, after: int) -> TaskJournalResponse:
        """Return a page of the entries after this number."""
        first_page = self._attempt._journal  # prefetched with the assignment of the task
        self._attempt._journal = None
        if first_page is not None:  # it serves only the first read
            return first_page
        return await self._retry(lambda: self._tasks._journal_page(self.id, after))

    async def write(self, checkpoint: Checkpoint, txn: AnyTxn | None, tasks: Sequence[Task]) -> TaskCompleteResponse:
        """Change the journal, in one commit with a step's transaction and the tasks that it submits."""
        request = TaskCompleteRequest(
            id=self.id, token=self._attempt.token, checkpoint=checkpoint, tasks=tasks or None, **txn_field(txn)
        )
        response = await self._retry(lambda: self._tasks._append_entry(request))
        if response.number:  # an entry was appended
            self._attempt._on_append()
        return response

    async def drop(self, entries: list[JournalEntry]) -> None:
        """Delete entries from the journal, in batches that fit into a request."""
        numbers: list[int] = []
        size = 0
        for entry in entries:
            numbers.append(entry.number)
            size += entry.ByteSize()
            is_full = len(numbers) == DROPPED_MAX or size >= DROPPED_BYTES_MAX
            if is_full or entry is entries[-1]:
                await self.write(Checkpoint(drop=numbers), txn=None, tasks=())
                numbers = []
                size = 0

    async def cancel_child(self, id_: str) -> None:
        with suppress(errors.NotFound, errors.PermissionDenied):
            # `exact`: the id comes from the cluster, so no other queue is searched for it.
            await self._retry(keeping_keys(lambda: self._tasks.cancel(id_, exact=True)))

    async def resume_child(self, id_: str) -> None:
        """Retry a failed child task of this run."""
        child = await self._retry(lambda: self._tasks.get(id_))
        if child.parent != self.id:
            raise errors.NotFound("another task has taken its id")
        # If the child has compensated, so has its parent, whose resumption was confirmed.
        await self._retry(keeping_keys(lambda: self._tasks.retry(id_, confirmed=True, exact=True)))

    async def _retry[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call through outages and rate limits."""
        reporter: _WaitReporter | None = None  # most calls never need one
        while True:
            try:
                result = await call()
                if reporter is not None:
                    reporter.report_success()
                return result
            except errors.ClientError as error:
                _stop_run_if_fatal(error)
                if not _is_transient(error):
                    raise
                reporter = reporter or _WaitReporter(self._attempt, self.clock)
                reporter.report_error(error)
            self._attempt._on_outage()  # tells the worker that the attempt waits for the cluster, for whatever reason
            await asyncio.sleep(RETRY_SECONDS)


@final
class _WaitReporter:
    """Shows why a call is being retried: in the log, and for a rate limit also in the task's progress."""

    def __init__(self, attempt: Attempt, clock: Callable[[], float]) -> None:
        self._attempt = attempt
        self._clock = clock
        self._logged_reason = ""
        self._logged_at = 0.0
        self._was_rate_limited = False

    def report_error(self, error: errors.ClientError) -> None:
        reason = error.message
        if reason != self._logged_reason or self._clock() > self._logged_at + REMINDER_SECONDS:
            self._logged_reason = reason
            self._logged_at = self._clock()
            log.warning("workflow waits for the cluster", task=self._attempt.id, reason=reason)
        if isinstance(error, errors.RateLimited):
            self._was_rate_limited = True
            self._attempt.progress(f"held back: {reason.removeprefix(RATE_LIMITED)}")

    def report_success(self) -> None:
        if self._was_rate_limited:
            self._attempt.progress("is no longer held back")


def _stop_run_if_fatal(error: errors.ClientError) -> None:
    if isinstance(error, errors.StaleAttempt):  # the run is no longer assigned to this attempt
        raise RunStopped(STOPPED) from None
    if error.reason_code == Reason.JOURNAL_FULL:
        raise RunStopped(Failure(error.message, is_final=True)) from None


def _is_transient(error: errors.ClientError) -> bool:
    """Whether a retry may succeed. It may after `DataLoss`, which can mean that just one response was corrupt."""
    if isinstance(error, errors.QuotaExceeded | errors.RequestTooLarge):
        return False
    return is_outage(error) or isinstance(error, errors.DataLoss) or error.outcome_unknown


@final
class DryStore(Store):
    """Serves a copy of a journal for a replay without effects, which starts no action."""

    is_dry = True

    def __init__(self, attempt: Attempt, journal: TaskJournalResponse) -> None:
        super().__init__(attempt)
        self._journal = journal

    async def read(self, after: int) -> TaskJournalResponse:
        """Return the whole journal. A replay without effects reads only once."""
        return self._journal

    async def write(self, checkpoint: Checkpoint, txn: AnyTxn | None, tasks: Sequence[Task]) -> TaskCompleteResponse:
        """Ignore the writes that need no action: the entry of a patch, and the deletion of obsolete entries."""
        return TaskCompleteResponse(completed=False)


def ignore_progress(_text: str) -> None:
    """Discard a progress report of a simulated attempt."""
