"""Decides which operation receives which entry of the journal next.

The oldest entry that is wanted goes first, and the branches run until they are blocked before the next one follows. So
they see the same order of events in every replay.

The journal sorts its undelivered entries into *slots*: one for each operation, and one for each signal's name.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Any, Final, NamedTuple, TypeAlias, final

from kvstore.common.task_rules import is_record
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal import Journal, Kind, signal_slot
from kvstore.tasks.workflows.replay import Operation, Replay

Action: TypeAlias = Callable[[], Coroutine[Any, Any, object]]

ALL_EVENTS: Final = 0  # as `closed_from`, it holds back all signals and ends of children


@final
class Want(asyncio.Future[JournalEntry]):
    """An operation's request for its next entry, or for a signal.

    action: writes the entry, if the journal does not have it.
    signal: the name of the signal that it accepts, or "" for none.
    due_ms: the log time before which the action does not start, and after which no signal is accepted; 0 for none.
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
        self.operation = operation
        self.action = action
        self.signal = signal
        self.due_ms = due_ms
        self.reason = reason
        self.is_wait = is_wait
        self.context = copy_context()
        self.attempt_context = operation.branch.attempt_context
        self.task: asyncio.Task[object] | None = None  # runs the action
        # For a step: called instead of cancelling. The want is then cancelled by its next entry.
        self.interrupt: Callable[[Want], None] | None = None
        self.is_interrupted = False
        self._cancel_message: object = None

    @property
    def slots(self) -> tuple[str, ...]:
        """The slots of the journal from which this want takes an entry."""
        if self.signal:
            return self.operation.key, signal_slot(self.signal)
        return (self.operation.key,)

    @property
    def is_effect(self) -> bool:
        """Whether the action runs a step or starts a child."""
        return self.operation.has_effect and not self.is_interrupted

    def cancel(self, msg: object = None) -> bool:
        """Cancel the want. A step is only interrupted, and its want ends when the journal has recorded that."""
        if self.interrupt is None or self.done():
            return super().cancel(msg)
        if not self.is_interrupted:
            self.is_interrupted = True
            self._cancel_message = msg
            self.interrupt(self)
        return True

    def accepts(self, entry: JournalEntry) -> bool:
        is_late = entry.kind == Kind.SIGNAL and 0 < self.due_ms < entry.time_ms
        return not (self.done() or is_late)

    def complete(self, entry: JournalEntry) -> None:
        if self.is_interrupted:
            super().cancel(self._cancel_message)
        else:
            self.set_result(entry)


class _Offer(NamedTuple):
    """The first undelivered entry of a slot, which an operation may want."""

    rank: float  # entries are delivered in this order
    number: int
    slot: str


class Deliveries:
    def __init__(self, journal: Journal, replay: Replay) -> None:
        self._journal = journal
        self._replay = replay
        self.wants: dict[Want, None] = {}
        self.waits = 0  # the number of wants with `is_wait`
        self.reasons: dict[str, int] = defaultdict(int)  # the number of wants with each reason
        self._listeners: dict[str, dict[Want, None]] = defaultdict(dict)  # by slot
        self._offers: list[_Offer] = []  # a heap
        self._timers: list[tuple[int, int, Want]] = []  # a heap of asyncio's timers, by their due time
        self._postponed: dict[str, None] = {}  # the slots whose next entry has arrived after a timer was due
        self._order = count()  # breaks ties in `_timers`

    def add(self, want: Want) -> None:
        self.wants[want] = None
        self._count(want, 1)
        if want.operation.kind == "timer" and want.due_ms:
            heappush(self._timers, (want.due_ms, next(self._order), want))
        for slot in want.slots:
            self._listeners[slot][want] = None
            self.offer(slot)

    def remove(self, want: Want) -> None:
        del self.wants[want]
        self._count(want, -1)
        for slot in want.slots:
            discard(self._listeners, slot, want)
        if want.operation.kind == "timer":  # the entries that had to wait for a timer get another chance
            postponed = self._postponed
            self._postponed = {}
            for slot in postponed:
                self.offer(slot)

    def _count(self, want: Want, sign: int) -> None:
        """Count a want that is added (`sign` is 1) or removed (-1)."""
        if want.is_wait:
            self.waits += sign
        if want.reason:
            self.reasons[want.reason] += sign
            if not self.reasons[want.reason]:
                del self.reasons[want.reason]

    def was_waiting_at(self, number: int) -> bool:
        """Whether the run waited when it was suspended after this entry. Otherwise it was only handed over."""
        return any(0 < want.operation.record <= number for want in self.wants)

    def offer(self, slot: str) -> None:
        """Make the slot's next entry a candidate for delivery."""
        entries = self._journal.undelivered.get(slot)
        if entries and slot in self._listeners:
            entry = entries[0]
            heappush(self._offers, _Offer(self._rank(entry), entry.number, slot))

    def _rank(self, entry: JournalEntry) -> float:
        return entry.number

    def oldest(self, closed_from: float) -> float:
        """Return the rank of the entry that `deliver` would deliver, or infinity. Drops the offers before it.

        closed_from: hold back the signals and the ends of children from this number on.
        """
        while self._offers:
            offer = self._offers[0]
            if self._receiver(offer, closed_from) is not None:
                return offer.rank
            heappop(self._offers)
        return inf

    def peek(self) -> tuple[Want, JournalEntry]:
        """Return the entry that `oldest` has just found, with its receiver."""
        offer = self._offers[0]
        want = self._receiver(offer, closed_from=inf)
        assert want is not None
        return want, self._journal.undelivered[offer.slot][0]

    def deliver(self) -> JournalEntry:
        """Deliver the entry that `oldest` has just found."""
        want, _ = self.peek()
        return self._deliver_from(heappop(self._offers).slot, want)

    def _deliver_from(self, slot: str, want: Want) -> JournalEntry:
        entry = self._journal.undelivered[slot].popleft()
        if entry.kind == Kind.SIGNAL:
            self._journal.received_signals += 1
        self._complete(want, entry)
        self.offer(slot)
        return entry

    def _complete(self, want: Want, entry: JournalEntry) -> None:
        self._replay.note_delivery(want.operation, entry)
        want.complete(entry)

    def _receiver(self, offer: _Offer, closed_from: float) -> Want | None:
        """Return the want that takes the offer now, or None. Postpones an entry that must wait for a timer."""
        entries = self._journal.undelivered[offer.slot]
        if not entries or entries[0].number != offer.number:  # the entry has been delivered already
            return None

        entry = entries[0]
        if not is_record(entry):  # the cluster has written it: a signal, or the end of a child
            if entry.number >= closed_from:
                return None
            if self._next_timer_ms() < entry.time_ms:  # no worker was there to fire the timer in time
                self._postponed[offer.slot] = None
                return None

        for want in self._listeners.get(offer.slot, ()):
            if want.accepts(entry):
                return want
        return None

    def _next_timer_ms(self) -> float:
        while self._timers:
            due_ms, _, want = self._timers[0]
            if not want.done():
                return due_ms
            heappop(self._timers)
        return inf


def discard(groups: dict[str, dict[Want, None]], name: str, want: Want) -> None:
    """Remove a want from a group, and the group if it is then empty."""
    group = groups.get(name)
    if group is None:
        return
    group.pop(want, None)
    if not group:
        del groups[name]
