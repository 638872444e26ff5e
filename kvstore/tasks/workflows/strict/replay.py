"""Tracks what the replay of a run with `strict=True` has yet to repeat: the calls and states of earlier attempts.

Calls: the first journal entry of a call is its *record*. The replay *claims* a record by making the same call again.

States: each entry has a *stamp* with a *fingerprint*, a hash of the run's state, which the replay must reach too. If
`step(a)` becomes `gather(step(a), step(b))`, all records are claimed, but the fingerprint differs.

The *past* is what earlier attempts have done. It is *unverified* if its newest record has no fingerprint to compare
with: code without `strict=True` wrote it, the state depended on timing, or resuming the run has undone that state.
"""

from heapq import heappop, heappush
from math import inf
from typing import Final, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.replay import Operation, Replay, identity_of
from kvstore.tasks.workflows.journal.entries import BEGINNINGS, PATCH_APPLIED, Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.strict.arguments import changed_fields, recorded_hashes
from kvstore.tasks.workflows.strict.resumption import Resumption
from kvstore.tasks.workflows.strict.stamps import NO_FINGERPRINT, Stamp, has_stamp

END_OF_JOURNAL: Final = inf  # the position after all entries, for comparisons with their numbers
# The kinds of entries in which strict code stores its current fingerprint. A fingerprint is taken when all of the
# run's tasks are blocked, and `patched()` writes its entry without waiting for that.
_FINGERPRINTED_KINDS: Final = {*BEGINNINGS, Kind.TIMEOUT} - {Kind.PATCH}


@final
class StrictReplay(Replay[Operation]):
    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)
        self.fields = changed_fields
        self._identities_by_values: dict[int, set[str]] = {}  # of the recorded calls, by their first value hash
        self._pending_stamps: list[Stamp] = []  # a heap of the stamps that the replay has not reached yet
        self.last_unverified_number = 0  # the number of the newest record if it has no valid fingerprint; otherwise 0
        self.follows_lenient_code = False  # code without `strict=True` has written the newest record

    def load_records(self) -> None:
        """Collect the newly loaded stamps that the replay must match, and the records that it must claim."""
        past = self._journal.past
        resumption = Resumption(self._journal)  # a run that has failed and was resumed need not repeat everything
        for entry in past.newly_loaded:
            self._load_stamp(entry, resumption)
            if hashes := recorded_hashes(entry):
                self._identities_by_values.setdefault(hashes[0], set()).add(identity_of(entry))
        past.records_to_claim = resumption.required_records()  # the base class takes them from there
        super().load_records()

    def recorded_identity(self, identity: str, value_hash: int) -> str:
        """Return the identity under which the journal has a call with these values, or else the call's own."""
        recorded = self._identities_by_values.get(value_hash)
        return identity if recorded is None or identity in recorded else min(recorded)

    def _load_stamp(self, entry: JournalEntry, resumption: Resumption) -> None:
        """Queue the entry's stamp for comparison, and note whether a past that ends with this entry is verified."""
        stamp = Stamp.of(entry)
        must_match = stamp.fingerprint != NO_FINGERPRINT and resumption.is_stamp_valid(stamp, entry.number)
        if must_match:
            heappush(self._pending_stamps, stamp)
        if entry.kind in _FINGERPRINTED_KINDS:
            self.last_unverified_number = 0 if must_match else entry.number
            self.follows_lenient_code = not has_stamp(entry)

    def _add_unclaimed(self, entry: JournalEntry) -> None:
        # A `patched()` call must be repeated only if it chose the new of two code paths. Otherwise, code without the
        # call behaves the same.
        if entry.kind != Kind.PATCH or entry.data == PATCH_APPLIED:
            super()._add_unclaimed(entry)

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
        is_before_newest_record = self.last_delivered < self.last_unverified_number
        if is_before_newest_record:
            return True
        # The run may have read further entries, without writing any, before it was last suspended.
        return self.last_delivered <= self._journal.past.suspended_at

    def skipped_record(self, before_number: float) -> JournalEntry | None:
        """Return a record whose operation should have been called before the entry `before_number` is delivered."""
        record = next(iter(self.unclaimed.values()), None)
        if record is None or record.number >= before_number:
            return None
        return record

    def consume_until_mismatch(self, before_number: float, fingerprint: int) -> Stamp | None:
        """Consume the stamps taken before that entry number. Stop at one with another fingerprint, and return it."""
        while self._pending_stamps and self._pending_stamps[0].taken_after < before_number:
            if self._pending_stamps[0].fingerprint != fingerprint:
                return self._pending_stamps[0]
            heappop(self._pending_stamps)
        return None
