"""Decides which operation receives which entry of the journal next.

The oldest requested entry goes first, and the branches run until they are blocked before the next one follows. So
they see the same order of events in every replay.

The journal sorts its undelivered entries into *slots*: one for each operation, and one for each signal's name. The
first entry of a requested slot is an *offer*. *Events* are the entries that the cluster writes: signals, and the ends
of children.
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
from kvstore.tasks.workflows.entries import Kind
from kvstore.tasks.workflows.journal import Journal, signal_slot
from kvstore.tasks.workflows.replay import Operation, Replay

Action: TypeAlias = Callable[[], Coroutine[Any, Any, object]]

ALL_EVENTS: Final = 0  # as `events_blocked_from`, it holds back all signals and ends of children


@final
class EntryRequest(asyncio.Future[JournalEntry]):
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
        # For a step: called instead of cancelling. The request is then cancelled by its next entry.
        self.interrupt: Callable[[EntryRequest], None] | None = None
        self.is_interrupted = False
        self._cancel_message: object = None

    @property
    def slots(self) -> tuple[str, ...]:
        """The slots of the journal from which this request takes an entry."""
        if self.signal:
            return self.operation.key, signal_slot(self.signal)
        return (self.operation.key,)

    @property
    def is_effect(self) -> bool:
        """Whether the action runs a step or starts a child."""
        return self.operation.has_effect and not self.is_interrupted

    def cancel(self, msg: object = None) -> bool:
        """Cancel the request. A step is only interrupted, and its request ends when the journal has recorded that."""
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
    """The first undelivered entry of a slot, which an operation may be waiting for."""

    rank: float  # entries are delivered in this order
    number: int
    slot: str


class Deliveries:
    """The open requests of a run, and the entries that can be delivered to them."""

    def __init__(self, journal: Journal, replay: Replay) -> None:
        self._journal = journal
        self._replay = replay
        self.requests: dict[EntryRequest, None] = {}
        self.wait_count = 0  # the number of requests with `is_wait`
        self.reasons: dict[str, int] = defaultdict(int)  # the number of requests with each reason
        self._requests_by_slot: dict[str, dict[EntryRequest, None]] = defaultdict(dict)
        self._offers: list[_Offer] = []  # a heap
        self._timers: list[tuple[int, int, EntryRequest]] = []  # a heap of asyncio's timers, by their due time
        self._postponed: dict[str, None] = {}  # the slots whose next entry has arrived after a timer was due
        self._tie_breakers = count()  # breaks ties in `_timers`

    def add(self, request: EntryRequest) -> None:
        self.requests[request] = None
        self._count(request, 1)
        if request.operation.kind == "timer" and request.due_ms:
            heappush(self._timers, (request.due_ms, next(self._tie_breakers), request))
        for slot in request.slots:
            self._requests_by_slot[slot][request] = None
            self.offer(slot)

    def remove(self, request: EntryRequest) -> None:
        del self.requests[request]
        self._count(request, -1)
        for slot in request.slots:
            discard(self._requests_by_slot, slot, request)
        if request.operation.kind == "timer":  # the entries that had to wait for a timer get another chance
            postponed = self._postponed
            self._postponed = {}
            for slot in postponed:
                self.offer(slot)

    def _count(self, request: EntryRequest, sign: int) -> None:
        """Count a request that is added (`sign` is 1) or removed (-1)."""
        if request.is_wait:
            self.wait_count += sign
        if request.reason:
            self.reasons[request.reason] += sign
            if not self.reasons[request.reason]:
                del self.reasons[request.reason]

    def was_waiting_at(self, number: int) -> bool:
        """Whether an open request was already recorded when the run was suspended after the entry `number`.

        If not, the run was not waiting then: a stopping worker suspended it to hand it over to another worker.
        """
        return any(0 < request.operation.record_number <= number for request in self.requests)

    def offer(self, slot: str) -> None:
        """Make the slot's next entry a candidate for delivery."""
        entries = self._journal.undelivered.get(slot)
        if entries and slot in self._requests_by_slot:
            entry = entries[0]
            heappush(self._offers, _Offer(self._rank(entry), entry.number, slot))

    def _rank(self, entry: JournalEntry) -> float:
        return entry.number

    def select_next(self, events_blocked_from: float) -> float:
        """Drop offers until the oldest has a receiver. Return its rank, or infinity if no offer is left.

        events_blocked_from: hold back the signals and the ends of children from this number on.
        """
        while self._offers:
            offer = self._offers[0]
            if self._receiver(offer, events_blocked_from) is not None:
                return offer.rank
            heappop(self._offers)
        return inf

    def peek(self) -> tuple[EntryRequest, JournalEntry]:
        """Return the entry that `select_next` has just found, with its receiver."""
        offer = self._offers[0]
        request = self._receiver(offer, events_blocked_from=inf)
        assert request is not None
        return request, self._journal.undelivered[offer.slot][0]

    def deliver(self) -> JournalEntry:
        """Deliver the entry that `select_next` has just found."""
        request, _ = self.peek()
        return self._deliver_from(heappop(self._offers).slot, request)

    def _deliver_from(self, slot: str, request: EntryRequest) -> JournalEntry:
        entry = self._journal.undelivered[slot].popleft()
        if entry.kind == Kind.SIGNAL:
            self._journal.received_signals += 1
        self._complete(request, entry)
        self.offer(slot)
        return entry

    def _complete(self, request: EntryRequest, entry: JournalEntry) -> None:
        self._replay.note_delivery(request.operation, entry)
        request.complete(entry)

    def _receiver(self, offer: _Offer, events_blocked_from: float) -> EntryRequest | None:
        """Return the request that takes the offer now, or None. Postpones an entry that must wait for a timer."""
        entries = self._journal.undelivered[offer.slot]
        if not entries or entries[0].number != offer.number:  # the entry has been delivered already
            return None

        entry = entries[0]
        if not is_record(entry):  # the cluster has written it: a signal, or the end of a child
            if entry.number >= events_blocked_from:
                return None
            if self._next_timer_ms() < entry.time_ms:
                # A timer was due before this event arrived, but no worker was there to fire it. The timer goes first.
                self._postponed[offer.slot] = None
                return None

        for request in self._requests_by_slot.get(offer.slot, ()):
            if request.accepts(entry):
                return request
        return None

    def _next_timer_ms(self) -> float:
        while self._timers:
            due_ms, _, request = self._timers[0]
            if not request.done():
                return due_ms
            heappop(self._timers)
        return inf


def discard(groups: dict[str, dict[EntryRequest, None]], name: str, request: EntryRequest) -> None:
    """Remove a request from a group, and the group if it is then empty."""
    group = groups.get(name)
    if group is None:
        return
    group.pop(request, None)
    if not group:
        del groups[name]
