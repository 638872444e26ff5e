"""Matches the operations of a replay with the records of earlier attempts.

A *record* is the first journal entry of an operation, and a *branch* is an asyncio task of the run. If two branches
each call `step(charge, 7)`, three values describe these operations:

    identity     a digest of the kind, name and arguments    the same for both
    key          IDENTITY.1 and IDENTITY.2                   depends on which branch came first
    call_hash    a hash of the branch and of its call        differs, and is the same in every replay

The journal stores entries by key. A replayed operation looks up its key by its `call_hash`, and so *claims* the record
that its own branch has made. Release 0.2 stored no hashes, so its records are claimed in the order of the keys.

A *patch* is a call of `patched(name)`, which guards a change of the code. It is *applied* if the run took the new path.

The *past* is what earlier attempts have done. The replay must claim its records, and must also reach the *fingerprint*,
a hash of the run's state, in each entry's *stamp*. If `step(a)` becomes `gather(step(a), step(b))`, all records are
claimed, but the fingerprint differs. The past is *unverified* if its newest record has no fingerprint to compare with:
lenient code wrote it, the state depended on timing, or resuming the run has undone that state.
"""

import json
from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from math import inf
from typing import Final, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.arguments import recorded_hashes
from kvstore.tasks.workflows.engine.resumption import Resumption
from kvstore.tasks.workflows.engine.stamps import NO_FINGERPRINT, Stamp
from kvstore.tasks.workflows.identity import Arguments, digest
from kvstore.tasks.workflows.journal.entries import FINGERPRINTED, NOTE, PATCH_APPLIED, STEPS_IN_PROGRESS, Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.loop.branches import Branch

END_OF_JOURNAL: Final = inf  # the position after all entries, for comparisons with their numbers


@dataclass(eq=False, slots=True)
class Operation:
    """One call of a step, a child, a wait, a value or a timer."""

    kind: str
    name: str
    identity: str
    branch: Branch
    call_hash: int  # distinguishes equal calls, whatever the order in which the branches run
    key: str = ""
    record_number: int = 0  # the number of its first entry, if an earlier attempt has written that; otherwise 0
    called_after: int = 0  # the number of the newest delivered entry when the operation was called
    is_handling_error: bool = False  # it was called while an exception was being handled
    # Only for the steps and children (arguments.py)
    arguments: Arguments | None = None
    value_hashes: Sequence[int] = ()

    @property
    def has_record(self) -> bool:
        return self.record_number != 0

    @property
    def has_effect(self) -> bool:
        return self.kind in ("step", "child")


@final
class Replay:
    """Assigns keys to operations, and tracks the records and the stamps that the replay has not reached yet."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.unclaimed: OrderedDict[str, JournalEntry] = OrderedDict()  # records by key, in the journal's order
        # The number of the newest delivered entry. A replay starts at 0, or at the last `continue_as_new`.
        self.last_delivered = journal.continued.number
        self._unclaimed_patches: dict[str, JournalEntry] = {}  # the unclaimed records of applied patches
        self._used_keys = set(journal.rewinds.discarded_keys)  # a rerun from a step must not find its old records
        self._last_suffixes: dict[str, int] = defaultdict(int)  # by identity: the number in the last key that was tried
        self._identities_by_values: dict[int, set[str]] = {}  # of the recorded calls, by their first value hash
        self._pending_stamps: list[Stamp] = []  # a heap of the stamps that the replay has not reached yet
        self.last_unverified_number = 0  # the number of the newest record if it has no valid fingerprint; otherwise 0
        self.noted_keys: set[str] = set()  # of the steps that a note has recorded as running (taken_keys.py)

    def load_records(self) -> None:
        """Collect the newly loaded stamps that the replay must match, and the records that it must claim."""
        past = self._journal.past
        resumption = Resumption(self._journal)  # a run that has failed and was resumed need not repeat everything
        for entry in past.newly_loaded:
            self._load_stamp(entry, resumption)
            if hashes := recorded_hashes(entry):
                self._identities_by_values.setdefault(hashes[0], set()).add(_identity_of(entry))
        records = {record.key: record for record in (*self._load_noted_steps(), *resumption.required_records())}
        for record in sorted(records.values(), key=lambda record: record.number):
            if record.key not in self._used_keys:
                self._add_unclaimed(record)
        past.clear_loaded()

    def _load_noted_steps(self) -> list[JournalEntry]:
        """Return a stand-in for the record of each step that was noted as running since the run was last resumed."""
        resumed_at = self._journal.rewinds.last_resume_number
        steps = [
            JournalEntry(kind=Kind.STEP, number=entry.number, key=key, name=name)
            for entry in self._journal.past.newly_loaded
            if entry.key == NOTE and entry.name == STEPS_IN_PROGRESS and entry.number > resumed_at
            for key, name in json.loads(entry.data).items()
        ]
        self.noted_keys.update(step.key for step in steps)
        return steps

    def _load_stamp(self, entry: JournalEntry, resumption: Resumption) -> None:
        """Queue the entry's stamp for comparison, and note whether a past that ends with this entry is verified."""
        stamp = Stamp.of(entry)
        must_match = stamp.fingerprint != NO_FINGERPRINT and resumption.is_stamp_valid(stamp, entry.number)
        if must_match:
            heappush(self._pending_stamps, stamp)
        if entry.kind in FINGERPRINTED:
            self.last_unverified_number = 0 if must_match else entry.number

    def _add_unclaimed(self, record: JournalEntry) -> None:
        if record.kind == Kind.PATCH:
            if record.data != PATCH_APPLIED:  # it has not chosen the new of two paths, so code without it is the same
                return
            self._unclaimed_patches[record.key] = record
        self.unclaimed[record.key] = record

    # Keys

    def identity(self, *values: object) -> str:
        """Return a digest of the values. It changes whenever the run continues as new, so old records never match."""
        return digest(self._journal.continued.number, *values)

    def recorded_identity(self, identity: str, value_hash: int) -> str:
        """Return the identity under which the journal has a call with these values, or else the call's own."""
        recorded = self._identities_by_values.get(value_hash)
        return identity if recorded is None or identity in recorded else min(recorded)

    def allocate_key(self, identity: str, branch: Branch | None = None) -> str:
        """Allocate the next key for this identity that is neither in use, nor recorded for another call.

        branch: the caller, or None if the key only serves as an id and gets no entry.
        """
        while True:
            self._last_suffixes[identity] += 1
            key = f"{identity}.{self._last_suffixes[identity]}"
            if key in self._used_keys:
                continue
            owner_id = self._journal.index.branch_by_key.get(key)
            if owner_id is None or self._is_successor(branch, owner_id, key):
                return key

    def _is_successor(self, branch: Branch | None, owner_id: int, key: str) -> bool:
        """Whether the branch takes over a record from `owner_id`, the id of the branch that has made it.

        A run may fail, and be resumed with code that makes the same call in another branch. That branch inherits the
        record if it had no entry before the run was resumed, and if the owner is not running.
        """
        if branch is None or key in self.unclaimed:  # the owner is still expected to claim such a record
            return False
        return self._began_after_resume(branch, key) and owner_id not in branch.branches.live_ids

    def _began_after_resume(self, branch: Branch, key: str) -> bool:
        """Whether the branch has no entry yet, or the order is: the key's record, RESUME, the branch's first entry."""
        index = self._journal.index
        branch_start = index.first_number_by_branch.get(branch.id)
        if branch_start is None:
            return True
        record_number = index.first_number_by_key.get(key)
        if record_number is None:
            return False
        return any(record_number < resume.number <= branch_start for resume in index.resumes)

    def begin(self, operation: Operation) -> None:
        """Give an operation its key, and the record under that key if an earlier attempt has written one."""
        index = self._journal.index
        key = index.key_by_call.get(operation.call_hash)
        if key is None or key in self._used_keys:
            key = self.allocate_key(operation.identity, operation.branch)
        self._used_keys.add(key)
        self._remove_unclaimed(key)

        record_number = index.first_number_by_key.get(key, 0)
        is_from_earlier_attempt = record_number <= self._journal.past.loaded_until
        operation.key = key
        operation.record_number = record_number if is_from_earlier_attempt else 0
        operation.called_after = self.last_delivered

    def _remove_unclaimed(self, key: str) -> None:
        self._unclaimed_patches.pop(key, None)
        self.unclaimed.pop(key, None)

    def retire_patch(self, name: str) -> None:
        """Stop expecting calls for a patch whose old code path has been deleted."""
        for key in [key for key, entry in self._unclaimed_patches.items() if entry.name == name]:
            self._remove_unclaimed(key)

    # The position in the past

    def note_delivery(self, entry_number: int) -> None:
        self.last_delivered = max(self.last_delivered, entry_number)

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


def _identity_of(record: JournalEntry) -> str:
    identity, _, _number = record.key.rpartition(".")
    return identity
