"""Checks that a replay does exactly what the earlier attempts have done.

Whenever all branches are blocked, the state of a run follows from the journal so far. Its *fingerprint* is a hash of
which operation has received which entry, and of the operations that are waiting. Each new entry is *stamped* with the
latest fingerprint. So a replay also notices changes that leave no record unclaimed, such as an added parallel step.
"""

from heapq import heappop, heappush
from typing import Final, NamedTuple, final

from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.workflows.deliveries import Deliveries, Want
from kvstore.tasks.workflows.journal import BEGINNINGS, EFFECTS, STRICT_STAMP, Journal, Kind, stamp_of
from kvstore.tasks.workflows.replay import Replay

# Journals hold fingerprints, so the way to compute them must not change.
_MODULUS: Final = 2**61 - 1
_FACTOR: Final = 1_000_003

_ROOT: Final = 0  # the id of the function's own branch
_STAMPED: Final = {*BEGINNINGS, Kind.TIMEOUT} - {Kind.PATCH}  # a patch is written before the branches are blocked


class Stamp(NamedTuple):
    seen: int = 0  # the newest entry when the fingerprint was taken
    fingerprint: int = 0  # 0: there is none
    called_after: int = 0  # this and the next are those of the entry's `Operation`
    is_handling: int = 0

    @staticmethod
    def of(entry: JournalEntry) -> "Stamp":
        return Stamp(*stamp_of(entry, STRICT_STAMP)[: len(Stamp._fields)])


@final
class StrictReplay(Replay):
    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)
        self._stamps: list[Stamp] = []  # a heap of those that the replay has not come to
        self.unverified_until = 0  # the newest record, if it has no fingerprint that counts
        self.is_switching = False  # lenient code has written the newest record

    def expect_more(self) -> None:
        journal = self._journal
        compensation = self._compensation()
        intact_until = self._intact_until(compensation)
        for entry in journal.unseen_records:
            stamp = Stamp.of(entry)
            is_binding = stamp.fingerprint and (entry.number > journal.rewound or stamp.seen < intact_until)
            if is_binding:
                heappush(self._stamps, stamp)
            if entry.kind in _STAMPED:
                self.unverified_until = 0 if is_binding else entry.number
                self.is_switching = not stamp_of(entry, STRICT_STAMP)
            if self._ran_beside_failure(entry):
                journal.expected.append(entry)
        journal.expected = [entry for entry in journal.expected if entry.number not in compensation]
        journal.expected.sort(key=lambda entry: entry.number)
        super().expect_more()

    def _ran_beside_failure(self, entry: JournalEntry) -> bool:
        """A resumed run must come to such a step or child, or it might repeat it."""
        journal = self._journal
        is_first = entry.kind in EFFECTS and journal.first.get(entry.key) == entry.number
        if not (is_first and stamp_of(entry, STRICT_STAMP)):
            return False
        stamp = Stamp.of(entry)
        return not stamp.is_handling and stamp.called_after < journal.abandoned.get(entry.number, 0)

    def _compensation(self) -> set[int]:
        """Return the records of the handlers in which a resumed run had ended.

        The journal knows where a compensation began only from the end of its first step on.
        """
        journal = self._journal
        records = [entry for entry in journal.unseen_records if entry.number < journal.rewound]
        abandoned = {entry.key for entry in records if entry.number in journal.abandoned}
        numbers = set()
        working = {_ROOT}  # the branches with a call outside of handlers between an entry and the next failure
        for entry in reversed(records):
            if entry.kind == Kind.FAILED:
                working.clear()
            elif entry.kind in BEGINNINGS and entry.call:
                may_repeat_effect = entry.kind in EFFECTS and entry.key not in abandoned
                if not Stamp.of(entry).is_handling:
                    working.add(entry.branch)
                elif working.isdisjoint([_ROOT, entry.branch]) and not may_repeat_effect:
                    numbers.add(entry.number)
        return numbers

    def _intact_until(self, compensation: set[int]) -> int:
        """Return the entry before which a resumed run comes to the same states as before its failure."""
        journal = self._journal
        removed = compensation.union(journal.forgotten, journal.abandoned)
        calls = [
            Stamp.of(entry).called_after
            for entry in journal.unseen_records
            if entry.call and (entry.number in removed or entry.key in journal.discarded)
        ]
        return min([journal.rewound, *removed, *calls])

    def _expect(self, entry: JournalEntry) -> None:
        # Code without the call does the same as a patch that is False or retired.
        if entry.kind != Kind.PATCH or entry.data == b"true":
            super()._expect(entry)

    @property
    def is_in_past(self) -> bool:
        """Whether earlier attempts have come further than the replay."""
        return bool(self.unclaimed or self._stamps)

    @property
    def is_in_unverified_past(self) -> bool:
        if not self.unverified_until:
            return False
        return self.delivered < self.unverified_until or self.delivered <= self._journal.suspended_at

    def missed_record(self, before: float) -> JournalEntry | None:
        """Return a record whose operation should have been called before the delivery of this entry."""
        record = next(iter(self.unclaimed.values()), None)
        return record if record is not None and record.number < before else None

    def pass_stamps(self, before: float, fingerprint: int) -> Stamp | None:
        """Pass the stamps from before this entry, and return the first one that has another fingerprint."""
        while self._stamps and self._stamps[0].seen < before:
            if self._stamps[0].fingerprint != fingerprint:
                return self._stamps[0]
            heappop(self._stamps)
        return None


@final
class StrictDeliveries(Deliveries):
    """Keeps the run's fingerprint."""

    _received = 0
    _waiting = 0  # a sum, so that the order in which branches start does not count
    last_event = 0  # the newest delivered entry that has ended an operation

    @property
    def fingerprint(self) -> int:
        return 1 + (self._received * _FACTOR + self._waiting) % _MODULUS

    def _count(self, want: Want, sign: int) -> None:
        super()._count(want, sign)
        self._waiting += sign * want.operation.call

    def _complete(self, want: Want, entry: JournalEntry) -> None:
        self._received = (self._received * _FACTOR + want.operation.call + entry.number) % _MODULUS
        if entry.kind not in (Kind.SLEEP, Kind.WAIT, Kind.RETRY) or want.is_interrupted:
            self.last_event = max(self.last_event, entry.number)
        super()._complete(want, entry)

    def missed_interruption(self, number: float) -> JournalEntry | None:
        """Return the next entry, if it records the interruption of a step that the replay has not interrupted."""
        is_binding = self._journal.rewound < number <= self._journal.loaded
        if not (is_binding and self._offers and self._offers[0][0] == number):
            return None
        want, entry = self.peek()
        is_interruption = entry.kind == Kind.RETRY and entry.state == CANCELLED
        return entry if is_interruption and not want.is_interrupted else None
