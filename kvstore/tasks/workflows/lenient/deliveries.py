"""Deliveries to the operations that new code has moved or inserted.

A *want* is an operation's request for a journal entry. An operation that has found no record of its own call is
*unmatched*. If new code has moved it, it *adopts* the record of an equal call, and is that record's *heir*. If new code
has inserted it into the past, it has a *place*: the number of the entry before which its own entries are delivered.
"""

from collections import defaultdict
from math import inf
from typing import Final, final

from kvstore.common.task_rules import is_record
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.deliveries import Deliveries, Want, discard
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.branches import LenientBranches
from kvstore.tasks.workflows.lenient.operations import operation_of, place_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.replay import identity_of

PLACE_LEAD: Final = 0.5  # an entry with the place N has the rank N - 0.5, and so is delivered just before entry N


@final
class LenientDeliveries(Deliveries):
    _replay: LenientReplay

    def __init__(self, journal: Journal, replay: LenientReplay, branches: LenientBranches) -> None:
        super().__init__(journal, replay)
        self._branches = branches
        self.compensations: set[Want] = set()  # a cancellation waits for them before it reaches further branches
        self._unmatched: dict[str, dict[Want, None]] = defaultdict(dict)  # by identity: those without a record

    def add(self, want: Want) -> None:
        operation = operation_of(want)
        self._replay.dropped.pop(operation, None)
        if not operation.is_matched and self._replay.unclaimed:
            self._unmatched[operation.identity][want] = None
        may_compensate = operation.is_handling or not want.is_wait
        if self._branches.is_cancelled and may_compensate:
            self.compensations.add(want)
        super().add(want)

    def remove(self, want: Want) -> None:
        if want.cancelled():
            self._replay.dropped[operation_of(want)] = None
        self.compensations.discard(want)
        discard(self._unmatched, want.operation.identity, want)
        super().remove(want)

    @property
    def has_unmatched(self) -> bool:
        return bool(self._unmatched)

    def unmatched(self) -> list[Want]:
        """Return the wants that might still adopt a record."""
        return [want for wants in self._unmatched.values() for want in wants if _is_unstarted(want)]

    def _rank(self, entry: JournalEntry) -> float:
        place = place_of(entry)
        return place - PLACE_LEAD if place else entry.number

    @property
    def limit(self) -> float:
        """The entry after which no record is adopted for now.

        An operation that the cancellation has kept from starting must not take a record of the compensation.
        """
        if self._branches.is_cancelled:
            return inf
        return self._journal.cancelling or inf

    def oldest(self, closed_from: float) -> float:
        """Let unmatched operations adopt the records whose turn has come. Then return the rank of the next entry."""
        while True:
            rank = super().oldest(closed_from)
            if not self._unmatched:
                return rank
            has_adopted = self._adopt_equal(min(rank, self.limit))
            if not has_adopted:
                return rank

    def promote(self, closed_from: float) -> bool:
        """Deliver a signal or the end of a child to an inserted operation, ahead of its turn."""
        events: dict[Want, JournalEntry] = {}
        for want in self.wants:
            event = self._next_event(want)
            if event is not None and event.number < closed_from:
                events[want] = event
        if not events:
            return False

        receiver = min(events, key=lambda want: events[want].number)
        self._replay.promoted = events[receiver]
        self._deliver_from(_event_slot(receiver), receiver)
        return True

    def _next_event(self, want: Want) -> JournalEntry | None:
        """Return the signal or the end of a child that is there for an inserted operation."""
        entries = self._journal.undelivered.get(_event_slot(want))
        if not entries or not self._replay.is_placed(operation_of(want)):
            return None
        entry = entries[0]
        if is_record(entry) or not want.accepts(entry):
            return None
        return entry

    def adopt(self, want: Want, key: str) -> None:
        """Let a waiting operation claim a record that another call has made."""
        self.remove(want)
        self._replay.claim(want.operation, key)
        operation_of(want).place = 0  # it has a record, so it is not inserted after all
        self.add(want)

    def _adopt_equal(self, before: float) -> bool:
        """Give a record whose turn has come to an equal operation, since new code may have changed the branches."""
        position = self._replay.position
        has_skipped = False  # whether a record from the replay's position on has found no heir
        for key, record in self._replay.unclaimed.items():
            if record.number > before:
                break
            is_next = record.number > position and not has_skipped
            want = self._heir(record, is_next=is_next)
            if want is not None:
                self.adopt(want, key)
                return True
            if record.number >= position:
                has_skipped = True
        return False

    def _heir(self, record: JournalEntry, *, is_next: bool) -> Want | None:
        """Return the want that adopts the record, preferably one of the record's own branch.

        A timer with another duration adopts only the very next record, and none of another live branch.
        """
        equal = []
        similar = []  # from the same line, but with another duration
        for want in filter(_is_unstarted, self._unmatched.get(identity_of(record), ())):
            operation = operation_of(want)
            has_same_duration = operation.kind != "timer" or 0 < operation.wait_ms == record.wait_ms
            if has_same_duration and not operation.precedes(record):
                equal.append(want)
            elif is_next and operation.has_line_of(record):
                similar.append(want)

        for want in (*equal, *similar):
            if want.operation.branch.id == record.branch:
                return want
        if equal:
            return equal[0]
        if similar and record.branch not in self._branches.live_ids:
            return similar[0]
        return None


def _event_slot(want: Want) -> str:
    """Return the slot of the want's signal, or else its own slot, in which the end of a child arrives."""
    return want.slots[-1]


def _is_unstarted(want: Want) -> bool:
    return want.task is None and not want.done()
