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

from kvstore.tasks.workflows.branches import active, follow_attempt
from kvstore.tasks.workflows.deliveries import Action, EntryRequest

# The maximum number of steps that a run has in progress at once. Further steps wait for their turn.
ACTIONS_MAX: Final = 100


@final
class Actions:
    """The timed, ready and running actions of a run.

    Steps and other writes have separate limits, so that a timer can fire while the limit of steps is reached.
    """

    def __init__(self, on_end: Callable[[BaseException | None], None]) -> None:
        """on_end: called when an action has ended, with its exception."""
        self._on_end = on_end
        self.ready_steps: OrderedDict[EntryRequest, None] = OrderedDict()
        self.ready_writes: OrderedDict[EntryRequest, None] = OrderedDict()
        self.running_steps: set[asyncio.Task[object]] = set()
        self.running_writes: set[asyncio.Task[object]] = set()
        self.interrupted: set[asyncio.Task[object]] = set()  # the steps that were cancelled, and have not ended yet
        self._timed: list[tuple[int, int, EntryRequest]] = []  # a heap of the requests whose action is not due yet
        self._tie_breakers = count()

    def add(self, request: EntryRequest) -> None:
        if request.action is None:
            return
        if request.due_ms:
            heappush(self._timed, (request.due_ms, next(self._tie_breakers), request))
        else:
            self._ready_queue_of(request)[request] = None

    def remove(self, request: EntryRequest) -> None:
        self.ready_steps.pop(request, None)
        self.ready_writes.pop(request, None)

    def _ready_queue_of(self, request: EntryRequest) -> OrderedDict[EntryRequest, None]:
        return self.ready_steps if request.is_effect else self.ready_writes

    def interrupt(self, request: EntryRequest, record: Action) -> None:
        """Cancel a step, and call `record` once it has ended."""
        self.remove(request)
        request.action = record
        if request.task is not None and request.task.cancel():
            self.interrupted.add(request.task)
            request.task.add_done_callback(lambda _: self._record_interruption(request))
        else:
            self._record_interruption(request)

    def _record_interruption(self, request: EntryRequest) -> None:
        if not request.done():
            self.ready_writes[request] = None

    @property
    def due_ms(self) -> int:
        """The cluster's time at which the next action is due, or 0 if none is timed. Drops obsolete timed actions."""
        while self._timed:
            due_ms, _, request = self._timed[0]
            if not request.done() and not request.is_interrupted:
                return due_ms
            heappop(self._timed)
        return 0

    def advance_to(self, now_ms: float) -> None:
        """Mark the actions that are due at `now_ms`, a time on the cluster's clock, as ready."""
        while 0 < self.due_ms <= now_ms:
            _, _, request = heappop(self._timed)
            self._ready_queue_of(request)[request] = None

    def start_ready(self, may_start: Callable[[EntryRequest], bool]) -> list[EntryRequest]:
        """Start the ready actions that `may_start` allows, as far as the limits have room. Writes go first.

        Returns the requests that it has taken from the ready queues.
        """
        chosen: list[EntryRequest] = []
        if self.ready_writes:
            chosen += self._start_from(self.ready_writes, self.running_writes, may_start)
        if self.ready_steps:
            chosen += self._start_from(self.ready_steps, self.running_steps, may_start)
        return chosen

    def _start_from(
        self,
        ready: OrderedDict[EntryRequest, None],
        running: "set[asyncio.Task[object]]",
        may_start: Callable[[EntryRequest], bool],
    ) -> list[EntryRequest]:
        chosen: list[EntryRequest] = []
        for request in ready:
            if len(running) + len(chosen) >= ACTIONS_MAX:
                break
            if may_start(request):
                chosen.append(request)

        for request in chosen:
            del ready[request]
            if request.action is None or request.done():
                continue
            # The action sees its caller's context variables, updated with those of the current attempt.
            context = request.context.copy()
            branches = request.operation.branch.branches
            context.run(follow_attempt, request.attempt_context, branches.attempt_context)
            request.task = self.start(request.action, running, context)
        return chosen

    def start(self, action: Action, running: "set[asyncio.Task[object]]", context: Context) -> "asyncio.Task[object]":
        """Run an action as a task, which is in `running` until it ends."""

        def finished(task: "asyncio.Task[object]") -> None:
            running.discard(task)
            self.interrupted.discard(task)
            self._on_end(None if task.cancelled() else task.exception())

        # An action is not part of the workflow's function, so `in_workflow()` must be false in it.
        context.run(active.set, None)
        task = asyncio.create_task(action(), context=context)
        task.add_done_callback(finished)
        running.add(task)
        return task
