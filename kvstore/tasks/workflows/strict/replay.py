"""Tracks what a strict replay has yet to repeat: the calls and the states of the run's earlier attempts.

Calls: the first journal entry of a call is its *record*. The replay *claims* a record by making the same call again.

States: whenever all branches (asyncio tasks) of a run are blocked, its state follows from the journal so far. Its
*fingerprint* is a hash of which call has received which entry, and of the calls that are waiting. Each new entry is
*stamped* with the latest fingerprint. So a replay also notices an added parallel step, although it claims all records.

There are two exceptions:

- A failed run can be *resumed*. It then tries the failed call again, and skips the error handlers that had undone its
  work (its *compensation*). So it need not repeat the *aftermath*, the entries that followed from the failure.
  `journal.rewinds` lists those entries, and its `last_at` is the number of the entry at which the run was last resumed.
- *Lenient* code, a version of the workflow without `strict=True`, writes no fingerprints. A past that does not end with
  a valid fingerprint is *unverified*.
"""

from heapq import heappop, heappush
from math import inf
from typing import Final, NamedTuple, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.entries import BEGINNINGS, EFFECTS, PATCH_APPLIED, STRICT_STAMP, Kind, stamp_of
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.replay import Operation, Replay

END_OF_JOURNAL: Final = inf  # the position after all entries, for comparisons with their numbers
NO_FINGERPRINT: Final = 0
_ROOT_BRANCH: Final = 0  # the id of the function's own branch
_STAMPED: Final = {*BEGINNINGS, Kind.TIMEOUT} - {Kind.PATCH}  # a patch is written before the branches are blocked


class Stamp(NamedTuple):
    """What an entry records about the run's state. Journals store these fields as numbers, in this order."""

    taken_after: int = 0  # the number of the newest entry when the fingerprint was taken
    fingerprint: int = NO_FINGERPRINT
    called_after: int = 0  # the number of the newest delivered entry when the stamped operation was called
    is_handling_error: int = 0  # 1 if the operation was called while an exception was being handled

    @staticmethod
    def of(entry: JournalEntry) -> "Stamp":
        """Return the entry's stamp, which is all zeros if it has none. Any further numbers are ignored."""
        return Stamp(*stamp_of(entry, STRICT_STAMP)[: len(Stamp._fields)])


@final
class StrictReplay(Replay[Operation]):
    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)
        self._pending_stamps: list[Stamp] = []  # a heap of the stamps that the replay has not reached yet
        self.last_unverified_number = 0  # the number of the newest record if it has no valid fingerprint; otherwise 0
        self.follows_lenient_code = False  # lenient code has written the newest record

    def expect_more(self) -> None:
        """Collect the newly loaded stamps that the replay must match, and the records that it must claim."""
        journal = self._journal
        compensation = self._compensation_numbers()
        first_changed_number = self._first_number_changed_by_resume(compensation)
        for entry in journal.past.newly_loaded:
            stamp = Stamp.of(entry)
            is_after_resume = entry.number > journal.rewinds.last_at
            is_still_valid = is_after_resume or stamp.taken_after < first_changed_number
            must_match = stamp.fingerprint != NO_FINGERPRINT and is_still_valid
            if must_match:
                heappush(self._pending_stamps, stamp)
            if entry.kind in _STAMPED:
                self.last_unverified_number = 0 if must_match else entry.number
                self.follows_lenient_code = not stamp_of(entry, STRICT_STAMP)
            if self._was_running_at_failure(entry):
                journal.past.records_to_claim.append(entry)

        journal.past.records_to_claim = [
            entry for entry in journal.past.records_to_claim if entry.number not in compensation
        ]
        journal.past.records_to_claim.sort(key=lambda entry: entry.number)
        super().expect_more()

    def _was_running_at_failure(self, entry: JournalEntry) -> bool:
        """Whether a step or a child was called before the run's failure, and got its record after it.

        A resumed run must claim such a record, or it might repeat the effect.
        """
        journal = self._journal
        if entry.kind not in EFFECTS or journal.index.first_number_by_key.get(entry.key) != entry.number:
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
        records = [entry for entry in journal.past.newly_loaded if entry.number < journal.rewinds.last_at]
        aftermath_keys = {entry.key for entry in records if entry.number in journal.rewinds.aftermath}
        numbers = set()

        # Walk backwards. A handler's call is compensation if neither its branch nor the root went back to ordinary
        # work before the next FAILED entry. The set begins with the root, so nothing after the last failure counts.
        back_at_work = {_ROOT_BRANCH}
        for entry in reversed(records):
            if entry.kind == Kind.FAILED:
                back_at_work.clear()
            elif entry.kind in BEGINNINGS and entry.call:
                if not Stamp.of(entry).is_handling_error:
                    back_at_work.add(entry.branch)
                    continue
                if entry.kind in EFFECTS and entry.key not in aftermath_keys:
                    continue  # the run must claim this record, or it might repeat the effect
                if back_at_work.isdisjoint([_ROOT_BRANCH, entry.branch]):
                    numbers.add(entry.number)
        return numbers

    def _first_number_changed_by_resume(self, compensation: set[int]) -> int:
        """Return the entry number before which a resumed run passes through the same states as before its failure."""
        journal = self._journal
        removed = compensation.union(journal.rewinds.forgotten, journal.rewinds.aftermath)
        first_number = min([journal.rewinds.last_at, *removed])
        for entry in journal.past.newly_loaded:
            is_removed = entry.number in removed or entry.key in journal.rewinds.discarded_keys
            if entry.call and is_removed:
                first_number = min(first_number, Stamp.of(entry).called_after)
        return first_number

    def _expect(self, entry: JournalEntry) -> None:
        # Only a patch that was True must be claimed. If it was False or retired, code without the `patched` call
        # behaves the same.
        if entry.kind != Kind.PATCH or entry.data == PATCH_APPLIED:
            super()._expect(entry)

    @property
    def is_in_past(self) -> bool:
        """Whether earlier attempts have come further than the replay."""
        return bool(self.unclaimed or self._pending_stamps)

    @property
    def has_unverified_past(self) -> bool:
        return self.last_unverified_number != 0

    @property
    def is_in_unverified_past(self) -> bool:
        """Whether earlier attempts have passed this point, but have left no fingerprint to compare with."""
        if not self.has_unverified_past:
            return False
        if self.last_delivered < self.last_unverified_number:
            return True
        # The run may have read further entries, without writing any, before it was last suspended.
        return self.last_delivered <= self._journal.past.suspended_at

    def skipped_record(self, before: float) -> JournalEntry | None:
        """Return a record whose operation should have been called before the delivery of this entry."""
        record = next(iter(self.unclaimed.values()), None)
        if record is None or record.number >= before:
            return None
        return record

    def consume_stamps(self, before: float, fingerprint: int) -> Stamp | None:
        """Consume the stamps from before this entry. Stop at the first with another fingerprint, and return it."""
        while self._pending_stamps and self._pending_stamps[0].taken_after < before:
            if self._pending_stamps[0].fingerprint != fingerprint:
                return self._pending_stamps[0]
            heappop(self._pending_stamps)
        return None
