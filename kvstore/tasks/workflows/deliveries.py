"""Decides which operation receives which entry of the journal next.

The oldest entry that is wanted goes first, and the branches run until they are blocked before the next one follows. So
they see the same order of events in every replay.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Any, TypeAlias, final

from kvstore.common.task_rules import is_record
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.branches import Branches
from kvstore.tasks.workflows.journal import Journal, Kind, signal_slot
from kvstore.tasks.workflows.replay import Operation, Replay

Action: TypeAlias = Callable[[], Coroutine[Any, Any, object]]


@final
class Want(asyncio.Future[JournalEntry]):
    """An operation's request for its next entry, or for a signal.

    action: writes the entry, if the journal does not have it.
    due_ms: the log time before which the action does not start, and after which no signal is accepted.
    reason: what the operation waits for, if it may have to wait without a worker.
    is_wait: the run may finish or be cancelled without this entry.
    """

    def __init__(
        self,
        operation: Operation,
        action: Action | None = None,
        *,
        signal: str = "",
        due_ms: int = 0,
        reason: str = "",
        is_wait: bool = False,
    ) -> None:
        super().__init__()
        self.operation, self.action, self.signal = operation, action, signal
        self.due_ms, self.reason, self.is_wait = due_ms, reason, is_wait
        self.context, self.attempt_context = copy_context(), operation.branch.attempt_context
        self.task: asyncio.Task[object] | None = None  # runs the action
        self.is_compensation = False  # the run's cancellation waits for it before it reaches further branches
        # For a step: called instead of cancelling. The want is then cancelled by its next entry.
        self.interrupt: Callable[[Want], None] | None = None
        self.is_interrupted = False
        self._message: object = None

    @property
    def slots(self) -> tuple[str, ...]:
        return (self.operation.key, signal_slot(self.signal)) if self.signal else (self.operation.key,)

    def cancel(self, msg: object = None) -> bool:
        if self.interrupt is None or self.done():
            return super().cancel(msg)
        if not self.is_interrupted:
            self.is_interrupted, self._message = True, msg
            self.interrupt(self)
        return True

    def complete(self, entry: JournalEntry) -> None:
        if self.is_interrupted:
            super().cancel(self._message)
        else:
            self.set_result(entry)


@final
class Deliveries:
    def __init__(self, journal: Journal, replay: Replay, branches: Branches) -> None:
        self._journal = journal
        self._replay = replay
        self._branches = branches
        self.wants: dict[Want, None] = {}
        self.waits = 0  # the number of wants with `is_wait`
        self.compensations = 0  # the number of wants with `is_compensation`
        self.reasons: dict[str, int] = defaultdict(int)
        self._listeners: dict[str, dict[Want, None]] = defaultdict(dict)  # by slot
        self._unmatched: dict[str, dict[Want, None]] = defaultdict(dict)  # by identity: those without a record
        self._offers: list[tuple[int, str]] = []  # a heap of the entries that may be wanted: (number, slot)
        self._timers: list[tuple[int, int, Want]] = []  # a heap of asyncio's timers, by their due time
        self._postponed: dict[str, None] = {}  # the slots whose next entry has arrived after a timer was due
        self._order = count()

    def add(self, want: Want) -> None:
        self.wants[want] = None
        self._count(want, 1)
        if not want.operation.is_matched and self._replay.unclaimed:
            self._unmatched[want.operation.identity][want] = None
        if want.operation.kind == "timer" and want.due_ms:
            heappush(self._timers, (want.due_ms, next(self._order), want))
        for slot in want.slots:
            self._listeners[slot][want] = None
            self.offer(slot)

    def remove(self, want: Want) -> None:
        del self.wants[want]
        self._count(want, -1)
        if self._unmatched:
            _discard(self._unmatched, want.operation.identity, want)
        for slot in want.slots:
            _discard(self._listeners, slot, want)
        if want.operation.kind == "timer":
            postponed, self._postponed = self._postponed, {}
            for slot in postponed:
                self.offer(slot)

    def _count(self, want: Want, sign: int) -> None:
        self.waits += sign * want.is_wait
        self.compensations += sign * want.is_compensation
        if want.reason:
            self.reasons[want.reason] += sign
            if not self.reasons[want.reason]:
                del self.reasons[want.reason]

    def offer(self, slot: str) -> None:
        if (entries := self._journal.undelivered.get(slot)) and slot in self._listeners:
            heappush(self._offers, (entries[0].number, slot))

    def oldest(self, closed_from: float) -> float:
        """Return the number of the entry that `deliver` would deliver, or infinity.

        closed_from: hold back the signals and the ends of children from this number on.
        """
        while True:
            while self._offers and self._receiver(*self._offers[0], closed_from) is None:
                heappop(self._offers)
            number = self._offers[0][0] if self._offers else inf
            # An operation that the cancellation has kept from starting must not take a record of the compensation.
            limit = inf if self._branches.is_cancelled else self._journal.cancelling or inf
            if not (self._unmatched and self._adopt(min(number, limit))):
                return number

    def deliver(self) -> JournalEntry:
        """Deliver the entry that `oldest` has just found."""
        number, slot = heappop(self._offers)
        want = self._receiver(number, slot, inf)
        assert want is not None
        entry = self._journal.undelivered[slot].popleft()
        self._journal.received_signals += entry.kind == Kind.SIGNAL
        self._replay.note_delivery(want.operation, entry)
        want.complete(entry)
        self.offer(slot)
        return entry

    def _receiver(self, number: int, slot: str, closed_from: float) -> Want | None:
        entries = self._journal.undelivered[slot]
        if not entries or (entry := entries[0]).number != number:
            return None
        if not is_record(entry):
            while self._timers and self._timers[0][2].done():
                heappop(self._timers)
            if number >= closed_from:
                return None
            if self._timers and self._timers[0][0] < entry.time_ms:  # no worker was there to fire the timer in time
                self._postponed[slot] = None
                return None
        for want in self._listeners.get(slot, ()):
            if not (want.done() or (entry.kind == Kind.SIGNAL and 0 < want.due_ms < entry.time_ms)):
                return want
        return None

    def _adopt(self, before: float) -> bool:
        """Give a record whose turn has come to an equal operation, since new code may have changed the branches."""
        is_next = True
        for key, entry in self._replay.unclaimed.items():
            if entry.number > before:
                break
            wants = [
                one for one in self._unmatched.get(key.rpartition(".")[0], ()) if one.task is None and not one.done()
            ]
            equal = [
                one for one in wants if one.operation.kind != "timer" or 0 < one.operation.wait_ms == entry.wait_ms
            ]
            # A timer with another duration adopts only the very next record, and none of another live branch.
            is_due = is_next and entry.number > self._replay.position
            similar = [one for one in wants if is_due and one.operation.source == entry.data]
            want = next((one for one in (*equal, *similar) if one.operation.branch.id == entry.branch), None)
            want = want or next(iter(equal or (() if entry.branch in self._branches.live_ids else similar)), None)
            if want is not None:
                self.remove(want)
                self._replay.claim(want.operation, key)
                self.add(want)
                return True
            is_next &= entry.number < self._replay.position
        return False


def _discard(groups: dict[str, dict[Want, None]], name: str, want: Want) -> None:
    if (group := groups.get(name)) is not None:
        group.pop(want, None)
        if not group:
            del groups[name]
