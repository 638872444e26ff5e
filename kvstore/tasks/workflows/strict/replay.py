"""Checks that a replay does exactly what the earlier attempts have done.

Whenever all branches are blocked, the state of a run follows from the journal so far. Its *fingerprint* is a hash of
which operation has received which entry, and of the operations that are waiting. Each new entry is *stamped* with the
latest fingerprint. So a replay also notices changes that leave no record unclaimed, such as an added parallel step.
"""

from heapq import heappop, heappush
from typing import Final, NamedTuple, final

from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.workflows.deliveries import Deliveries, Want
from kvstore.tasks.workflows.journal import EFFECTS, STRICT_STAMP, Journal, Kind, stamp_of
from kvstore.tasks.workflows.replay import Replay

# Journals hold fingerprints, so the way to compute them must not change.
_MODULUS: Final = 2**61 - 1
_FACTOR: Final = 1_000_003


class Stamp(NamedTuple):
    seen: int = 0  # the newest entry when the fingerprint was taken
    fingerprint: int = 0  # 0: there is none
    independent_from: int = 0  # the operation was called before this entry, and is no compensation; 0: it may be

    @staticmethod
    def of(entry: JournalEntry) -> "Stamp":
        return Stamp(*stamp_of(entry, STRICT_STAMP)[: len(Stamp._fields)])


@final
class StrictReplay(Replay):
    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)
        self._stamps: list[Stamp] = []  # a heap of those that the replay has not come to

    def expect_more(self) -> None:
        journal = self._journal
        for entry in journal.unseen_records:
            stamp = Stamp.of(entry)
            # A resumed run has forgotten its failure, so it does not come to the same states again.
            if stamp.fingerprint and entry.number > journal.rewound:
                heappush(self._stamps, stamp)
            # But it must come to the steps that were running beside the failure, or it might repeat them.
            is_first = entry.kind in EFFECTS and journal.first.get(entry.key) == entry.number
            if is_first and 0 < stamp.independent_from <= journal.abandoned.get(entry.number, 0):
                journal.expected.append(entry)
        journal.expected.sort(key=lambda entry: entry.number)
        super().expect_more()

    def _expect(self, entry: JournalEntry) -> None:
        if entry.kind == Kind.PATCH and entry.data == b"false":  # code without the patch does the same
            return
        # The journal knows where a compensation began only from its first step on.
        is_compensation = stamp_of(entry, STRICT_STAMP) and not Stamp.of(entry).independent_from
        if not (is_compensation and entry.number < self._journal.rewound and entry.kind != Kind.STEP):
            super()._expect(entry)

    @property
    def is_in_past(self) -> bool:
        """Whether earlier attempts have come further than the replay."""
        return bool(self.unclaimed or self._stamps)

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
