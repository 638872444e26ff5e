"""Tells whether a replay with changed code goes astray.

A step without a record is *early* if it is called before the replay has come to all records. Either new code has added
it, or it takes the place of a recorded step and would repeat its effect. The difference is whether the replay still
claims the records that come next. The entry of an early step is marked as *inserted*.

A branch that skips a record gets ahead of its time, and may win a race that it had lost. So such a replay also goes
astray if it cancels an operation that had ended, such as a timeout that had fired.
"""

from collections import defaultdict
from collections.abc import Callable
from math import inf
from typing import final

from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal import EFFECTS, INTERIM, Journal, Kind
from kvstore.tasks.workflows.lenient.branches import LenientBranch
from kvstore.tasks.workflows.lenient.operations import LenientOperation, Stamp, place_of
from kvstore.tasks.workflows.replay import Operation, Replay, describe, unknown_patch, went_astray


@final
class LenientReplay(Replay):
    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)

        # How far the replay has come, as numbers of entries
        self.position = 0  # the newest record that the replay has passed
        self.passed = self.delivered  # the newest delivered entry that has no place
        self.blocked_at = -1  # `passed`, when all branches were last blocked

        # Inserted operations (insertions.py)
        self.last_place = 0
        self._last_effect = 0  # the newest record of a step or a child that has a place, and no other one ahead of it
        self.promoted: JournalEntry | None = None  # a signal or a child's end that takes the place of its receiver

        # Stamps (stamps.py)
        self.stamp = Stamp()  # the stamp that tells most about the earlier attempts
        self.unrecorded: dict[LenientOperation, None] = {}  # the steps, children and values, in the order of the calls
        self.signalled: set[int] = set()  # the union of `Stamp.signalled` over all stamps
        self.newly_signalled: list[int] = []  # for the next stamp

        # Evidence for `verdict`
        self.is_unchecked = False  # a record or an addition has come since the last verdict
        self.dropped: dict[LenientOperation, None] = {}  # cancelled since all branches were last blocked
        self.reversal: Failure | None = None  # a race has got another winner
        self.effects: dict[str, JournalEntry] = {}  # the unclaimed records of steps and children
        self._names: dict[str, int] = defaultdict(int)  # the number of binding records in `effects`, by name
        self._additions: list[LenientOperation] = []  # steps and children without a record, before unclaimed records
        self._open: list[LenientOperation] = []  # the additions that have an entry, and no `before` yet

        # Dry runs (dry.py)
        self.guess: Callable[[LenientOperation], str | None] = lambda _: None  # returns a record's key for an operation
        self.harmless: set[str] = set()  # the identities of the added steps that a dry run has found to replace none

    def _expect(self, entry: JournalEntry) -> None:
        super()._expect(entry)
        self.is_unchecked = True
        if entry.kind in EFFECTS:
            self.effects[entry.key] = entry
            if _is_binding(entry):
                self._names[entry.name] += 1

    def begin(self, operation: Operation) -> None:
        assert isinstance(operation, LenientOperation)
        super().begin(operation)
        operation.after = max(self.position, self._last_effect)
        operation.called_after = self.passed
        if operation.kind == "timer":  # one that is cancelled at once never wants an entry
            self.dropped[operation] = None

    def note_blocked(self) -> None:
        """Note that all branches are blocked, and check whether they have cancelled the winner of a past race."""
        self.blocked_at = self.passed
        for operation in self.dropped:
            operation.is_dropped = True
            if operation.kind == "wait" and operation.short_call in self.signalled:
                raise RunStopped(_reversed_race(operation))
            if self.reversal is None and self._had_ended(operation):
                # A tie may look alike, so this counts only if records stay unused.
                self.reversal = _reversed_race(operation)
                self.is_unchecked = True
        self.dropped.clear()

    def _had_ended(self, operation: LenientOperation) -> bool:
        """Whether earlier attempts have let the operation go on from this point to its end."""
        if operation.record <= self._journal.rewound:
            return False
        end = self.recorded_end(operation.key)
        if end is None:
            return False
        stamp = Stamp.of(end)
        return stamp is not None and stamp.settled_until > self.passed

    def recorded_end(self, key: str) -> JournalEntry | None:
        """Return the undelivered entry that ends an operation."""
        entries = self._journal.undelivered[key]
        return next((entry for entry in entries if entry.kind not in INTERIM), None)

    def had_passed(self, entry: JournalEntry) -> bool:
        """Whether earlier attempts have acted on this entry."""
        return entry.number <= self._journal.replayed

    def _recorded_key(self, operation: Operation) -> str | None:
        assert isinstance(operation, LenientOperation)
        return self.guess(operation) or super()._recorded_key(operation)

    def was_in_progress(self, operation: LenientOperation) -> bool:
        """Whether an earlier attempt is known to have called this operation, which has no record."""
        return operation.short_call in self.stamp.unrecorded

    def may_adopt(self, operation: LenientOperation) -> bool:
        """Whether an equal record is ahead, which may be the operation's own if new code has changed the branches."""
        for key, record in self.unclaimed.items():
            if not key.startswith(operation.identity) or record.number <= self.passed:
                continue
            if operation.precedes(record):
                continue
            if operation.kind != "timer":
                return True
            if operation.wait_ms == record.wait_ms or operation.has_line_of(record):
                return True
        return False

    def give_place(self, operation: LenientOperation) -> None:
        """Insert the operation at the replay's current point."""
        self.last_place = self.passed + 1
        operation.place = self.last_place

    def is_placed(self, operation: LenientOperation) -> bool:
        """Whether the operation is inserted at the replay's current point."""
        return operation.place > self.passed

    def note_call(self, operation: LenientOperation) -> None:
        """Note that a step or a child is about to be wanted."""
        if operation.record or operation.identity in self.harmless:
            return
        if self._may_replace_record(operation):
            self._additions.append(operation)
            self.is_unchecked = True

    def _may_replace_record(self, operation: LenientOperation) -> bool:
        if self.is_early or self._names[operation.name]:
            return True
        return operation.is_handling and _last_number(self.unclaimed) > operation.after

    def claim(self, operation: Operation, key: str) -> None:
        assert isinstance(operation, LenientOperation)
        if operation.key:  # the next equal operation needs this key, under which it may have run before a crash
            self._taken.discard(operation.key)
            identity, _, count = operation.key.rpartition(".")
            self._counts[identity] = min(self._counts[identity], int(count) - 1)

        is_in_order = key in self.unclaimed and not place_of(self.unclaimed[key])
        if is_in_order and operation.kind != "timer":
            operation.branch.position = self._journal.first[key]

        operation.is_matched = key in self._journal.first
        if operation.is_matched:
            self.unrecorded.pop(operation, None)
        elif not (operation.may_wait or operation.kind == "timer"):
            self.unrecorded[operation] = None
        super().claim(operation, key)

    def _forget(self, key: str) -> None:
        entry = self.effects.pop(key, None)
        if entry is not None and _is_binding(entry):
            self._names[entry.name] -= 1
        super()._forget(key)

    def note_delivery(self, operation: Operation, entry: JournalEntry, /) -> None:
        assert isinstance(operation, LenientOperation)
        if place_of(entry) or entry is self.promoted:
            self.give_place(operation)
            if operation.has_effect and not entry.is_inserted:
                self._last_effect = entry.number
        else:
            self.passed = max(self.passed, entry.number)

        if entry.kind == Kind.SIGNAL and operation.short_call not in self.signalled:
            self.newly_signalled.append(operation.short_call)
        operation.is_matched = True
        self.unrecorded.pop(operation, None)

        is_in_past = self.is_placed(operation) and not self.is_exhausted
        if entry.is_inserted or is_in_past:
            operation.is_inserted = True
        if not operation.is_inserted:
            self._advance(operation, entry)

        if operation.record and not operation.is_inserted:
            while self._open:
                self._open.pop().before = operation.record
        elif self.unclaimed:
            self._open.append(operation)

        if entry.kind == Kind.RETRY and entry.state == CANCELLED:
            # New code may go on with a step that earlier code has interrupted, and has done without.
            operation.record = 0
            operation.after = self.position

    def _advance(self, operation: LenientOperation, entry: JournalEntry) -> None:
        """Move the positions of the replay and of the operation's branch past a delivered entry."""
        self.delivered = max(self.delivered, entry.number)
        if operation.has_effect and entry.number > self._journal.loaded:
            operation.branch.position = max(operation.branch.position, entry.number)
        if operation.record:
            self.position = max(self.position, operation.record)
        elif operation.has_effect:
            self.position = max(self.position, entry.number)

    @property
    def is_early(self) -> bool:
        """Whether earlier attempts have recorded a step or a child that the replay has not come to."""
        return _last_number(self.effects) > self.position

    @property
    def is_exhausted(self) -> bool:
        """Whether no unclaimed record lies ahead of the replay."""
        return _last_number(self.unclaimed) <= self.position

    @property
    def added(self) -> set[str]:
        """The identities of the steps and children without a record that were called before unclaimed records."""
        return {operation.identity for operation in self._additions if not operation.record}

    def is_behind(self, branch: LenientBranch, limit: float = inf) -> bool:
        """Whether earlier attempts have come further than this branch, before they wrote the entry `limit`."""
        for record in reversed(self.unclaimed.values()):
            if record.number < limit:
                return record.number > branch.position
        return False

    def verdict(self, *, is_complete: bool) -> Failure | None:
        """Return why the attempt must not go on, or None.

        is_complete: the replay will claim no further records. Otherwise, only the records that are next count.
        """
        if not self.unclaimed:
            return None
        if self.reversal is not None:
            return self.reversal

        following = self.next_unclaimed(self.position)
        for patch in self._patches.values():
            if is_complete or patch.number <= following:
                return unknown_patch(patch)

        for operation in self._additions:
            record = self._replaced_record(operation, is_complete=is_complete)
            if record is not None:
                return astray(operation, record)
        return None

    def next_unclaimed(self, after: int) -> float:
        """Return the number of the first unclaimed record after this entry, or infinity."""
        for record in self.unclaimed.values():
            if record.number > after:
                return record.number
        return inf

    def _replaced_record(self, operation: LenientOperation, *, is_complete: bool) -> JournalEntry | None:
        """Return the unclaimed record that an added step or child would repeat, or whose place it would take."""
        if operation.record:
            return None
        records = self.effects
        if operation.is_handling and is_complete:
            records = self.unclaimed
        for record in records.values():
            if _repeats(operation, record):
                return record
            if is_complete and _displaces(operation, record):
                return record
        return None


def _repeats(operation: LenientOperation, record: JournalEntry) -> bool:
    if record.name != operation.name or record.kind not in EFFECTS:
        return False
    return record.number > operation.after or _is_binding(record)


def _displaces(operation: LenientOperation, record: JournalEntry) -> bool:
    if record.is_inserted:  # during a deploy, the older code does not come to the steps that the newer has inserted
        return False
    return operation.after < record.number < operation.before


def _is_binding(entry: JournalEntry) -> bool:
    """Whether a replay that skips the record must not call its step. Older workers have left such records."""
    return bool(entry.call) and not entry.is_inserted


def _last_number(records: dict[str, JournalEntry]) -> int:
    return next(reversed(records.values())).number if records else 0


def _reversed_race(operation: LenientOperation) -> Failure:
    call = f"the {operation.kind} {operation.name}".rstrip()
    return went_astray(operation.site.line, f"it cancels {call}, which had ended, so a race would get another winner")


def astray(operation: LenientOperation, entry: JournalEntry) -> Failure:
    how = " with other arguments" if entry.name == operation.name else ""
    why = f" to handle {operation.handled:.200}" if operation.handled else ""
    call = f"it calls the {operation.kind} {operation.name}{why}"
    return went_astray(
        operation.site.line, f"{call}, but entry {entry.number} of the journal is {describe(entry)}{how}"
    )
