"""Checks that a replay does exactly what the earlier attempts have done.

Whenever all branches are blocked, the state of a run follows from the journal so far. Its *fingerprint* is a hash of
which operation has received which entry, and of the operations that are waiting. Each new entry is *stamped* with the
latest fingerprint. So a replay also notices changes that leave no record unclaimed, such as an added parallel step.

A failed run can be *resumed*, at the entry `rewinds.last_at`. It then forgets its failure and does not compensate
again, so it need not match the stamps and records from that part of the journal, the *aftermath*.

*Lenient* code is a version of the workflow without `strict=True`. Its entries have no fingerprints.
"""

from heapq import heappop, heappush
from typing import Final, NamedTuple, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.entries import BEGINNINGS, EFFECTS, STRICT_STAMP, Kind, stamp_of
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.replay import Replay

NO_FINGERPRINT: Final = 0
_ROOT: Final = 0  # the id of the function's own branch
_STAMPED: Final = {*BEGINNINGS, Kind.TIMEOUT} - {Kind.PATCH}  # a patch is written before the branches are blocked


class Stamp(NamedTuple):
    seen: int = 0  # the number of the newest entry when the fingerprint was taken
    fingerprint: int = NO_FINGERPRINT
    called_after: int = 0  # the number of the newest delivered entry when the stamped operation was called
    is_handling_error: int = 0  # 1 if the operation was called while an exception was being handled

    @staticmethod
    def of(entry: JournalEntry) -> "Stamp":
        """Return the entry's stamp, which is all zeros if it has none. Any further numbers are ignored."""
        return Stamp(*stamp_of(entry, STRICT_STAMP)[: len(Stamp._fields)])


@final
class StrictReplay(Replay):
    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)
        self._stamps: list[Stamp] = []  # a heap of the stamps that the replay has not reached yet
        self.unverified_until = 0  # the number of the newest record if it has no valid fingerprint; otherwise 0
        self.follows_lenient_code = False  # lenient code has written the newest record

    def expect_more(self) -> None:
        """Take over the newly loaded stamps and records that the replay must come to."""
        journal = self._journal
        compensation = self._compensation_numbers()
        intact_until = self._intact_until(compensation)
        for entry in journal.newly_loaded:
            stamp = Stamp.of(entry)
            is_intact = entry.number > journal.rewinds.last_at or stamp.seen < intact_until
            must_match = stamp.fingerprint != NO_FINGERPRINT and is_intact
            if must_match:
                heappush(self._stamps, stamp)
            if entry.kind in _STAMPED:
                self.unverified_until = 0 if must_match else entry.number
                self.follows_lenient_code = not stamp_of(entry, STRICT_STAMP)
            if self._ran_beside_failure(entry):
                journal.records_to_claim.append(entry)

        journal.records_to_claim = [entry for entry in journal.records_to_claim if entry.number not in compensation]
        journal.records_to_claim.sort(key=lambda entry: entry.number)
        super().expect_more()

    def _ran_beside_failure(self, entry: JournalEntry) -> bool:
        """Whether a step or a child was called before the run's failure, and got its record after it.

        A resumed run must come to such a record, or it might repeat the effect.
        """
        journal = self._journal
        if entry.kind not in EFFECTS or journal.first_number_by_key.get(entry.key) != entry.number:
            return False
        if not stamp_of(entry, STRICT_STAMP):
            return False

        stamp = Stamp.of(entry)
        failed_at = journal.rewinds.aftermath.get(entry.number, 0)  # 0 if the entry has not followed a failure
        return not stamp.is_handling_error and stamp.called_after < failed_at

    def _compensation_numbers(self) -> set[int]:
        """Return the numbers of the records that a resumed run need not claim, because they handled its failure.

            except Exception:
                await sleep(5)         # entry 3
                await step(release)    # entry 4
                raise

        `rewinds.aftermath` may begin only at entry 4, the first step of the compensation. The resumed run never enters
        the handler, so entry 3 must be found too. Its stamp shows that it was called in a handler.
        """
        journal = self._journal
        records = [entry for entry in journal.newly_loaded if entry.number < journal.rewinds.last_at]
        aftermath_keys = {entry.key for entry in records if entry.number in journal.rewinds.aftermath}
        numbers = set()

        # Walk backwards. A handler's call is compensation if neither its branch nor the root went back to ordinary
        # work before the next FAILED entry. The set begins with the root, so nothing after the last failure counts.
        back_at_work = {_ROOT}
        for entry in reversed(records):
            if entry.kind == Kind.FAILED:
                back_at_work.clear()
            elif entry.kind in BEGINNINGS and entry.call:
                if not Stamp.of(entry).is_handling_error:
                    back_at_work.add(entry.branch)
                    continue
                if entry.kind in EFFECTS and entry.key not in aftermath_keys:
                    continue  # the run must come to this record, or it might repeat the effect
                if back_at_work.isdisjoint([_ROOT, entry.branch]):
                    numbers.add(entry.number)
        return numbers

    def _intact_until(self, compensation: set[int]) -> int:
        """Return the entry number before which a resumed run passes through the same states as before its failure."""
        journal = self._journal
        removed = compensation.union(journal.rewinds.forgotten, journal.rewinds.aftermath)
        until = min([journal.rewinds.last_at, *removed])
        for entry in journal.newly_loaded:
            is_removed = entry.number in removed or entry.key in journal.rewinds.discarded_keys
            if entry.call and is_removed:
                until = min(until, Stamp.of(entry).called_after)
        return until

    def _expect(self, entry: JournalEntry) -> None:
        # Only a patch that was True must be claimed. If it was False or retired, code without the `patched` call
        # behaves the same.
        if entry.kind != Kind.PATCH or entry.data == b"true":
            super()._expect(entry)

    @property
    def is_in_past(self) -> bool:
        """Whether earlier attempts have come further than the replay."""
        return bool(self.unclaimed or self._stamps)

    @property
    def is_in_unverified_past(self) -> bool:
        """Whether earlier attempts have passed this point, but have left no fingerprint to compare with."""
        if not self.unverified_until:
            return False
        return self.last_delivered < self.unverified_until or self.last_delivered <= self._journal.suspended_at

    def skipped_record(self, before: float) -> JournalEntry | None:
        """Return a record whose operation should have been called before the delivery of this entry."""
        record = next(iter(self.unclaimed.values()), None)
        if record is None or record.number >= before:
            return None
        return record

    def consume_stamps(self, before: float, fingerprint: int) -> Stamp | None:
        """Consume the stamps from before this entry. Stop at the first with another fingerprint, and return it."""
        while self._stamps and self._stamps[0].seen < before:
            if self._stamps[0].fingerprint != fingerprint:
                return self._stamps[0]
            heappop(self._stamps)
        return None
