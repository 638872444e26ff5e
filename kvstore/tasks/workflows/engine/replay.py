"""Matches the operations of a replay with the records of earlier attempts.

A *record* is the first journal entry of an operation, and a *branch* is an asyncio task of the run. If two branches
each call `step(charge, 7)`, three values describe these operations:

    identity     a digest of the kind, name and arguments    the same for both
    key          IDENTITY.1 and IDENTITY.2                   depends on which branch came first
    call_hash    a hash of the branch and of its call        differs, and is the same in every replay

The journal stores entries by key. A replayed operation looks up its key by its `call_hash`, and so *claims* the record
that its own branch has made. Older workers stored no hashes, so their records are claimed in the order of the keys.

A *patch* is a call of `patched(name)`, which guards a change of the code. It is *applied* if the run took the new path.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.identity import Arguments, Fields, digest, plain_fields
from kvstore.tasks.workflows.journal.entries import PATCH_APPLIED, Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.loop.branches import Branch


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
    # Only for the steps and children of a strict run (strict/arguments.py)
    arguments: Arguments | None = None
    value_hashes: Sequence[int] = ()

    @property
    def has_record(self) -> bool:
        return self.record_number != 0

    @property
    def has_effect(self) -> bool:
        return self.kind in ("step", "child")


OperationT = TypeVar("OperationT", bound=Operation)


class Replay(Generic[OperationT]):
    """Assigns keys to operations, and tracks the records that no operation has claimed yet.

    The subclasses in strict/ and lenient/ extend the small methods, and choose the type of the operations.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.fields: Fields = plain_fields  # how the dataclasses and models in a call count towards its identity
        self.unclaimed: OrderedDict[str, JournalEntry] = OrderedDict()  # records by key, in the journal's order
        # The number of the newest delivered entry. A replay starts at 0, or at the last `continue_as_new`.
        self.last_delivered = journal.continued.number
        self.unclaimed_patches: dict[str, JournalEntry] = {}  # the unclaimed records of applied patches
        self._used_keys = set(journal.rewinds.discarded_keys)  # a rerun from a step must not find its old records
        self._last_suffixes: dict[str, int] = defaultdict(int)  # by identity: the number in the last key that was tried

    def load_records(self) -> None:
        """Add the records that the journal has newly loaded to the unclaimed ones."""
        for entry in self._journal.past.take_records():
            if entry.key not in self._used_keys:
                self._add_unclaimed(entry)

    def _add_unclaimed(self, entry: JournalEntry) -> None:
        self.unclaimed[entry.key] = entry
        if entry.kind == Kind.PATCH and entry.data == PATCH_APPLIED:
            self.unclaimed_patches[entry.key] = entry

    def identity(self, *values: object) -> str:
        """Return a digest of the values. It changes whenever the run continues as new, so old records never match."""
        return digest(self._journal.continued.number, *values, fields=self.fields)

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

    def begin(self, operation: OperationT) -> None:
        """Give an operation its key."""
        key = self._recorded_key(operation)
        if key is None or key in self._used_keys:
            key = self.allocate_key(operation.identity, operation.branch)
        operation.called_after = self.last_delivered
        self.claim(operation, key)

    def _recorded_key(self, operation: OperationT) -> str | None:
        return self._journal.index.key_by_call.get(operation.call_hash)

    def claim(self, operation: OperationT, key: str) -> None:
        """Give the operation this key, and the record under it if an earlier attempt has written one."""
        self._used_keys.add(key)
        record_number = self._journal.index.first_number_by_key.get(key, 0)
        operation.key = key
        is_from_earlier_attempt = 0 < record_number <= self._journal.past.loaded_until
        operation.record_number = record_number if is_from_earlier_attempt else 0
        self._remove_unclaimed(key)

    def _remove_unclaimed(self, key: str) -> None:
        self.unclaimed_patches.pop(key, None)
        self.unclaimed.pop(key, None)

    def retire_patch(self, name: str) -> None:
        """Stop expecting calls for a patch whose old code path has been deleted."""
        for key in [key for key, entry in self.unclaimed_patches.items() if entry.name == name]:
            self._remove_unclaimed(key)

    def note_delivery(self, _operation: OperationT, entry: JournalEntry, /) -> None:
        self.last_delivered = max(self.last_delivered, entry.number)


def identity_of(record: JournalEntry) -> str:
    identity, _, _number = record.key.rpartition(".")
    return identity


def describe(entry: JournalEntry) -> str:
    kind = "step" if entry.kind == Kind.RETRY else Kind.Kind.Name(entry.kind).lower()
    return f"the {kind} {entry.name}".rstrip()


def went_astray(line: str, difference: str) -> Failure:
    """Return the failure of a replay that diverges from its journal. `line` is the user's code line, or ""."""
    where = f" at {line}" if line else ""
    advice = "Make the function deterministic, or guard the change with patched(), and then resume the run"
    return Failure(f"the replay went astray{where}: {difference}. {advice}", is_final=True)


def unknown_patch(patch: JournalEntry) -> Failure:
    """Return the outcome that puts the run back for a worker with newer code."""
    reason = f"this worker's code does not know the patch {patch.name!r}"
    return Failure(reason, is_released=True, is_throttled=True, is_unfit=True)
