"""The two kinds of `Change`, a collection of writes and tasks that are committed atomically.

A `Transaction` commits at the end of its block:

    async with app.transaction() as change:
        change.put("orders/7", order)

An `Attempt` commits when its task completes:

    current().put("orders/7", order)

A *workflow* is a task that records its *steps* in a *journal*, so that a later attempt can resume it. The private
fields of an `Attempt` are hidden from the user's function, but shared by the worker and the workflow engine.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final

from kvstore.client import Client
from kvstore.client.calls.idempotency import Limits
from kvstore.client.errors import ClientError
from kvstore.client.task_ids import is_generated
from kvstore.client.types import TxnResult
from kvstore.common.queues.task_rules import PROGRESS_LENGTH_MAX, shorten
from kvstore.pb.tasks_pb2 import Task, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.attempt.time_limit import TimeLimit
from kvstore.tasks.base_change import Change as Change  # noqa: PLC0414 -- programs import it from here
from kvstore.tasks.connections import AppInterface, is_outage
from kvstore.tasks.errors import FailedTask, NotCommitted

OUTAGE_SECONDS: Final = 1.0  # a read that takes longer counts as an outage
RETRY_SECONDS: Final = 0.5


class Transaction(Change):
    """The `Change` that `App.transaction` yields. Its attributes are set after the block."""

    _late_write_text = "this write cannot commit, because its transaction is over; move it into the `with` block"

    succeeded = False  # the conditions held, and the transaction committed
    ids: tuple[str, ...] = ()  # each task's id, or that of the task it duplicates; empty if a condition failed
    # The ids (from `submit`) of tasks skipped because their id or unique key was taken
    duplicates: tuple[str, ...] = ()
    result: TxnResult | None = None  # `result.responses` has one result for each operation, such as a new count

    async def _commit(self, client: Client) -> None:
        if not self.tasks:
            self.result = await client.txn(self._conditions(), self.operations)
            self.succeeded = self.result.succeeded
            return

        submitted = await client.tasks.submit(self.tasks, self.request())
        self.ids = submitted.ids
        self.result = submitted.txn
        # If a generated id already exists, an earlier try of this call created the task. That is not a duplicate.
        is_own_repeat = submitted.repeated and any(is_generated(task.id) for task in self.tasks)
        if not is_own_repeat:
            self.duplicates = submitted.duplicates

        if self.result is None:  # there were only tasks, so the commit has succeeded if any of them is new
            self.succeeded = len(self.duplicates) < len(self.tasks)
        else:
            self.succeeded = self.result.succeeded

    def _require_success(self) -> None:
        if self.succeeded:
            return
        if self.duplicates:
            reason = f"the id or the unique key of the task {self.duplicates[0]} is taken"
        else:
            reason = "a condition is false, or a key that it has read has changed"
        raise NotCommitted(f"the transaction did not commit, because {reason}")


def do_nothing() -> None:
    """The default of a callback."""


def never() -> bool:
    """The default of a predicate."""
    return False


class Attempt(Change):
    """One execution of a task, returned by `current()`. Its writes are committed when the task completes."""

    _late_write_text = (
        "this write cannot commit, because the function of its task or step has ended; "
        "make that function wait for the thread or asyncio task that writes"
    )

    # The parts of an assignment. `assigned_attempt` sets them, and these defaults apply outside a worker.
    _task = Task()  # the source of `headers`, which are decoded only on demand
    _journal: TaskJournalResponse | None = None  # a workflow run's journal, if it came with the assignment
    _time_limit: TimeLimit | None = None  # set if the task has a `run_timeout`, unless it runs on the worker's loop

    # A future for the end of each thread, coroutine or process that was still running when the attempt was stopped.
    _leftovers: tuple[asyncio.Future[Any], ...] = ()

    def __init__(
        self,
        id_: str,
        number: int,
        tell: Callable[[str], None],  # reports progress; the parameter's name is part of the public API
        results: Sequence[Any] = (),
        token: int = 0,
        *,
        app: AppInterface | None = None,
        on_outage: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(app)

        # What the task's function may read
        self.results = results  # in the final task of a group, the results of the other tasks
        self.id = id_  # the task's id, which is the same in every attempt
        self.name = ""  # the name of the task, or of the workflow's step
        # A key for outside services to recognise a repeated call: the task's id, or a key of the workflow's step.
        self.idempotency_key = id_
        self.failure: FailedTask | None = None  # in a failure handler, the other task, which was dead-lettered
        self.number = number  # the attempt's number, starting at 1
        self.token = token  # the fencing token: higher than that of any earlier attempt of any task
        self.is_cancelled = False  # the attempt was stopped; a function in a thread can poll this

        # The worker's callbacks
        self._report_progress = tell
        self._on_outage = on_outage  # called when the attempt has to wait for the cluster

        # What the worker provides for a workflow
        self._payload = b""  # the encoded arguments
        self._on_append: Callable[[], object] = do_nothing  # called after each new entry of the workflow's journal
        self._is_stopping: Callable[[], bool] = never  # whether the worker is stopping
        self._run_cache: Any = None  # the worker's `RunCache`, which keeps waiting workflows in memory

        # What a workflow leaves for the worker to report
        self._failure: Failure | None = None  # this attempt's outcome, if the workflow has failed or is suspended
        self._received_signals: int | None = None  # the number of signals that the workflow read before it returned

    @cached_property
    def headers(self) -> dict[str, str]:
        """The headers with which the task was submitted. In a step, those of the run."""
        return {header.name: header.value for header in self._task.headers}

    def progress(self, text: object) -> None:
        """Report progress such as "3/10" or "40%", which `kvctl task` shows. Any other value is converted to text.

        A failover can lose the latest report.
        """
        shown = text.decode(errors="replace") if isinstance(text, bytes) else str(text)
        shortened = shorten(shown, PROGRESS_LENGTH_MAX)
        valid_unicode = shortened.encode(errors="replace").decode()  # protobuf refuses lone surrogates
        self._report_progress(valid_unicode)

    async def _call_client[T](self, call: Callable[[Client], Awaitable[T]]) -> T:
        """Retry the read until the cluster is reachable, so that an outage does not fail the attempt."""
        timer = asyncio.get_running_loop().call_later(OUTAGE_SECONDS, self._on_outage)
        try:
            while True:
                try:
                    return await super()._call_client(call)
                except ClientError as error:
                    if self.is_cancelled or not is_outage(error):
                        raise
                await asyncio.sleep(RETRY_SECONDS)
        finally:
            timer.cancel()


def assigned_attempt(
    app: AppInterface,
    task: Task,
    *,
    name: str,
    number: int,
    token: int,
    limits: Limits,
    report_progress: Callable[[str], None],
    on_outage: Callable[[], None],
    is_stopping: Callable[[], bool],
    run_cache: Any,
    journal: TaskJournalResponse | None = None,
    on_append: Callable[[], object] = do_nothing,
    time_limit: TimeLimit | None = None,
) -> Attempt:
    """Return an attempt with all that a worker provides, which the public constructor does not take."""
    attempt = Attempt(task.id, number, report_progress, token=token, app=app, on_outage=on_outage)
    attempt.name = name
    attempt.failure = FailedTask.of(task)
    attempt._task = task
    attempt._limits = limits
    attempt._is_stopping = is_stopping
    attempt._run_cache = run_cache
    attempt._journal = journal
    attempt._on_append = on_append
    attempt._time_limit = time_limit
    return attempt


running: ContextVar[Attempt] = ContextVar("kvstore task")


def current() -> Attempt:
    """Return the current task attempt. Raises `LookupError` outside a task."""
    try:
        return running.get()
    except LookupError:
        raise LookupError(
            "current() works only in a running task; in a test, use InlineAttempt; "
            "to a thread that a task starts, pass the attempt as an argument"
        ) from None
