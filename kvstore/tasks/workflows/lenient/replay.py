"""Tells whether a replay with changed code *goes astray*: whether it would repeat an effect or reverse a race.

A run resumes by *replaying* its function from the top. Each call of a step, child, sleep or wait is an *operation*, and
each asyncio task is a *branch*. An operation *claims* its *record*, the first journal entry that an earlier attempt
wrote for it, and the entries are then *delivered* to it. Entries are numbered from 1, so the number 0 means none.

A step without a record is *early* if it is called before the replay has come to all records. Either new code has added
it, or it replaces a recorded step and would repeat its effect. The difference is whether the replay still claims the
records that come next. With the journal `reserve, charge, ship`:

    reserve, audit, charge, ship    all records are claimed, so `audit` was added
    reserve, bill, ship             `charge` stays unclaimed where `bill` is called, so the replay goes astray

The entry of an early step is marked as *inserted*. It may also get a *place*: the number of the entry before which it
is delivered, although it was written later.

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
    """Collects evidence while the run reports its calls and deliveries. `verdict` evaluates that evidence."""

    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)

        # How far the replay has come, as numbers of entries
        self.position = 0  # the newest record whose operation has received an entry, unless that was inserted
        self.passed = self.delivered  # the newest delivered entry of any kind, except for those with a place
        self.blocked_at = -1  # `passed`, when all branches were last blocked; -1 before the first time

        # Inserted operations (insertions.py)
        self.last_place = 0  # the place that was last given to an operation
        self._last_placed_effect = 0  # the newest entry of a step or a child that has a place, but was not early
        self.promoted: JournalEntry | None = None  # a signal or a child's end that takes the place of its receiver

        # Stamps (stamps.py): notes in each entry on the calls that were in progress when it was written
        self.stamp = Stamp()  # the stamp that tells most about the earlier attempts
        self.unrecorded: dict[LenientOperation, None] = {}  # the steps, children and values that have no entry yet
        self.signalled: set[int] = set()  # the `short_call`s of the waits that got a signal in earlier attempts
        self.newly_signalled: list[int] = []  # those that have got one in this attempt, for the next stamp

        # Evidence for `verdict`
        self.is_unchecked = False  # a record or an addition has come since the last verdict
        self.dropped: dict[LenientOperation, None] = {}  # cancelled since all branches were last blocked
        self.reversal: Failure | None = None  # a race has got another winner
        self.effects: dict[str, JournalEntry] = {}  # the unclaimed records of steps and children
        self._binding_counts: dict[str, int] = defaultdict(int)  # of `effects`, by name; see `_is_binding`
        self._additions: list[LenientOperation] = []  # steps and children without a record, before unclaimed records
        self._awaiting_next_record: list[LenientOperation] = []  # added operations that lack their `next_record`

        # Dry runs (dry.py): replays without any effect, which look ahead
        self.guess: Callable[[LenientOperation], str | None] = lambda _: None  # returns a record's key for an operation
        self.harmless: set[str] = set()  # the identities of the added steps that a dry run has found to replace none

    def _expect(self, entry: JournalEntry) -> None:
        """Add a record to those that the replay should claim."""
        super()._expect(entry)
        self.is_unchecked = True
        if entry.kind in EFFECTS:
            self.effects[entry.key] = entry
            if _is_binding(entry):
                self._binding_counts[entry.name] += 1

    def begin(self, operation: Operation) -> None:
        """Give a new operation its key, and note how far the replay had come at the call."""
        assert isinstance(operation, LenientOperation)
        super().begin(operation)
        operation.previous_record = max(self.position, self._last_placed_effect)
        operation.called_after = self.passed
        # A timer that is cancelled at once never waits for an entry. So it counts as dropped until it begins to wait.
        if operation.kind == "timer":
            self.dropped[operation] = None

    def note_blocked(self) -> None:
        """Note that all branches are blocked, and check whether they have cancelled the winner of a past race."""
        self.blocked_at = self.passed
        for operation in self.dropped:
            operation.is_dropped = True
            if operation.kind == "wait" and operation.short_call in self.signalled:
                raise RunStopped(_reversed_race(operation))
            if self.reversal is None and self._had_ended(operation):
                # Operations that ended together may look the same. So `verdict` reports this only if records stay
                # unclaimed.
                self.reversal = _reversed_race(operation)
                self.is_unchecked = True
        self.dropped.clear()

    def _had_ended(self, operation: LenientOperation) -> bool:
        """Whether earlier attempts have let the operation go on from this point to its end."""
        if operation.record <= self._journal.rewound:  # it has no record, or one from before the run was resumed
            return False
        end = self.recorded_end(operation.key)
        if end is None:
            return False
        stamp = Stamp.of(end)
        # The end counts only if it was written when the run had come at least as far as this replay.
        return stamp is not None and stamp.settled_until > self.passed

    def recorded_end(self, key: str) -> JournalEntry | None:
        """Return the undelivered entry that ends an operation."""
        entries = self._journal.undelivered[key]
        return next((entry for entry in entries if entry.kind not in INTERIM), None)

    def had_passed(self, entry: JournalEntry) -> bool:
        """Whether earlier attempts have acted on this entry."""
        return entry.number <= self._journal.replayed

    def _recorded_key(self, operation: Operation) -> str | None:
        """Return the key of the operation's record, or None. A dry run's guess overrides the journal."""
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
            # A timer's identity does not tell it from other timers, so its duration or its line must match too.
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
        """Note that a step or a child is about to start. If it may replace a record, a new verdict is due."""
        if operation.record or operation.identity in self.harmless:
            return
        if self._may_replace_record(operation):
            self._additions.append(operation)
            self.is_unchecked = True

    def _may_replace_record(self, operation: LenientOperation) -> bool:
        if self.is_early or self._binding_counts[operation.name]:
            return True
        # Compensation is suspect ahead of any record: the replay has raised where the earlier attempt went on.
        return operation.is_handling and _last_number(self.unclaimed) > operation.previous_record

    def claim(self, operation: Operation, key: str) -> None:
        """Give the operation a key of the form IDENTITY.COUNT, and the record under that key if there is one."""
        assert isinstance(operation, LenientOperation)
        if operation.key:
            # The operation adopts another call's record, so it frees its first key. The next equal operation needs
            # that key, under which it may have run before a crash.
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
        """Remove a record from those that the replay should claim."""
        entry = self.effects.pop(key, None)
        if entry is not None and _is_binding(entry):
            self._binding_counts[entry.name] -= 1
        super()._forget(key)

    def note_delivery(self, operation: Operation, entry: JournalEntry, /) -> None:
        """Note that the operation receives an entry. That moves the replay on, unless the operation is inserted."""
        assert isinstance(operation, LenientOperation)
        # An entry that is delivered out of the journal's order does not move `passed`.
        if place_of(entry) or entry is self.promoted:
            self.give_place(operation)
            if operation.has_effect and not entry.is_inserted:
                self._last_placed_effect = entry.number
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

        # A recorded operation ends the range of records that the additions before it may have replaced.
        if operation.record and not operation.is_inserted:
            while self._awaiting_next_record:
                self._awaiting_next_record.pop().next_record = operation.record
        elif self.unclaimed:
            self._awaiting_next_record.append(operation)

        is_interruption = entry.kind == Kind.RETRY and entry.state == CANCELLED
        if is_interruption:
            # The earlier code went on without this step's result. If new code runs the step, it counts as added.
            operation.record = 0
            operation.previous_record = self.position

    def _advance(self, operation: LenientOperation, entry: JournalEntry) -> None:
        """Move the positions of the replay and of the operation's branch past a delivered entry."""
        self.delivered = max(self.delivered, entry.number)
        is_from_this_attempt = entry.number > self._journal.loaded
        if operation.has_effect and is_from_this_attempt:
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

        # An unclaimed patch that was True shows that the run has taken a path which this worker's code lacks.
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
            records = self.unclaimed  # compensation must not replace a sleep or a wait either
        for record in records.values():
            if _repeats(operation, record):
                return record
            if is_complete and _displaces(operation, record):
                return record
        return None


def _repeats(operation: LenientOperation, record: JournalEntry) -> bool:
    """Whether the operation would call the function of an unclaimed record a second time."""
    if record.name != operation.name or record.kind not in EFFECTS:
        return False
    return record.number > operation.previous_record or _is_binding(record)


def _displaces(operation: LenientOperation, record: JournalEntry) -> bool:
    """Whether the record lies between the recorded calls that precede and follow the added operation."""
    if record.is_inserted:  # during a deploy, the older code does not come to the steps that the newer has inserted
        return False
    return operation.previous_record < record.number < operation.next_record


def _is_binding(entry: JournalEntry) -> bool:
    """Whether a replay that skips the record must not call a step of the same name.

    A record without a `call` is exempt. It comes from an older worker, which may have left it unused itself.
    """
    return bool(entry.call) and not entry.is_inserted


def _last_number(records: dict[str, JournalEntry]) -> int:
    return next(reversed(records.values())).number if records else 0


def _reversed_race(operation: LenientOperation) -> Failure:
    call = f"the {operation.kind} {operation.name}".rstrip()
    return went_astray(operation.site.line, f"it cancels {call}, which had ended, so a race would get another winner")


def astray(operation: LenientOperation, entry: JournalEntry) -> Failure:
    """Return the failure for an operation that is called where the journal has this entry."""
    how = " with other arguments" if entry.name == operation.name else ""
    why = f" to handle {operation.handled:.200}" if operation.handled else ""
    call = f"it calls the {operation.kind} {operation.name}{why}"
    return went_astray(
        operation.site.line, f"{call}, but entry {entry.number} of the journal is {describe(entry)}{how}"
    )
