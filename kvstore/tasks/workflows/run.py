"""A run in a worker's memory: it connects the operations of the workflow's function with the entries of the journal.

An *operation* is one call of a step, a child, a sleep or a wait. A *branch* is an asyncio task of the run.

The function runs on an event loop of its own (loop.py). An operation *requests* an entry, and may have an *action* that
writes it. Whenever all branches are blocked, the run does the first of these that it can:

1. It delivers the oldest entry that is requested (deliveries.py).
2. It starts the actions (actions.py). So a replay does not start a step that had lost a race.
3. If no action is running either, it suspends.

A subclass for each mode decides how a cancellation and changed code are handled. A *strict* run (strict/) must replay
its past exactly. A *lenient* run (lenient/), the default, lets new code add and remove calls in its past.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import nullcontext, suppress
from contextvars import copy_context
from functools import partial
from itertools import count, islice
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from kvstore.client.logs import Logger
from kvstore.common.durations import DURATION_MS_MAX
from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry, Suspension
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt, current
from kvstore.tasks.workflows.actions import ACTIONS_MAX, Actions
from kvstore.tasks.workflows.branches import Branch, Branches
from kvstore.tasks.workflows.causes import Causes
from kvstore.tasks.workflows.context import active, is_handling_error
from kvstore.tasks.workflows.deliveries import Deliveries
from kvstore.tasks.workflows.entries import Kind
from kvstore.tasks.workflows.entry_request import EntryRequest
from kvstore.tasks.workflows.errors import UNDECIDED, RunStopped
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.loop import RunLoop
from kvstore.tasks.workflows.replay import Operation, Replay

log = Logger(__name__)

POLL_SECONDS: Final = 0.5  # how often to look for signals while one branch waits and another one runs a step
CANCEL_POLLS: Final = 2  # while only steps are running, check for a cancellation every CANCEL_POLLS * POLL_SECONDS
SPIN_SECONDS: Final = 0.005  # the pause of a function that polls with `asyncio.sleep(0)`
CLOSE_SECONDS: Final = 2.0  # the time that an interrupted function has to return
CLOSE_ROUNDS: Final = 100  # how often `close` cancels a function that catches the cancellation and waits again
# Branches that have not blocked after this many calls of `run_ready` are assumed to be in a polling loop.
BUSY_ROUNDS: Final = 30
DELIVERIES_MAX: Final = 200  # a replay yields to the worker's event loop after this many entries
REASONS_MAX: Final = 10  # a suspension names at most this many things that the run waits for
DUE_AT_ONCE_MS: Final = 1  # a time in the past; 0 would suspend the run without a limit


def in_workflow() -> bool:
    """Return whether the caller is part of a workflow's function. In a step, it is not."""
    return active.get() is not None


def current_run() -> "Run":
    run: Run | None = active.get()
    if run is None:
        raise LookupError("this works only in a function with @app.workflow, and not in its steps or in other threads")
    return run


class Verdict(NamedTuple):
    """What `kvstore replay` reports about a run. "astray" means that the code diverges from the run's journal."""

    word: Literal["ok", "astray", "undecided"]
    reason: str = ""

    @staticmethod
    def of(failure: Failure) -> "Verdict":
        return Verdict("astray", failure.summary)


Starter: TypeAlias = Callable[[], Awaitable["Run"]]  # returns a new run on a `DryStore`


class Run(ABC):
    replay: Replay[Any]
    deliveries: Deliveries
    _branches_type = Branches
    _operation_type: Callable[..., Operation] = Operation

    def __init__(self, journal: Journal, function: Any, body: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        self.journal = journal
        self.function = function  # the WorkflowFunction
        self.step_functions: dict[str, object] = {}  # by the digest of a step's name and arguments
        self.step_failures: dict[str, Failure] = {}  # by key: the failures of steps that await a retry
        self.status_number = 0  # the number of the entry that holds the run's status, or 0
        self.closing_note = ""  # a text for the run's timeline, which is stored in the FAILED entry
        self.causes = Causes()
        self.loop = RunLoop(self, self._branches_type(self.refuse_io, journal.store.id))  # type: ignore[abstract]
        self.is_closed = False
        # Whether a replay will see the same order of events. That holds as long as only journal entries have woken the
        # branches, and no branch has polled or awaited a thread that the run did not start.
        self.is_repeatable = True
        self.is_cancelled = False  # the cancellation has begun
        self.is_root_cancelled = False  # the cancellation began before the function had ended
        self._attempt = current()
        self._actions = Actions(self._action_ended)
        self._changed = asyncio.Event()
        self._error: BaseException | None = None  # why `stop` has ended the attempt
        self._origin_ms: int | None = None  # the log time at which the loop's time was 0
        self._busy_rounds = 0  # the calls of `run_ready` in a row after which the branches were not blocked
        self._has_polled = False  # once BUSY_ROUNDS is reached, the run no longer waits for busy branches to block
        self._io_sites: set[str] = set()  # the code lines for which a warning about I/O has been logged

        self._set_up()
        self._expect_more()
        journal.on_entry = self._offer
        self.loop.branches.on_error = self._branch_raises
        context = copy_context()
        context.run(active.set, self)
        self.root = self.loop.create_task(body(), context=context)

    @property
    def is_replaying(self) -> bool:
        if self.is_closed or self.journal.store.is_dry:
            return True
        return self.replay.last_delivered <= self.journal.past.acted_until

    # The methods that each mode implements or overrides

    @abstractmethod
    def _set_up(self) -> None:
        """Create `replay` and `deliveries`."""

    @classmethod
    @abstractmethod
    async def check(cls, start: Starter) -> Verdict:
        """Check in a dry run, a replay without any effect, whether the current code can continue a run."""

    @abstractmethod
    async def patched(self, name: str, *, retired: bool) -> bool: ...

    @abstractmethod
    async def _deliver_next(self) -> bool:
        """Deliver an entry or the cancellation to the blocked branches. Returns False if there is nothing."""

    @abstractmethod
    def _start_actions(self) -> None: ...

    @property
    def open_cancel_requests(self) -> list[int]:
        """The CANCEL entries that still count after `continue_as_new`."""
        return self.journal.index.cancel_requests

    def result(self) -> Any:
        """Return the result of the function that has ended, or raise its error."""
        return self.root.result()

    def unknown_result(self, _entry: JournalEntry, /) -> object:
        """Return a stand-in for the result, if a dry run has invented the entry."""
        return None

    def note_sleep(self, _operation: Operation, _wait_ms: int, /) -> None:
        """Called when a sleep without a name begins."""
        return

    def _admit(self, _request: EntryRequest, /) -> None:
        """Called before an operation begins to wait for an entry."""
        return

    def _must_yield_first(self, operation: Operation) -> bool:
        """Whether an operation must yield to the event loop once before it begins to wait."""
        # Right after a `throw` into a coroutine, `sys.exception` does not see the handlers of its callers.
        # The pause also keeps a function that catches everything in a loop from blocking the event loop.
        return operation.branch.proxy.was_thrown_into or self.is_closed

    def _expect_more(self) -> None:
        self.replay.expect_more()

    # The methods that operations call

    def key(self, *identity: object) -> str:
        """Return a key for something without entries: a digest of what identifies it, and a counter among equals."""
        return self.replay.allocate_key(self.replay.identity(*identity))

    def operation(self, kind: str, name: str, *identity: object, variant: int = 0) -> Operation:
        """Begin an operation.

        name: what the journal shows.
        identity: the values that make its key, together with `kind`.
        variant: tells apart the calls of a branch that have the same identity, such as timers by their duration.
        """
        if asyncio.get_running_loop() is not self.loop:
            raise LookupError("this works only on the event loop on which the workflow's function was started")
        branch = self.loop.branches.current()
        digest = self.replay.identity(kind, *identity)
        operation = self._operation_type(kind, name, digest, branch, branch.next_id(digest, variant))
        self.replay.begin(operation)
        return operation

    def entry(self, operation: Operation, kind: "JournalEntry.Kind.ValueType", **fields: Any) -> JournalEntry:
        """Make an entry of an operation."""
        entry = JournalEntry(kind=kind, key=operation.key, name=operation.name, **fields)
        entry.branch = operation.branch.id
        entry.call = operation.call_hash
        if kind == Kind.STEP and self.is_cancelled:
            # Mark the step itself as compensation, because a run that is stopped by force gets no FAILED entry.
            entry.compensated_from = self.journal.index.cancelling_at
        return entry

    async def receive(self, request: EntryRequest) -> JournalEntry:
        """Wait for an entry."""
        operation = request.operation
        if self._must_yield_first(operation):
            await asyncio.sleep(0)
            if self.is_closed:
                raise asyncio.CancelledError
        operation.is_handling_error = is_handling_error()
        self._admit(request)
        if operation.kind == "step":
            request.interrupt = self._interrupt
        self.deliveries.add(request)
        self._actions.add(request)
        try:
            return await request
        finally:
            self.deliveries.remove(request)
            self._actions.remove(request)

    async def record(
        self,
        operation: Operation,
        kind: "JournalEntry.Kind.ValueType",
        fields: Callable[[], dict[str, Any]],
        **options: Any,
    ) -> JournalEntry:
        """Return the operation's next entry. If there is none, write one with the fields that `fields` returns then."""
        return await self.receive(
            EntryRequest(operation, lambda: self.journal.write(self.entry(operation, kind, **fields())), **options)
        )

    async def wait(self, operation: Operation, begun: JournalEntry, reason: str, signal: str = "") -> JournalEntry:
        """Wait for the signal, or until the `wait_ms` of the entry `begun` have passed."""
        if not begun.HasField("wait_ms"):  # the wait has no time limit
            return await self.receive(EntryRequest(operation, signal=signal, reason=reason, is_wait=True))
        start_ms = self.journal.timeout_start_ms(begun) if reason == "timeout" else begun.time_ms
        due_ms = start_ms + begun.wait_ms
        return await self.record(
            operation, Kind.TIMEOUT, fields=dict, signal=signal, due_ms=due_ms, reason=reason, is_wait=True
        )

    def _interrupt(self, request: EntryRequest) -> None:
        """Cancel a step, and record that once it has ended, unless it has an entry by then.

        The entry fixes the order of events for later replays, and keeps the step from committing late.
        """

        async def record() -> None:
            if not (request.done() or self.journal.undelivered[request.operation.key]):
                fields = {"state": CANCELLED, "error": "the step was interrupted", "wait_ms": 0}
                await self.journal.write(self.entry(request.operation, Kind.RETRY, **fields))

        self._actions.interrupt(request, record)

    async def cancel_children(self, note: str = "") -> None:
        """Cancel the unfinished children, and then write the CANCELLING entry."""
        slots = asyncio.Semaphore(ACTIONS_MAX)

        async def cancel(id_: str) -> None:
            async with slots:
                await self.journal.store.cancel_child(id_)

        await asyncio.gather(*map(cancel, self.journal.index.children.values()))
        await self.journal.write(JournalEntry(kind=Kind.CANCELLING, key="cancelling", data=note.encode()))

    def stop(self, reason: Failure | BaseException) -> BaseException:
        """End the attempt, and return a `CancelledError` for the caller to raise. The function never sees `reason`."""
        if not self.is_closed:
            self._error = RunStopped(reason) if isinstance(reason, Failure) else reason
            self.is_closed = True
        self._changed.set()
        return asyncio.CancelledError()

    # The methods that the run's event loop calls

    def timer(self, seconds: float, *, is_sleep: bool) -> Coroutine[Any, Any, None]:
        """Return a coroutine that sleeps for a timer of asyncio."""
        wait_ms = None  # a timer beyond the longest duration never fires
        if 1000 * seconds <= DURATION_MS_MAX:
            wait_ms = math.ceil(round(1000 * seconds, 3))  # a floating-point error must not add a millisecond
        operation = self.operation("timer", "asyncio", is_sleep, variant=wait_ms or 0)
        if is_sleep:
            self.note_sleep(operation, wait_ms or 0)

        async def sleep() -> None:
            begun = await self.record(operation, Kind.SLEEP, lambda: {"wait_ms": wait_ms}, is_wait=True)
            ended = await self.wait(operation, begun, "timer" if is_sleep else "timeout")
            if not operation.is_handling_error:
                operation.branch.last_timer_entries = [begun.number, ended.number]

        return sleep()

    def refuse_io(self, what: str) -> BaseException:
        """Fail the run for I/O outside a step. `what` describes the I/O, and may already name its line."""
        line = self.loop.branches.current().calling_line()
        where = "" if " at " in what else f" at {line}"
        return self.stop(Failure(f"the workflow's function {what}{where}; do I/O in a step", is_final=True))

    def allow_io(self, what: str = "") -> None:
        """Admit I/O outside a step, or raise if this run may do none. If `what` names a call, warn once per line."""
        if not self.journal.store.allows_io or self.is_closed:
            raise self.stop(UNDECIDED)
        if not what:
            return

        line = self.loop.branches.current().calling_line()
        if line not in self._io_sites:
            self._io_sites.add(line)
            log.warning(
                "workflow does I/O outside a step; each replay repeats it",
                task=self.journal.store.id,
                call=what,
                line=line,
            )

    def wake(self) -> None:
        self._changed.set()

    def _offer(self, slot: str) -> None:
        self.deliveries.offer(slot)
        # A step that writes an entry is about to end, and `_action_ended` wakes the run then.
        if asyncio.current_task() not in self._actions.steps.running:
            self._changed.set()

    def _action_ended(self, error: BaseException | None) -> None:
        if error is not None:
            self.stop(error)
        self._changed.set()

    def _branch_raises(self, branch: Branch, error: Exception) -> asyncio.Future[None] | None:
        """Note that a branch is about to raise. A subclass may return a future for which it must wait first."""
        branch.has_failed_before = self.is_replaying
        self.causes.blame_timer(error, branch.last_timer_entries)
        return None

    # The attempt

    def enter_attempt(self, attempt: Attempt) -> None:
        """Go on in a new attempt, after `Journal.load_more`."""
        # In all branches, `current()` still returns the first attempt's object, so that object takes on the new state.
        self._attempt.__dict__ = vars(attempt)
        self._expect_more()
        self.step_failures.clear()
        self.loop.branches.attempt_context = copy_context()

    async def advance(self) -> Suspension | None:
        """Run the function until it has finished, or can be suspended. Raises `RunStopped`."""
        actions = self._actions
        while True:
            await self._deliver_all()
            if not self.is_finished:
                self._start_actions()
            if not (actions.steps.running or actions.writes.running):
                if self.is_finished:
                    return None
                if self._is_handing_over or not self._may_wake_without_entry:
                    return self._suspension()
            await self._wait()

    @property
    def _may_wake_without_entry(self) -> bool:
        """Whether a branch may go on without an entry, because it polls or awaits a foreign thread."""
        return self.loop.is_busy or bool(self.loop.branches.awaiting_untracked)

    @property
    def _is_handing_over(self) -> bool:
        """Whether the worker is stopping, and leaves the next steps to another one."""
        return bool(self._actions.steps.ready) and self.journal.store.is_stopping()

    @property
    def is_finished(self) -> bool:
        """Whether the function has ended, and its remaining branches are only waiting."""
        return self.root.done() and len(self.deliveries.requests) == self.deliveries.wait_count

    async def _deliver_all(self) -> None:
        """Let the branches run and deliver entries, until they are blocked and no entry is requested."""
        for delivered in count(1):
            await self._run_branches()
            if not await self._deliver_next():
                break
            if delivered % DELIVERIES_MAX == 0:
                await asyncio.sleep(0)
        if self._actions.next_due_ms() and not self.journal.store.is_dry:
            self._actions.advance_to(self.journal.clock.now_ms())

    async def _run_branches(self) -> None:
        """Let the branches run until they are blocked, or are assumed to be in a polling loop."""
        loop = self.loop
        while True:
            self._changed.clear()
            loop.run_ready()
            if self._error is not None:
                raise self._error
            if not self._has_polled:
                self._busy_rounds = self._busy_rounds + 1 if loop.is_busy else 0
                self._has_polled = self._busy_rounds >= BUSY_ROUNDS
            may_block_soon = self._busy_rounds > 0 and not self._has_polled
            if may_block_soon:
                await asyncio.sleep(0)
            elif loop.host_calls:
                await loop.finish_host_call()
            else:
                break
        if self._may_wake_without_entry:
            self.is_repeatable = False

    def _deliver(self) -> None:
        """Deliver the oldest entry, which advances the loop's time."""
        entry = self.deliveries.deliver()
        if self._origin_ms is None and entry.key:  # a signal has no key, and may be older than the run's start
            self._origin_ms = entry.time_ms - entry.took_ms
        if self._origin_ms is not None:
            self.loop.seconds = max(self.loop.seconds, (entry.time_ms - self._origin_ms) / 1000)

    def _may_start(self, request: EntryRequest) -> bool:
        if not request.is_effect:
            return True
        if request.operation.is_handling_error and self._actions.interrupted:
            return False  # compensation must not overtake an interrupted step that is still running
        return not self.journal.store.is_stopping()

    async def _wait(self) -> None:
        """Wait until something has changed, an action is due, or it is time to look for new entries."""
        if self.loop.is_busy:
            seconds = SPIN_SECONDS
        elif self.deliveries.wait_count:
            seconds = POLL_SECONDS
        else:
            seconds = CANCEL_POLLS * POLL_SECONDS
        if due_ms := self._actions.next_due_ms():
            seconds = min(seconds, (due_ms - self.journal.clock.now_ms()) / 1000)
        if not await self._wait_for_change(max(seconds, 0.001)):
            await self.journal.refresh()

    async def _wait_for_change(self, seconds: float) -> bool:
        """Wait until something wakes the run. Returns False if the time has run out first."""
        try:
            async with asyncio.timeout(seconds):
                return await self._changed.wait()
        except TimeoutError:
            return False

    def _suspension(self) -> Suspension:
        """Return what the run waits for. Raises `RunStopped` if nothing could ever wake it."""
        suspension = partial(Suspension, seen=self.journal.last_number, received_signals=self.journal.received_signals)
        if self._is_handing_over:
            return suspension(until_ms=DUE_AT_ONCE_MS, reason="another worker")
        if not self.deliveries.requests:
            lines = sorted({branch.blocked_line() for branch in self.loop.branches.live})
            problem = f"the workflow is blocked at {', '.join(lines[:5])}, and no step, timer or signal can wake it"
            raise RunStopped(Failure(f"{problem}; do I/O, and take locks that runs share, in a step", is_final=True))
        reason = "; ".join(islice(self.deliveries.reasons, REASONS_MAX))
        return suspension(until_ms=self._actions.next_due_ms(), reason=reason[:1000])

    async def close(self) -> None:
        """Interrupt what is still running. From now on, each operation raises `CancelledError` and does nothing."""
        self.is_closed = True
        running = [task for task in (*self._actions.steps.running, *self._actions.writes.running) if task.cancel()]
        for request in self.deliveries.requests:
            request.interrupt = None
            request.cancel()

        may_take_time = running or self.loop.branches.live
        time_limit = asyncio.timeout(CLOSE_SECONDS) if may_take_time else nullcontext()
        try:
            with suppress(TimeoutError):
                async with time_limit:
                    await self._cancel_branches()
                    if running:
                        await asyncio.wait(running)
        finally:
            self.loop.close()

    async def _cancel_branches(self) -> None:
        loop = self.loop
        for _ in range(CLOSE_ROUNDS):
            loop.cancel_all()
            loop.run_ready()
            while loop.host_calls:
                await loop.finish_host_call()
                loop.run_ready()
            if not loop.branches.live:
                return

    def release(self) -> None:
        """Break the cycles of a closed run whose function has returned, which would keep the garbage collector busy."""
        if not (self.loop.branches.live or self._actions.steps.running or self._actions.writes.running):
            self.loop.branches.root = None
            del self.journal, self.replay, self.loop, self.deliveries, self.root, self._actions
