"""Delivers journal entries to the calls of a *lenient* run, whose code may have changed since the run began.

A waiting call has a *request* for its next entry. Entries are delivered in the order of their *rank*, which is normally
their number. But a call that new code has added to the run's past is *backdated*, and its entries go earlier:

    entry                             rank
    1  STEP reserve                   1
    2  STEP ship                      2
    3  STEP audit, backdated to 2     1.5

A call that new code has moved to another asyncio task does not find its old entries by itself. It *adopts* them when
they are next in the order. *Events* are the entries that the cluster writes: signals, and the ends of children.

The scheduler *blocks* the events from some number on, so that none overtakes a pending cancellation, or is consumed
after the function has ended. In a *race*, as between a step and its timeout, the first call to end cancels the
other.
"""

from math import inf
from typing import Final, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.deliveries import Deliveries
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.journal.entries import is_event
from kvstore.tasks.workflows.journal.journal import Journal, signal_slot
from kvstore.tasks.workflows.lenient.adoption import Adoption
from kvstore.tasks.workflows.lenient.branches import LenientBranches
from kvstore.tasks.workflows.lenient.operations import operation_of
from kvstore.tasks.workflows.lenient.records import backdating_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay

BACKDATED_LEAD: Final = 0.5  # an entry that is backdated to N has the rank N - 0.5, and so precedes entry N


@final
class LenientDeliveries(Deliveries):
    _replay: LenientReplay

    def __init__(self, journal: Journal, replay: LenientReplay, branches: LenientBranches) -> None:
        super().__init__(journal, replay)
        self._branches = branches
        self.adoption = Adoption(journal, replay, branches)
        self.compensations: set[EntryRequest] = set()  # the requests with which a cancelled run is undoing its work

    def add(self, request: EntryRequest) -> None:
        self._replay.races.note_waiting(operation_of(request))
        self.adoption.add(request)
        if self._branches.is_cancelled and _may_undo_work(request):
            self.compensations.add(request)
        super().add(request)

    def remove(self, request: EntryRequest) -> None:
        if request.cancelled():  # the call has lost a race, which it may have won under the old code
            self._replay.races.note_cancelled(operation_of(request))
        self.compensations.discard(request)
        self.adoption.remove(request)
        super().remove(request)

    def _rank(self, entry: JournalEntry) -> float:
        backdated_to = backdating_of(entry)
        return backdated_to - BACKDATED_LEAD if backdated_to else entry.number

    def adopt_until_next_rank(self, events_blocked_from: float) -> float:
        """Let moved calls adopt what precedes the next delivery. Returns that delivery's rank, or infinity for none.

        events_blocked_from: the entry number from which events are held back.
        """
        while True:
            delivery = self.select_next(events_blocked_from)
            rank = inf if delivery is None else delivery.rank
            if not self.adoption.has_requests:
                return rank
            match = self.adoption.first_match(up_to=rank)
            if match is None:
                return rank
            self.adopt(match.request, match.record.key)  # its entries may now come first, so select again

    def adopt(self, request: EntryRequest, key: str) -> None:
        """Give a waiting call the entries that the journal has under this key."""
        operation = operation_of(request)
        self.remove(request)  # requests are indexed by their key, which is about to change
        self._replay.change_key(operation, key)
        operation.backdated_to = 0  # the call is not new after all
        self.add(request)

    def release_blocked_events(self) -> None:
        """Offer the blocked events again, once the cancellation that they had to follow is delivered."""
        for slot in list(self._journal.undelivered):
            self.offer(slot)

    def deliver_event_early(self, events_blocked_from: float) -> bool:
        """Deliver the oldest event for which a backdated call waits, whatever its rank. Returns whether it did.

        This is for a replay that pauses at an added wait. The signal for that wait is newer than the entries that
        are held up, so its turn would never come.
        """
        events: dict[EntryRequest, JournalEntry] = {}
        for request in self.requests:
            event = self._event_for_backdated_call(request)
            if event is not None and event.number < events_blocked_from:
                events[request] = event
        if not events:
            return False

        receiver = min(events, key=lambda request: events[request].number)
        self._replay.position.expect_early(events[receiver])  # so the replay does not skip the older entries
        self._deliver_from(_event_slot(receiver), receiver)
        return True

    def _event_for_backdated_call(self, request: EntryRequest) -> JournalEntry | None:
        """Return the event that has arrived for the request, if its call is backdated."""
        entries = self._journal.undelivered.get(_event_slot(request))
        if not entries or not self._replay.position.is_backdated_here(operation_of(request)):
            return None
        entry = entries[0]
        return entry if is_event(entry) and request.accepts(entry) else None


def _event_slot(request: EntryRequest) -> str:
    """Return the name of the journal's queue in which the request's signal, or the end of its child, arrives."""
    return signal_slot(request.signal) if request.signal else operation_of(request).key


def _may_undo_work(request: EntryRequest) -> bool:
    """Whether the call may be compensation. Any step may be, but a wait only inside an exception handler."""
    return not request.is_wait or operation_of(request).is_handling_error
