"""Decides which operation receives which entry of the journal next.

The oldest requested entry goes first, and the run's asyncio tasks run until they are blocked before the next one
follows. So they see the same order of events in every replay.

The journal sorts its undelivered entries into *slots*: one for each operation, and one for each signal's name. The
first entry of a requested slot is an *offer*. *Events* are the entries that the cluster writes: signals, and the ends
of children.

An event is *postponed* while a timer that was due before its arrival has not fired, so that a timeout wins against a
late signal even if no worker had the run at that time.

The run's *fingerprint* is a hash of the deliveries so far, and of the calls that are waiting. A replay must reach the
same fingerprints as the earlier attempts.
"""

from collections import defaultdict
from heapq import heappop, heappush
from itertools import count
from typing import Final, NamedTuple, TypeAlias, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import Replay
from kvstore.tasks.workflows.journal.entries import INTERIM, Kind, is_event
from kvstore.tasks.workflows.journal.journal import Journal

# Journals hold fingerprints, so the way to compute them must not change.
_MODULUS: Final = 2**61 - 1
_FACTOR: Final = 1_000_003

RequestSet: TypeAlias = dict[EntryRequest, None]  # an ordered set


class Delivery(NamedTuple):
    """An entry, and the request that is going to receive it."""

    slot: str
    entry: JournalEntry
    request: EntryRequest


class _Offer(NamedTuple):
    number: int  # entries are delivered in this order
    slot: str


class _Timers:
    """The requests of asyncio's timers, by their due time."""

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, EntryRequest]] = []
        self._tie_breakers = count()

    def add(self, request: EntryRequest) -> None:
        heappush(self._heap, (request.due_ms, next(self._tie_breakers), request))

    def is_any_due_before(self, time_ms: int) -> bool:
        while self._heap:
            due_ms, _, request = self._heap[0]
            if not request.done():
                return due_ms < time_ms
            heappop(self._heap)  # this timer has fired or was cancelled
        return False


@final
class Deliveries:
    """The open requests of a run, and the entries that can be delivered to them."""

    def __init__(self, journal: Journal, replay: Replay) -> None:
        self._journal = journal
        self._replay = replay
        self.requests: RequestSet = {}
        self.wait_count = 0  # the number of requests that only wait, such as sleeps
        # The number of requests by the text that a suspended run shows for them, such as "retry of charge".
        self.reasons: dict[str, int] = defaultdict(int)
        self._requests_by_slot: dict[str, RequestSet] = defaultdict(dict)
        self._offers: list[_Offer] = []  # a heap
        self._timers = _Timers()
        self._postponed: dict[str, None] = {}  # an ordered set of the slots whose next event waits for a timer

        self._deliveries_hash = 0  # a hash of which operation has received which entry, in order
        self._waiting_sum = 0  # the sum of the waiting calls' hashes, which does not depend on their order
        self.last_end_number = 0  # the newest delivered entry that has ended an operation

    @property
    def fingerprint(self) -> int:
        state_hash = (self._deliveries_hash * _FACTOR + self._waiting_sum) % _MODULUS
        return 1 + state_hash  # 0 is reserved for "no fingerprint"

    def add(self, request: EntryRequest) -> None:
        self.requests[request] = None
        self._count(request, 1)
        if request.operation.kind == "timer" and request.due_ms:
            self._timers.add(request)
        for slot in request.slots:
            self._requests_by_slot[slot][request] = None
            self.offer(slot)

    def remove(self, request: EntryRequest) -> None:
        del self.requests[request]
        self._count(request, -1)
        for slot in request.slots:
            _discard(self._requests_by_slot, slot, request)
        if request.operation.kind == "timer":  # the entries that had to wait for a timer get another chance
            postponed = self._postponed
            self._postponed = {}
            for slot in postponed:
                self.offer(slot)

    def _count(self, request: EntryRequest, sign: int) -> None:
        """Count a request that is added (`sign` is 1) or removed (-1)."""
        self._waiting_sum += sign * request.operation.call_hash
        if request.is_wait:
            self.wait_count += sign
        if request.reason:
            self.reasons[request.reason] += sign
            if not self.reasons[request.reason]:
                del self.reasons[request.reason]

    def was_waiting_at(self, number: int) -> bool:
        """Whether an operation that is open now had begun to wait, in an earlier attempt, by the entry `number`.

        This tells why that attempt was suspended there: to wait, or only because its worker was stopping.
        """
        operations = (request.operation for request in self.requests)
        return any(operation.has_record and operation.record_number <= number for operation in operations)

    def offer(self, slot: str) -> None:
        """Make the slot's next entry a candidate for delivery."""
        entries = self._journal.undelivered.get(slot)
        if entries and slot in self._requests_by_slot:
            heappush(self._offers, _Offer(entries[0].number, slot))

    def select_next(self, *, blocks_events: bool = False) -> Delivery | None:
        """Drop the offers that no request can take now, and return the next delivery, which `deliver` carries out.

        A dropped entry is offered again when its slot gets a new request or, if postponed, when a timer ends.

        blocks_events: also drop the events.
        """
        while self._offers:
            offer = self._offers[0]
            entry = self._offered_entry(offer, blocks_events=blocks_events)
            if entry is not None:
                if self._must_follow_timer(entry):
                    self._postponed[offer.slot] = None
                elif (request := self._receiver(offer.slot, entry)) is not None:
                    return Delivery(offer.slot, entry, request)
            heappop(self._offers)
        return None

    def _offered_entry(self, offer: _Offer, *, blocks_events: bool) -> JournalEntry | None:
        """Return the offer's entry, unless it has been delivered already or is blocked."""
        entries = self._journal.undelivered[offer.slot]
        if not entries or entries[0].number != offer.number:
            return None
        is_blocked = blocks_events and is_event(entries[0])
        return None if is_blocked else entries[0]

    def _must_follow_timer(self, entry: JournalEntry) -> bool:
        """Whether a timer was due before this event arrived, but no worker was there to fire it."""
        return is_event(entry) and self._timers.is_any_due_before(entry.time_ms)

    def _receiver(self, slot: str, entry: JournalEntry) -> EntryRequest | None:
        for request in self._requests_by_slot.get(slot, ()):
            if request.accepts(entry):
                return request
        return None

    def deliver(self) -> JournalEntry:
        """Carry out the next delivery, which must exist, and return its entry."""
        delivery = self.select_next()
        assert delivery is not None
        heappop(self._offers)
        slot, entry, request = delivery
        self._journal.undelivered[slot].popleft()
        if entry.kind == Kind.SIGNAL:
            self._journal.received_signals += 1
        self._note_delivery(request, entry)
        request.complete(entry)
        self.offer(slot)
        return entry

    def _note_delivery(self, request: EntryRequest, entry: JournalEntry) -> None:
        delivery = request.operation.call_hash + entry.number
        self._deliveries_hash = (self._deliveries_hash * _FACTOR + delivery) % _MODULUS
        ends_operation = entry.kind not in INTERIM or request.is_interrupted
        if ends_operation:
            self.last_end_number = max(self.last_end_number, entry.number)
        self._replay.note_delivery(entry.number)


def _discard(groups: dict[str, RequestSet], name: str, request: EntryRequest) -> None:
    """Remove a request from a group, and the group if it is then empty."""
    group = groups.get(name)
    if group is None:
        return
    group.pop(request, None)
    if not group:
        del groups[name]
