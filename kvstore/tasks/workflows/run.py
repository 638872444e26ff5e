"""One execution of a workflow's function in a worker's memory, and the methods with which it uses its journal.

An *operation* is one call of a step, a child, a sleep or a wait. For example, `await step(charge)` does this:

    operation = run.begin_operation("step", "charge", identity=...)    # finds the key of its journal entries
    entry = await run.receive(EntryRequest(operation, action))         # blocks until an entry is delivered

A scheduler (engine/scheduler.py) delivers the entry. If the journal has none, it first starts the *action*, which calls
`charge` and writes the entry. The function and its asyncio tasks, the *branches*, have an event loop of their own.

An operation's first entry is its *record*. A later attempt *replays* the function, and answers its calls from the
journal. To detect changed code, each new entry gets a *stamp* with a hash of the run's state, which later replays must
reach too. A deliberate change must be guarded with `patched()`.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import Any, Final, final

from kvstore.client import txn
from kvstore.pb.tasks_pb2 import CANCELLED, WAITING, JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt, current
from kvstore.tasks.workflows.engine import lenient
from kvstore.tasks.workflows.engine.actions import Actions
from kvstore.tasks.workflows.engine.arguments import value_hashes
from kvstore.tasks.workflows.engine.cancellation import ChildCanceller
from kvstore.tasks.workflows.engine.causes import Causes, ReturnedStep
from kvstore.tasks.workflows.engine.closing import record_steps, shut_down
from kvstore.tasks.workflows.engine.deliveries import Deliveries
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import Operation, Replay
from kvstore.tasks.workflows.engine.stamps import Stamp
from kvstore.tasks.workflows.engine.unverified import UnverifiedPast
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.identity import Arguments
from kvstore.tasks.workflows.journal.entries import PATCH_APPLIED, PATCH_RETIRED, PATCH_SKIPPED, Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.loop.branches import Branch, Branches
from kvstore.tasks.workflows.loop.context import active, is_handling_error
from kvstore.tasks.workflows.loop.event_loop import RunLoop
from kvstore.tasks.workflows.loop.io_guard import IoGuard
from kvstore.tasks.workflows.loop.spinning import SPIN_SECONDS, SpinDetector

POLL_SECONDS: Final = 0.5  # how often to look for signals while one branch waits and another one runs a step
CANCEL_POLLS: Final = 2  # while only steps are running, check for a cancellation every CANCEL_POLLS * POLL_SECONDS


def in_workflow() -> bool:
    """Return whether the caller is part of a workflow's function. In a step, it is not."""
    return active.get() is not None


def current_run() -> Run:
    run: Run | None = active.get()
    if run is None:
        raise LookupError("this works only in a function with @app.workflow, and not in its steps or in other threads")
    return run


def _stop_for_changed_data(error: Exception) -> None:
    """Keep the error from the workflow's handlers, which would undo work that is good."""
    if in_workflow():
        raise current_run().stop(Failure.of(error)) from None


@final
class Run:
    """The state of a workflow's function and of its operations.

    body: calls the workflow's function.
    begin_timer: starts a durable timer for asyncio (engine/timers.py).
    """

    def __init__(
        self,
        journal: Journal,
        function: Any,
        body: Callable[[], Coroutine[Any, Any, Any]],
        begin_timer: Callable[[Run, float, bool], Coroutine[Any, Any, None]],
    ) -> None:
        self.journal = journal
        self.function = function  # the WorkflowFunction
        self.attempt = current()

        # What the operations have noted
        self.step_functions: dict[str, object] = {}  # by the digest of a step's name and arguments
        self.step_failures: dict[str, Failure] = {}  # by key: the failures of steps that await a retry
        self.status_number = 0  # the number of the entry that holds the run's status, or 0
        self.causes = Causes()
        self.note_lock = asyncio.Lock()  # notes share a key, so the cluster would take a concurrent one for a repeat

        # What the scheduler works with
        self.changed = asyncio.Event()  # wakes the scheduler
        self.loop = self._new_loop(partial(begin_timer, self))
        self.actions = Actions(self._action_ended)
        self.replay = Replay(journal)
        self.noted_keys = self.replay.noted_keys  # an abandoned thread may look at these after `release`
        self.deliveries = Deliveries(journal, self.replay)
        self.stamp = Stamp()  # the run's state at the last moment at which nothing was left to deliver
        self.unverified_past = UnverifiedPast(journal, self.deliveries)  # for entries that have no fingerprint
        self.child_canceller = ChildCanceller(self.actions)
        self.spin_detector = SpinDetector()
        self.is_repeatable = True  # only entries have woken the branches, so a replay sees the same order of events

        # How the run ends
        self.is_cancelled = False  # a client's cancellation has been delivered
        self.is_root_cancelled = False  # that happened before the function had ended
        self.is_closed = False
        self.is_handing_over = False  # it has been refused, and another worker must not overtake its interrupted steps
        self.stop_error: BaseException | None = None  # what the scheduler raises after `stop`

        self.replay.load_records()
        journal.on_entry = self._entry_added

        context = copy_context()
        context.run(active.set, self)
        context.run(txn._on_changed_data.set, _stop_for_changed_data)
        self.root = self.loop.create_task(body(), context=context)  # the branch of the function itself

    def _new_loop(self, begin_timer: Callable[[float, bool], Coroutine[Any, Any, None]]) -> RunLoop:
        branches = Branches(self.stop, self.journal.store.id, self.journal.index.first_number_by_branch)
        branches.on_error = self._branch_raises
        io_guard = IoGuard(self, branches)
        return RunLoop(branches, io_guard, begin_timer, wake_host=self.changed.set)  # type: ignore[abstract]

    @property
    def is_replaying(self) -> bool:
        """Whether the function repeats what an earlier attempt has done, or can have no effect anyway."""
        if self.is_closed or self.journal.store.is_dry:
            return True
        last_handled_by_earlier_attempts = self.journal.past.acted_until  # an entry's number
        return self.replay.last_delivered <= last_handled_by_earlier_attempts

    @property
    def has_come_further(self) -> bool:
        """Whether the journal shows that an earlier attempt has passed this point."""
        return self.replay.is_in_past or lenient.has_passed(self.journal, self.replay.last_delivered)

    @property
    def poll_seconds(self) -> float:
        """How long the run may stay idle before it must look for new entries."""
        if self.loop.is_busy:
            return SPIN_SECONDS
        if self.deliveries.wait_count:
            return POLL_SECONDS
        return CANCEL_POLLS * POLL_SECONDS

    # For operations

    def key(self, *identity: object) -> str:
        """Return a new key that is the same in every replay, without writing an entry. Integrations use it for ids."""
        return self.replay.allocate_key(self.replay.identity(*identity))

    def begin_operation(self, kind: str, name: str, *, identity: Sequence[object] = (), variant: int = 0) -> Operation:
        """Begin an operation.

        name: what the journal shows.
        identity: the values that make its key, together with `kind`.
        variant: tells apart the calls of a branch that have the same identity, such as timers by their duration.
        """
        return self._begin(kind, name, self.replay.identity(kind, *identity), variant)

    def begin_call(self, kind: str, name: str, identity: Sequence[object], arguments: Arguments) -> Operation:
        """Begin a step or a child, which finds its record even if the default of a field has changed."""
        digest = self.replay.identity(kind, *identity)
        hashes = value_hashes(kind, name, arguments)
        operation = self._begin(kind, name, self.replay.recorded_identity(digest, hashes[0]))
        operation.arguments = arguments
        operation.value_hashes = hashes
        return operation

    def _begin(self, kind: str, name: str, digest: str, variant: int = 0) -> Operation:
        """digest: the same for all equal calls."""
        if asyncio.get_running_loop() is not self.loop:
            raise LookupError("this works only on the event loop on which the workflow's function was started")
        branch = self.loop.branches.current()
        call_hash = branch.next_id(digest, variant)  # unique to this call, and the same in every replay
        operation = Operation(kind, name, digest, branch, call_hash)
        self.replay.begin(operation)  # finds the key of its entries by that hash, or allocates a new key
        return operation

    def make_entry(self, operation: Operation, kind: JournalEntry.Kind.ValueType, **fields: Any) -> JournalEntry:
        """Make an entry of an operation, and stamp it with the run's state."""
        entry = JournalEntry(kind=kind, key=operation.key, name=operation.name, **fields)
        entry.branch = operation.branch.id
        entry.call = operation.call_hash
        if kind in (Kind.STEP, Kind.CHILD) and self.is_cancelled:
            # Mark the call itself as compensation, because a run that is stopped by force gets no FAILED entry.
            entry.compensated_from = self.journal.index.cancelling_at

        # If the run fails and is resumed, these two tell whether the call must be repeated. `called_after` is the
        # number of the newest entry that had been delivered at the call.
        stamp = self.stamp._replace(
            called_after=operation.called_after, is_handling_error=int(operation.is_handling_error)
        )
        entry.numbers.extend(stamp.numbers())
        entry.numbers.extend(operation.value_hashes)
        return entry

    async def receive(self, request: EntryRequest) -> JournalEntry:
        """Wait until the scheduler delivers an entry to the request."""
        operation = request.operation
        if self._must_yield_first(operation):
            await asyncio.sleep(0)
            if self.is_closed:
                raise asyncio.CancelledError

        operation.is_handling_error = is_handling_error()
        if operation.kind == "step":
            request.interrupt = self._interrupt

        self.deliveries.add(request)
        self.actions.add(request)
        try:
            return await request
        finally:
            self.deliveries.remove(request)
            self.actions.remove(request)

    def note_effect(self, operation: Operation, entry: JournalEntry) -> None:
        """Note that a step has ended or a child has started, which may turn out to be compensation."""
        is_root = operation.branch is self.root
        is_child = operation.kind == "child"
        self.causes.note_return(ReturnedStep(entry.number, operation.is_handling_error, is_root, is_child))

    def _must_yield_first(self, operation: Operation) -> bool:
        """Whether an operation must yield to the event loop once before it begins to wait."""
        if self.is_closed:  # a function that catches every exception in a loop must not block the event loop
            return True
        # After a `throw` into a coroutine, Python hides its callers' `except` blocks until it has yielded once.
        # `receive` needs to see them, for `is_handling_error()`.
        return operation.branch.proxy.was_thrown_into

    async def record(
        self,
        operation: Operation,
        kind: JournalEntry.Kind.ValueType,
        make_fields: Callable[[], dict[str, Any]] = dict,
        **request_options: Any,
    ) -> JournalEntry:
        """Return the operation's next entry. If the journal has none, write one, by default without further fields."""

        def write() -> Coroutine[Any, Any, bool]:
            entry = self.make_entry(operation, kind, **make_fields())
            return self.journal.write(entry)

        return await self.receive(EntryRequest(operation, write, **request_options))

    async def patched(self, name: str, *, retired: bool) -> bool:
        """Return whether the run takes the new code path of `if await patched(name): ... else: ...`.

        1. If the journal has an answer for this call, that answer holds.
        2. Otherwise, if the run has passed this point before, it did so with the old code. The answer is False.
        3. Otherwise the run is here for the first time. The answer is True, and is recorded for later replays.

        With `retired`, the old code path has been deleted, so the answer is True in all three cases.
        This never blocks, so that adding or removing the call cannot change the order of the run's asyncio tasks.
        """
        operation = self.begin_operation("patch", name, identity=[name])
        if operation.has_record:
            record = self.journal.undelivered[operation.key].popleft()
            return retired or record.data != PATCH_SKIPPED
        if self.has_come_further:
            return retired

        operation.is_handling_error = is_handling_error()  # for the stamp; other operations set it as they wait
        # Even a retired patch is recorded: during a deploy, a worker that still has both paths may replay the run.
        answer = PATCH_RETIRED if retired else PATCH_APPLIED
        entry = self.make_entry(operation, Kind.PATCH, data=answer)
        self.loop.on_host(partial(self._write_patch, entry))  # the worker's loop writes it before the next delivery
        return True

    async def _write_patch(self, entry: JournalEntry) -> None:
        if self.is_closed:
            return
        try:
            await self.journal.write(entry)
        except Exception as error:
            self.stop(error)

    def _interrupt(self, request: EntryRequest) -> None:
        """Cancel a step, and record that once it has ended, unless it has an entry by then.

        The entry fixes the order of events for later replays, and keeps the step from committing late.
        """

        async def write_interruption() -> None:
            operation = request.operation
            if request.done() or self.journal.undelivered[operation.key]:
                return
            entry = self.make_entry(operation, Kind.RETRY, state=CANCELLED, error="the step was interrupted", wait_ms=0)
            await self.journal.write(entry)

        self.actions.interrupt(request, write_interruption)

    def stop(self, reason: Failure | BaseException) -> BaseException:
        """End the attempt, and return a `CancelledError` for the caller to raise. The function never sees `reason`."""
        if isinstance(reason, Failure) and reason.is_final and self.replay.is_in_past:
            reason = replace(reason, is_astray=True)  # other code has come further
        if not self.is_closed:
            self.stop_error = RunStopped(reason) if isinstance(reason, Failure) else reason
            self.is_closed = True
            self.is_handing_over = isinstance(reason, Failure) and reason.is_astray
        self.changed.set()
        return asyncio.CancelledError()

    # Callbacks from the journal, the actions and the branches

    def _entry_added(self, slot: str) -> None:
        """Called by the journal with the name of the queue in which a new entry awaits its delivery."""
        self.deliveries.offer(slot)
        # A step that writes an entry is about to end, and `_action_ended` wakes the run then.
        if asyncio.current_task() not in self.actions.steps.running:
            self.changed.set()

    def _action_ended(self, error: BaseException | None) -> None:
        if error is not None:
            self.stop(error)
        self.changed.set()

    def _branch_raises(self, branch: Branch, error: Exception) -> None:
        branch.has_failed_before = self.is_replaying  # keeps asyncio from logging the error in every replay
        # If this is a `TimeoutError` that fails the run, resuming the run must restart the timer that caused it.
        self.causes.blame_timer(error, branch.last_timer_entries)

    # The life cycle

    def enter_attempt(self, attempt: Attempt) -> None:
        """Go on in a new attempt, after `Journal.load_more`."""
        # In all branches, `current()` still returns the first attempt's object, so that object takes on the new state.
        self.attempt.__dict__ = vars(attempt)
        self.stamp = Stamp()  # another worker may have advanced the run since the last stamp was taken
        self.replay.load_records()
        self.step_failures.clear()
        self.loop.branches.attempt_context = copy_context()

    async def close(self) -> None:
        """Interrupt what is still running. From now on, each operation raises `CancelledError` and does nothing."""
        self.is_closed = True
        self.attempt._leftovers += tuple(self.actions.steps.running)
        left_steps = self._entries_of_left_steps()  # first, since their stamps must not show the run's teardown
        try:
            if self.is_handing_over:
                await self.actions.end_steps()
        finally:
            self.is_handing_over = False
            await shut_down(self.loop, self.actions, self.deliveries.requests)
            if left_steps:
                await record_steps(self.journal, left_steps)

    def _entries_of_left_steps(self) -> list[JournalEntry]:
        """Return an entry for each running step that this worker leaves to another one.

        Without it, that worker would take the step for not reached, and new code could call it under another key.
        The state is not CANCELLED, which says that the function has interrupted the step, and must do so in a replay.
        """
        running = [request for request in self.deliveries.requests if request.is_running_step]
        if not running or not (self.is_handing_over or self.journal.store.is_stopping()):
            return []
        now = asyncio.get_running_loop().time()
        make = partial(self.make_entry, kind=Kind.RETRY, state=WAITING, error="the worker has left the run", wait_ms=0)
        return [make(request.operation, took_ms=round(1000 * (now - request.started_at))) for request in running]

    def release(self) -> None:
        """Break the cycles of a closed run whose function has returned, which would keep the garbage collector busy."""
        if self.loop.branches.live or self.actions.is_any_running:
            return
        self.loop.branches.root = None
        del self.journal, self.replay, self.loop, self.deliveries, self.root, self.actions
        del self.unverified_past, self.child_canceller
