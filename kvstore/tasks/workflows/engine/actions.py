"""Runs the actions of a run on the worker's event loop: its steps, and the writes of its other entries.

An operation requests a journal entry, and the request's *action* is the coroutine that writes that entry. An
action is *timed* until it is due, then *ready*, and then runs as an asyncio task.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from heapq import heappop, heappush
from itertools import count
from typing import Final, final

from kvstore.tasks.workflows.engine.entry_request import Action, EntryRequest
from kvstore.tasks.workflows.loop.context import active, switch_attempt_context

# The maximum number of steps that a run has in progress at once. Further steps wait for their turn.
ACTIONS_MAX: Final = 100


@final
class Lane:
    """A queue of actions, of which at most ACTIONS_MAX run at once."""

    def __init__(self) -> None:
        self.ready: OrderedDict[EntryRequest, None] = OrderedDict()  # an ordered set, with the oldest request first
        self.running: set[asyncio.Task[object]] = set()

    def add(self, request: EntryRequest) -> None:
        self.ready[request] = None

    def take(self, may_start: Callable[[EntryRequest], bool]) -> list[EntryRequest]:
        """Remove and return the ready requests that may start, as far as there is room."""
        taken: list[EntryRequest] = []
        for request in self.ready:
            if len(self.running) + len(taken) >= ACTIONS_MAX:
                break
            if may_start(request):
                taken.append(request)
        for request in taken:
            del self.ready[request]
        return taken


@final
class Actions:
    """The timed, ready and running actions of a run. There are two lanes, so that steps cannot hold up a timer."""

    def __init__(self, on_end: Callable[[BaseException | None], None]) -> None:
        """on_end: called when an action has ended, with its exception."""
        self._on_end = on_end
        self.steps = Lane()  # the *effects*: actions that run a step or start a child
        self.writes = Lane()  # the actions that only write an entry
        self.interrupted: set[asyncio.Task[object]] = set()  # the steps that were cancelled, and have not ended yet
        self._timed: list[tuple[int, int, EntryRequest]] = []  # a heap of the requests whose action is not due yet
        self._tie_breakers = count()

    @property
    def is_any_running(self) -> bool:
        return bool(self.steps.running or self.writes.running)

    def add(self, request: EntryRequest) -> None:
        if request.action is None:
            return
        if request.due_ms:
            heappush(self._timed, (request.due_ms, next(self._tie_breakers), request))
        else:
            self._lane_of(request).add(request)

    def remove(self, request: EntryRequest) -> None:
        self.steps.ready.pop(request, None)
        self.writes.ready.pop(request, None)

    def _lane_of(self, request: EntryRequest) -> Lane:
        return self.steps if request.is_effect else self.writes

    def interrupt(self, request: EntryRequest, write_interruption: Action) -> None:
        """Cancel a step. `write_interruption` replaces its action, and becomes ready once the step has ended."""
        self.remove(request)
        request.action = write_interruption
        if request.task is not None and request.task.cancel():
            self.interrupted.add(request.task)
            request.task.add_done_callback(lambda _: self._queue_write(request))
        else:
            self._queue_write(request)

    async def end_steps(self) -> None:
        """Cancel the running steps without recording that, and wait until they have ended."""
        for task in self.steps.running - self.interrupted:
            task.cancel()
        if self.steps.running:
            await asyncio.wait(self.steps.running)

    def _queue_write(self, request: EntryRequest) -> None:
        if not request.done():
            self.writes.add(request)

    def next_due_ms(self) -> int:
        """Return the cluster's time at which the next action is due, or 0 if none is timed."""
        self._drop_obsolete()
        if not self._timed:
            return 0
        due_ms, _, _ = self._timed[0]
        return due_ms

    def _drop_obsolete(self) -> None:
        """Remove the requests that have ended or were interrupted from the top of the heap."""
        while self._timed:
            _, _, request = self._timed[0]
            if not request.done() and not request.is_interrupted:
                return
            heappop(self._timed)

    def advance_to(self, now_ms: float) -> None:
        """Mark the actions that are due at `now_ms`, a time on the cluster's clock, as ready."""
        while due_ms := self.next_due_ms():
            if due_ms > now_ms:
                return
            _, _, request = heappop(self._timed)
            self._lane_of(request).add(request)

    def start_ready(self, may_start: Callable[[EntryRequest], bool]) -> list[EntryRequest]:
        """Start the ready actions that `may_start` allows. Returns the requests that have left the queues."""
        taken = []
        for lane in (self.writes, self.steps):
            if not lane.ready:
                continue
            for request in lane.take(may_start):
                taken.append(request)
                if request.action is not None and not request.done():
                    request.task = self.start(request.action, lane, _context_for(request))
                    request.started_at = request.task.get_loop().time()
        return taken

    def start(self, action: Action, lane: Lane, context: Context) -> asyncio.Task[object]:
        """Run an action as a task, which is in `lane.running` until it ends."""

        def finished(task: asyncio.Task[object]) -> None:
            lane.running.discard(task)
            if not task.cancelled():
                self._on_end(task.exception())
            elif task in self.interrupted:
                self._on_end(None)
            else:  # unless the run is closing, it would wait for this action's entry forever
                self._on_end(RuntimeError("other code has cancelled the asyncio task of a step"))
            self.interrupted.discard(task)

        # An action is not part of the workflow's function, so `in_workflow()` must be false in it.
        context.run(active.set, None)
        task = asyncio.create_task(action(), context=context)
        task.add_done_callback(finished)
        lane.running.add(task)
        return task


def _context_for(request: EntryRequest) -> Context:
    """Return the context variables of the request's caller, updated if a new attempt has begun since the call."""
    branches = request.operation.branch.branches
    context = request.context.copy()
    context.run(switch_attempt_context, earlier=request.attempt_context, later=branches.attempt_context)
    return context
