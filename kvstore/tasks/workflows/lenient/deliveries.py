"""Delivers journal entries to the operations that new code has moved or inserted.

Moved: a replay looks up a call's record by the call's branch, which is its asyncio task. If new code turns
`await a(); await b()` into `gather(a(), b())`, both calls are in new branches and find no record. When the turn of an
unclaimed record comes, a waiting call with the same identity (kind, name and arguments) therefore *adopts* it.

Inserted: the entries of a call that new code has added to the past are *backdated*. They are written at the end of the
journal, but are delivered just before the entry to which they are backdated.
"""

from collections import defaultdict
from math import inf
from typing import Final, final

from kvstore.common.task_rules import is_record
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.deliveries import Deliveries, EntryRequest, discard
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.branches import LenientBranches
from kvstore.tasks.workflows.lenient.operations import backdating_of, operation_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.replay import identity_of

BACKDATED_LEAD: Final = 0.5  # an entry that is backdated to N has the rank N - 0.5, and so precedes entry N


@final
class LenientDeliveries(Deliveries):
    """The deliveries of a *lenient* run, whose workflow is not strict and so may have changed since the run began."""

    _replay: LenientReplay

    def __init__(self, journal: Journal, replay: LenientReplay, branches: LenientBranches) -> None:
        super().__init__(journal, replay)
        self._branches = branches
        self.compensations: set[EntryRequest] = set()  # a cancellation spreads only after these have ended
        self._without_entry: dict[str, dict[EntryRequest, None]] = defaultdict(dict)  # by identity

    def add(self, request: EntryRequest) -> None:
        operation = operation_of(request)
        self._replay.just_cancelled.pop(operation, None)
        if not operation.has_entry and self._replay.unclaimed:
            self._without_entry[operation.identity][request] = None
        may_compensate = operation.is_handling_error or not request.is_wait
        if self._branches.is_cancelled and may_compensate:
            self.compensations.add(request)
        super().add(request)

    def remove(self, request: EntryRequest) -> None:
        if request.cancelled():
            self._replay.just_cancelled[operation_of(request)] = None
        self.compensations.discard(request)
        discard(self._without_entry, request.operation.identity, request)
        super().remove(request)

    @property
    def has_requests_without_entry(self) -> bool:
        return bool(self._without_entry)

    def adoption_candidates(self) -> list[EntryRequest]:
        """Return the requests that might still adopt a record."""
        return [request for requests in self._without_entry.values() for request in requests if _is_unstarted(request)]

    def _rank(self, entry: JournalEntry) -> float:
        backdated_to = backdating_of(entry)
        return backdated_to - BACKDATED_LEAD if backdated_to else entry.number

    @property
    def adoption_limit(self) -> float:
        """The number of the entry after which no record may be adopted yet, or infinity.

        An operation that the cancellation has kept from starting must not take a record of the compensation.
        """
        if self._branches.is_cancelled:
            return inf
        return self._journal.cancelling_at or inf

    def select_next(self, events_blocked_from: float) -> float:
        """Let waiting operations adopt the records whose turn has come. Then return the rank of the next entry."""
        while True:
            rank = super().select_next(events_blocked_from)
            if not self._without_entry:
                return rank
            has_adopted = self._adopt_equal(min(rank, self.adoption_limit))
            if not has_adopted:
                return rank

    def deliver_event_early(self, events_blocked_from: float) -> bool:
        """Deliver a signal or a child's end to a backdated operation, ahead of its turn. Returns whether it did."""
        events: dict[EntryRequest, JournalEntry] = {}
        for request in self.requests:
            event = self._next_event(request)
            if event is not None and event.number < events_blocked_from:
                events[request] = event
        if not events:
            return False

        receiver = min(events, key=lambda request: events[request].number)
        self._replay.early_event = events[receiver]
        self._deliver_from(_event_slot(receiver), receiver)
        return True

    def _next_event(self, request: EntryRequest) -> JournalEntry | None:
        """Return the signal or the end of a child that is there for a backdated operation."""
        entries = self._journal.undelivered.get(_event_slot(request))
        if not entries or not self._replay.is_backdated_here(operation_of(request)):
            return None
        entry = entries[0]
        if is_record(entry) or not request.accepts(entry):
            return None
        return entry

    def adopt(self, request: EntryRequest, key: str) -> None:
        """Let a waiting operation claim a record that another call has made."""
        self.remove(request)
        self._replay.claim(request.operation, key)
        operation_of(request).backdated_to = 0  # it has a record, so it is not inserted after all
        self.add(request)

    def _adopt_equal(self, before: float) -> bool:
        """Let an operation with the same identity adopt a record up to the number `before`. Return whether one did."""
        last_record_number = self._replay.last_record
        has_skipped = False  # whether a record from `last_record_number` on has found no adopter
        for key, record in self._replay.unclaimed.items():
            if record.number > before:
                break
            is_next = record.number > last_record_number and not has_skipped
            request = self._choose_adopter(record, is_next=is_next)
            if request is not None:
                self.adopt(request, key)
                return True
            if record.number >= last_record_number:
                has_skipped = True
        return False

    def _choose_adopter(self, record: JournalEntry, *, is_next: bool) -> EntryRequest | None:
        """Return the request that adopts the record, preferably a request from the record's own branch.

        All sleeps of asyncio share one identity, and so do all its timeouts. So an exact match also needs the same
        duration. A timer that only has the same line, like `asyncio.sleep(random())`, is a weaker match. It adopts only
        the very next record, and never the record of another branch that is still running.

        is_next: no other unclaimed record lies between the replay and this record.
        """
        exact_matches = []
        line_matches = []
        for request in filter(_is_unstarted, self._without_entry.get(identity_of(record), ())):
            operation = operation_of(request)
            has_same_duration = operation.is_unnamed_sleep and operation.wait_ms == record.wait_ms
            is_exact = operation.kind != "timer" or has_same_duration
            if is_exact and not operation.is_earlier_round_of(record):
                exact_matches.append(request)
            elif is_next and operation.has_line_of(record):
                line_matches.append(request)

        for request in (*exact_matches, *line_matches):
            if request.operation.branch.id == record.branch:
                return request
        if exact_matches:
            return exact_matches[0]
        if line_matches and record.branch not in self._branches.live_ids:
            return line_matches[0]
        return None


def _event_slot(request: EntryRequest) -> str:
    """Return the slot of the request's signal, or else its own slot, in which the end of a child arrives."""
    return request.slots[-1]


def _is_unstarted(request: EntryRequest) -> bool:
    return request.task is None and not request.done()
