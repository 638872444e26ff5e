"""Runs the actions of a run on the worker's event loop: its steps, and the writes of its other entries.

A `Want` is an operation's request for a journal entry, and its *action* is the coroutine that writes that entry. An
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
from kvstore.tasks.workflows.deliveries import Action, Want

ACTIONS_MAX: Final = 100  # the steps of a run that are in progress at the same time; further ones wait


@final
class Actions:
    """Steps and other writes have a limit each, so that a timer fires although the limit of steps is reached."""

    def __init__(self, on_end: Callable[[BaseException | None], None]) -> None:
        """on_end: called when an action has ended, with its exception."""
        self._on_end = on_end
        self.ready_steps: OrderedDict[Want, None] = OrderedDict()
        self.ready_writes: OrderedDict[Want, None] = OrderedDict()
        self.steps: set[asyncio.Task[object]] = set()
        self.writes: set[asyncio.Task[object]] = set()
        self.interrupted: set[asyncio.Task[object]] = set()  # the steps that were cancelled, and have not ended yet
        self._timed: list[tuple[int, int, Want]] = []  # a heap of the wants whose action is not due yet
        self._order = count()  # breaks ties in the heap

    def add(self, want: Want) -> None:
        if want.action is None:
            return
        if want.due_ms:
            heappush(self._timed, (want.due_ms, next(self._order), want))
        else:
            self._queue(want)[want] = None

    def remove(self, want: Want) -> None:
        self.ready_steps.pop(want, None)
        self.ready_writes.pop(want, None)

    def _queue(self, want: Want) -> OrderedDict[Want, None]:
        return self.ready_steps if want.is_effect else self.ready_writes

    def interrupt(self, want: Want, record: Action) -> None:
        """Cancel a step, and call `record` once it has ended."""
        self.remove(want)
        want.action = record
        if want.task is not None and want.task.cancel():
            self.interrupted.add(want.task)
            want.task.add_done_callback(lambda _: self._record_interruption(want))
        else:
            self._record_interruption(want)

    def _record_interruption(self, want: Want) -> None:
        if not want.done():
            self.ready_writes[want] = None

    @property
    def due_ms(self) -> int:
        """The cluster's time at which the next action is due, or 0 if none is timed. Drops obsolete timed actions."""
        while self._timed:
            due_ms, _, want = self._timed[0]
            if not want.done() and not want.is_interrupted:
                return due_ms
            heappop(self._timed)
        return 0

    def advance_to(self, now_ms: float) -> None:
        """Make the actions ready that are due at this log time."""
        while 0 < self.due_ms <= now_ms:
            _, _, want = heappop(self._timed)
            self._queue(want)[want] = None

    def start_ready(self, may_start: Callable[[Want], bool]) -> None:
        """Start the ready actions that `may_start` allows, as far as the limits have room. Writes go first."""
        if self.ready_writes:
            self._start_from(self.ready_writes, self.writes, may_start)
        if self.ready_steps:
            self._start_from(self.ready_steps, self.steps, may_start)

    def _start_from(
        self, ready: OrderedDict[Want, None], running: "set[asyncio.Task[object]]", may_start: Callable[[Want], bool]
    ) -> None:
        chosen: list[Want] = []
        for want in ready:
            if len(running) + len(chosen) >= ACTIONS_MAX:
                break
            if may_start(want):
                chosen.append(want)

        for want in chosen:
            del ready[want]
            if want.action is None or want.done():
                continue
            # The action sees its caller's context variables, updated with those of the current attempt.
            context = want.context.copy()
            branches = want.operation.branch.branches
            context.run(follow_attempt, want.attempt_context, branches.attempt_context)
            want.task = self.start(want.action, running, context)

    def start(self, action: Action, running: "set[asyncio.Task[object]]", context: Context) -> "asyncio.Task[object]":
        """Run an action as a task, which is in `running` until it ends."""

        def finished(task: "asyncio.Task[object]") -> None:
            running.discard(task)
            self.interrupted.discard(task)
            self._on_end(None if task.cancelled() else task.exception())

        context.run(active.set, None)  # an action is no part of the function
        task = asyncio.create_task(action(), context=context)
        task.add_done_callback(finished)
        running.add(task)
        return task
