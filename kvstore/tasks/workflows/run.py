"""One attempt of a run: it connects the operations of the workflow's function with the entries of the journal.

An operation *wants* an entry, and may have an *action* that writes it. One loop does the following, in this order:

1. It delivers the oldest entry that is wanted. So concurrent branches see the same order of events in every replay.
2. If there is none, it starts the actions. So a replay does not start a step that had lost a race.
3. If no action is running either, and all branches wait for the journal, it suspends the run.

asyncio does not tell when a branch has got as far as it can. So with several branches, the loop first lets the event
loop turn until no branch has moved for a while.
"""

import asyncio
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final, TypeAlias, final

from kvstore.common.task_rules import is_record
from kvstore.pb.tasks_pb2 import JournalEntry, Suspension
from kvstore.tasks.workflows.branches import active, is_handling, track_branches, waits_outside
from kvstore.tasks.workflows.errors import Cancelled
from kvstore.tasks.workflows.identity import digest
from kvstore.tasks.workflows.journal import Journal, Kind

Action: TypeAlias = Callable[[], Coroutine[Any, Any, object]]

ACTIONS_MAX: Final = 100  # the steps of a run that are in progress at the same time; further ones wait
QUIET_TURNS: Final = 10  # turns of the event loop after which the branches count as blocked
POLL_SECONDS: Final = 0.5  # how often to look for signals while one branch waits and another one runs a step
CLOSE_SECONDS: Final = 2.0  # the time that an interrupted function has to return

# The number of the last entry of `Journal.backlog` that this branch, or the one that started it, has come to.
position: ContextVar[int] = ContextVar("kvstore workflow position", default=0)


def in_workflow() -> bool:
    """Return whether the caller is part of a workflow's function. In a step, it is not."""
    return active.get() is not None


def current_run() -> "Run":
    run: Run | None = active.get()
    if run is None:
        raise LookupError("this works only in a function with @app.workflow, and not in its steps or in other threads")
    return run


@dataclass(eq=False, slots=True)
class Want:
    """An operation's request for the next entry of one of its slots."""

    slots: tuple[str, ...]  # the first is the operation's key
    action: Action | None = None
    due_ms: int = 0  # the log time before which the action does not start, and after which no signal is accepted
    reason: str = ""  # what the operation waits for, if it may have to wait without a worker
    is_step: bool = True  # the run does not finish before the operation has
    is_shielded: bool = False  # a request to cancel the run waits for the operation
    future: "asyncio.Future[JournalEntry]" = field(default_factory=asyncio.Future)
    context: Context = field(default_factory=copy_context)
    task: "asyncio.Task[object] | None" = None


@final
class Run:
    def __init__(self, journal: Journal, function: Any) -> None:
        self.journal = journal
        self.outer_error = sys.exception()  # what the caller of the event loop is handling
        self.function = function  # the WorkflowFunction
        self.step_functions: dict[str, object] = {}  # by the digest of a step's name and arguments
        self.value_owners: dict[tuple[str, str], Any] = {}  # by kind and name of a value: the branch that uses it
        self.branch_errors: list[BaseException] = []  # those of the branches that have outlived the function
        self.thread_turn = asyncio.Lock()  # lets the branches of an ordinary function run one at a time
        self._threads = 0  # the branches that run in a thread, or wait for `thread_turn`
        self._counts: Counter[str] = Counter()
        self._wants: dict[Want, None] = {}
        self._listeners: dict[str, dict[Want, None]] = defaultdict(dict)  # by slot
        self._offers: list[tuple[int, str]] = []  # a heap of the entries that may be wanted: (number, slot)
        self._ready: deque[Want] = deque()  # those whose action is due
        self._timed: list[tuple[int, int, Want]] = []  # a heap of those whose action is not due yet
        self._order = count()
        self._actions: set[asyncio.Task[object]] = set()
        self.causes: dict[int, tuple[BaseException, list[int]]] = {}  # by id: see `caused_by`
        self._moves = 0  # how often a branch has begun or left an operation, or has finished
        self._changed = asyncio.Event()
        self._root: asyncio.Task[Any]  # runs the function, from `drive` on
        self._has_branches = False  # the function has started a task
        self._branches: set[asyncio.Task[Any]] = set()  # the root, and the tasks that the function has started
        self._is_cancel_raised = False
        self.has_seen_cancel = False  # `Cancelled` was raised before the function had finished
        self._is_closed = False
        self._error: BaseException | None = None
        journal.on_entry = self._offer

    # For the operations

    def key(self, *identity: object) -> str:
        """Return the key of an operation: a digest of what identifies it, and a counter among equal operations."""
        found = digest(self.journal.continued.number, *identity)
        self._counts[found] += 1
        return f"{found}.{self._counts[found]}"

    async def receive(self, want: Want) -> JournalEntry:
        """Wait for an entry. Raises `Cancelled` if the run is cancelled first."""
        # Right after a `throw` into a coroutine, `sys.exception` does not see the handlers of its callers.
        # The pause also keeps a function that catches everything in a loop from blocking the event loop.
        await asyncio.sleep(0)
        if self._is_closed:
            raise asyncio.CancelledError
        want.is_shielded = is_handling()
        self._wants[want] = None
        for slot in want.slots:
            self._listeners[slot][want] = None
            self._offer(slot)
        if want.action is not None and want.due_ms:
            heappush(self._timed, (want.due_ms, next(self._order), want))
        elif want.action is not None:
            self._ready.append(want)
        self._moves += 1
        try:
            return await want.future
        finally:
            self._forget(want)
            position.set(self.journal.backlog.pop(want.slots[0], position.get()))

    def is_behind(self, context: Context) -> bool:
        """Whether earlier attempts have come further than the branch with this context."""
        return next(reversed(self.journal.backlog.values()), 0) > context.get(position, 0)

    async def record(self, key: str, entry: Callable[[], JournalEntry], *slots: str) -> JournalEntry:
        """Return the next entry with this key or in these slots. If there is none, write the one that `entry` makes."""

        async def write() -> None:
            made = entry()
            made.key = key
            await self.journal.write(made)

        return await self.receive(Want((key, *slots), write))

    def caused_by(self, error: Exception, numbers: list[int]) -> Exception:
        """Note that the error comes from these entries. If it fails the run, resuming the run forgets them."""
        self.causes[id(error)] = error, numbers
        return error

    def stop(self, error: BaseException) -> asyncio.CancelledError:
        """End the attempt with an error that the function must not handle. The caller raises the returned exception."""
        self._error, self._is_closed = self._error or error, True
        self._changed.set()
        return asyncio.CancelledError()

    async def in_thread(self, turn: Callable[[], Awaitable[Any]]) -> Any:
        """Let a branch run in its thread. Nothing is delivered in the meantime."""
        self._threads += 1
        try:
            async with self.thread_turn:
                return await turn()
        finally:
            self._threads -= 1
            self._moved()

    def add_branch(self, task: "asyncio.Task[Any]") -> None:
        def finished(_: object) -> None:
            self._branches.discard(task)
            if not task.cancelled() and (error := task.exception()) is not None and self._root.done():
                self.branch_errors.append(error)
            self._moved()

        self._has_branches |= bool(self._branches)
        self._branches.add(task)
        task.add_done_callback(finished)

    def _moved(self) -> None:
        self._moves += 1
        self._changed.set()

    # The loop

    async def drive(self, body: Coroutine[Any, Any, Any]) -> "Suspension | asyncio.Task[Any]":
        """Run the function until it has finished, and return its task, or until it can be suspended."""
        context = copy_context()
        context.run(active.set, self)
        track_branches(asyncio.get_running_loop())
        root = self._root = asyncio.create_task(body, context=context)
        try:
            while not await self._advance(root):
                pass
            return root if root.done() and not any(want.is_step for want in self._wants) else self._suspension()
        finally:
            await self._close()

    async def _advance(self, root: "asyncio.Task[Any]") -> bool:
        """Do what can be done now, or wait for a change. Returns True if nothing is left to do in this attempt."""
        if self._has_branches:
            await self._settle()
        if self._error is not None:
            raise self._error
        self._changed.clear()
        if not self._threads:
            if self._deliver():
                return False
            self._start_actions()
            if not self._actions and (root.done() or (self._wants and not any(map(waits_outside, self._branches)))):
                return True
        await self._wait()
        return False

    async def _settle(self) -> None:
        moves = -1
        while moves != self._moves:
            moves = self._moves
            for _ in range(QUIET_TURNS):
                await asyncio.sleep(0)

    async def _wait(self) -> None:
        if not self._wants or (self._actions and not self._has_branches):
            await self._changed.wait()
            return
        is_timed = self._timed and not self._must_cancel()
        seconds = min(POLL_SECONDS, (self._timed[0][0] - self.journal.now_ms) / 1000) if is_timed else POLL_SECONDS
        with suppress(TimeoutError):
            async with asyncio.timeout(max(seconds, 0.001)):
                await self._changed.wait()
                return
        if any(not want.is_step for want in self._wants):
            await self.journal.refresh()

    def _offer(self, slot: str) -> None:
        if (entries := self.journal.unclaimed.get(slot)) and self._listeners.get(slot):
            heappush(self._offers, (entries[0].number, slot))
        self._changed.set()

    def _forget(self, want: Want) -> None:
        if want in self._wants:
            del self._wants[want]
            for slot in want.slots:
                del self._listeners[slot][want]
            if want.task is not None and want.future.cancelled():
                want.task.cancel()
            self._moved()

    def _receiver(self, number: int, slot: str) -> Want | None:
        entries, requests = self.journal.unclaimed[slot], [] if self._is_cancel_raised else self.journal.cancel_requests
        # What arrives after a request to cancel must not overtake it: it may be the end of a child that was cancelled.
        # And a signal must not go to a branch that the function has left behind.
        is_late = (bool(requests) and requests[0] < number) or self._root.done()
        if entries and (entry := entries[0]).number == number and (is_record(entry) or not is_late):
            for want in self._listeners[slot]:
                if not (want.future.done() or (entry.kind == Kind.SIGNAL and 0 < want.due_ms < entry.time_ms)):
                    return want
        return None

    def _deliver(self) -> bool:
        """Deliver the oldest entry that is wanted, if there is one."""
        want, offers, cancelling = None, self._offers, self.journal.cancelling
        while offers and (want := self._receiver(*offers[0])) is None:
            heappop(offers)
        is_due = cancelling and not self._is_cancel_raised and (want is None or cancelling < offers[0][0])
        if is_due and self._wants and self._may_cancel():
            self._raise_cancelled()
            return True
        if want is None:
            return False
        _, slot = heappop(offers)
        want.future.set_result(self.journal.unclaimed[slot].popleft())
        self._forget(want)
        self._offer(slot)
        return True

    def _start_actions(self) -> None:
        if self._must_cancel():
            if not self._actions and self._wants:
                self._start(self._begin_cancelling, copy_context())
            return
        now_ms = self.journal.now_ms if self._timed else 0
        while self._timed and (self._timed[0][0] <= now_ms or self._timed[0][2].future.done()):
            self._ready.append(heappop(self._timed)[2])
        while self._ready and len(self._actions) < ACTIONS_MAX:
            want = self._ready.popleft()
            if want.action is not None and not want.future.done() and self._may_start(want):
                want.task = self._start(want.action, want.context)

    def _start(self, action: Action, context: Context) -> "asyncio.Task[object]":
        def finished(task: "asyncio.Task[object]") -> None:
            self._actions.discard(task)
            self._changed.set()
            if not task.cancelled() and (error := task.exception()) is not None:
                self.stop(error)

        context.run(active.set, None)  # an action is no part of the function
        task = asyncio.create_task(action(), context=context)
        task.add_done_callback(finished)
        self._actions.add(task)
        return task

    def _suspension(self) -> Suspension:
        reasons = dict.fromkeys([want.reason for want in self._wants if want.reason])
        due = [want.due_ms for want in self._wants if want.due_ms and self._may_start(want)]
        return Suspension(seen=self.journal.seen, until_ms=min(due, default=0), reason="; ".join(reasons)[:1000])

    async def _close(self) -> None:
        """Interrupt what is still running. From now on, each operation raises `CancelledError` and does nothing."""
        self._is_closed = True
        for want in self._wants:
            want.future.cancel()
        if running := [task for task in (*self._branches, *self._actions) if task.cancel()]:
            await asyncio.wait(running, timeout=CLOSE_SECONDS)

    # Cancellation. It waits for the steps that are running, so that the function knows what it has to compensate.

    def _must_cancel(self) -> bool:
        return bool(self.journal.cancel_requests) and not self._is_cancel_raised and self._may_cancel()

    def _may_cancel(self) -> bool:
        return not any(map(self._goes_first, self._wants))

    def _may_start(self, want: Want) -> bool:
        return not self.journal.cancel_requests or self._is_cancel_raised or self._goes_first(want)

    def _goes_first(self, want: Want) -> bool:
        """Steps that compensate for a failure go first. So do those that new code runs before the recorded ones."""
        return want.is_step and (want.is_shielded or (not want.due_ms and self.is_behind(want.context)))

    async def _begin_cancelling(self) -> None:
        journal, slots = self.journal, asyncio.Semaphore(ACTIONS_MAX)

        async def cancel(id_: str) -> None:
            async with slots:
                await journal.store.cancel_child(id_)

        await asyncio.gather(*map(cancel, journal.children.values()))
        await journal.write(JournalEntry(kind=Kind.CANCELLING, key="cancelling"))

    def _raise_cancelled(self) -> None:
        self._is_cancel_raised, self.has_seen_cancel = True, not self._root.done()
        numbers = [*self.journal.cancel_requests, self.journal.cancelling]
        for want in list(self._wants):
            if not want.future.done():
                want.future.set_exception(self.caused_by(Cancelled(self.journal.store.id), numbers))
            self._forget(want)
