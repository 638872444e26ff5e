"""Deliveries to the operations that new code has moved or inserted."""

from collections import defaultdict
from math import inf
from typing import final

from kvstore.common.task_rules import is_record
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.deliveries import Deliveries, Want, discard
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.branches import LenientBranches
from kvstore.tasks.workflows.lenient.replay import LenientReplay, operation_of, place_of


@final
class LenientDeliveries(Deliveries):
    _replay: LenientReplay

    def __init__(self, journal: Journal, replay: LenientReplay, branches: LenientBranches) -> None:
        super().__init__(journal, replay)
        self._branches = branches
        self.compensations: set[Want] = set()  # a cancellation waits for them before it reaches further branches
        self._unmatched: dict[str, dict[Want, None]] = defaultdict(dict)  # by identity: those without a record

    def add(self, want: Want) -> None:
        self._replay.dropped.pop(operation_of(want), None)
        if not operation_of(want).is_matched and self._replay.unclaimed:
            self._unmatched[want.operation.identity][want] = None
        if self._branches.is_cancelled and (want.operation.is_handling or not want.is_wait):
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
        return [want for wants in self._unmatched.values() for want in wants if want.task is None and not want.done()]

    def _rank(self, entry: JournalEntry) -> float:
        place = place_of(entry)
        return place - 0.5 if place else entry.number

    @property
    def limit(self) -> float:
        """An operation that the cancellation has kept from starting must not take a record of the compensation."""
        return inf if self._branches.is_cancelled else self._journal.cancelling or inf

    def oldest(self, closed_from: float) -> float:
        while True:
            rank = super().oldest(closed_from)
            if not (self._unmatched and self._adopt_equal(min(rank, self.limit))):
                return rank

    def promote(self, closed_from: float) -> bool:
        """Deliver a signal or the end of a child to an inserted operation, ahead of its turn."""
        offers = []
        for want in self.wants:
            entries = self._journal.undelivered.get(want.slots[-1])
            if entries and self._replay.is_placed(operation_of(want)):
                entry = entries[0]
                if not is_record(entry) and entry.number < closed_from and want.accepts(entry):
                    offers.append((entry, want))
        if offers:
            self._replay.promoted, want = min(offers, key=lambda offer: offer[0].number)
            self._deliver_from(want.slots[-1], want)
        return bool(offers)

    def adopt(self, want: Want, key: str) -> None:
        self.remove(want)
        self._replay.claim(want.operation, key)
        operation_of(want).place = 0
        self.add(want)

    def _adopt_equal(self, before: float) -> bool:
        """Give a record whose turn has come to an equal operation, since new code may have changed the branches."""
        is_next = True
        for key, record in self._replay.unclaimed.items():
            if record.number > before:
                break
            want = self._heir(record, is_next=is_next and record.number > self._replay.position)
            if want is not None:
                self.adopt(want, key)
                return True
            is_next &= record.number < self._replay.position
        return False

    def _heir(self, record: JournalEntry, *, is_next: bool) -> Want | None:
        """A timer with another duration adopts only the very next record, and none of another live branch."""
        equal = []
        similar = []
        for want in self._unmatched.get(record.key.rpartition(".")[0], ()):
            operation = operation_of(want)
            if want.task is not None or want.done():
                continue
            has_duration = operation.kind != "timer" or 0 < operation.wait_ms == record.wait_ms
            if has_duration and not operation.precedes(record):
                equal.append(want)
            elif is_next and operation.has_line_of(record):
                similar.append(want)
        own = [want for want in (*equal, *similar) if want.operation.branch.id == record.branch]
        if record.branch in self._branches.live_ids:
            similar.clear()
        return next(iter(own or equal or similar), None)
