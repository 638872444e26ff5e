"""Tracks how far a replay has come, and collects the evidence from which verdicts.py judges changed code.

A run resumes by replaying its function from the top. Each call of a step, child, sleep or wait is an *operation*. It
*claims* its *record*, the first journal entry that an earlier attempt wrote for it, and its entries are then delivered
to it. Steps and children are *effects*. Entries are numbered from 1, so the number 0 means none.

Progress has two measures. `cursor` follows the delivered entries, and `last_record` follows the calls:

    delivered entry                  cursor    last_record
    1  STEP reserve                  1         1
    2  SLEEP, a sleep begins         2         2
    3  TIMEOUT, that sleep ends      3         2

An operation that new code runs ahead of recorded effects is *inserted*, and does not move `last_record`. It may also
be *backdated*: its entries are then delivered before an older entry, and do not move `cursor` either.
"""

from collections import defaultdict
from collections.abc import Callable
from math import inf
from typing import final

from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.entries import EFFECTS, INTERIM, Kind
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.branches import LenientBranch
from kvstore.tasks.workflows.lenient.operations import LenientOperation, Stamp, backdating_of, names_its_branch
from kvstore.tasks.workflows.replay import Operation, Replay, went_astray


@final
class LenientReplay(Replay):
    """The replay of a *lenient* run, whose workflow is not strict and so may have changed since the run began.

    The run reports its calls and deliveries through `begin`, `claim` and the `note_` methods.
    """

    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)

        # The progress of the replay. Each of these values is the number of an entry.
        self.last_record = 0  # the newest record whose operation has received an entry, unless that was inserted
        self.cursor = self.last_delivered  # the newest delivered entry of any kind, unless it is backdated
        self.blocked_at = -1  # the value of `cursor` when all branches were last blocked; -1 before the first time

        # Inserted operations (insertions.py)
        self.last_backdated_to = 0  # the number of the entry to which an operation was last backdated
        self._last_backdated_effect = 0  # the newest backdated entry of an effect that no recorded effect follows
        self.early_event: JournalEntry | None = None  # a signal or a child's end that is delivered ahead of its turn

        # Stamps (stamps.py): notes in each entry on the calls that were in progress when it was written
        self.furthest_stamp = Stamp()  # the stamp that was written when the run had come furthest
        self.in_progress: dict[LenientOperation, None] = {}  # the steps, children and values that have no entry yet
        self.signalled: set[int] = set()  # the `short_hash`s of the waits that got a signal in earlier attempts
        self.newly_signalled: list[int] = []  # the same for this attempt; they go into the next stamp

        # Evidence for the *verdict*, the decision whether the changed code may continue the run
        self.is_verdict_due = False  # a record was loaded or a call was added since the last verdict
        self.just_cancelled: dict[LenientOperation, None] = {}  # cancelled since all branches were last blocked
        self.reversed_race: Failure | None = None  # set if the replay cancels the winner of a past race
        self.unclaimed_effects: dict[str, JournalEntry] = {}  # the unclaimed records of steps and children
        self._reserved_names: dict[str, int] = defaultdict(int)  # counts the unclaimed records with `reserves_name`
        # The steps and children without a record that were called while unclaimed records remained.
        self.additions: list[LenientOperation] = []
        self._awaiting_next_record: list[LenientOperation] = []  # added operations that lack their `next_record`

        # Dry runs (dry.py): replays without any effect, which look ahead
        self.guess_key: Callable[[LenientOperation], str | None] = lambda _: None  # picks an operation's record
        # The identities of the additions that a dry run has found to replace no record.
        self.harmless_identities: set[str] = set()

    def _expect(self, entry: JournalEntry) -> None:
        """Add a record to those that the replay should claim."""
        super()._expect(entry)
        self.is_verdict_due = True
        if entry.kind in EFFECTS:
            self.unclaimed_effects[entry.key] = entry
            if reserves_name(entry):
                self._reserved_names[entry.name] += 1

    def begin(self, operation: Operation) -> None:
        """Give a new operation its key, and note how far the replay had come at the call."""
        assert isinstance(operation, LenientOperation)
        super().begin(operation)
        operation.previous_record = max(self.last_record, self._last_backdated_effect)
        operation.called_after = self.cursor
        # A timer that is cancelled at once never waits for an entry. So it counts as cancelled until it begins to wait.
        if operation.kind == "timer":
            self.just_cancelled[operation] = None

    def note_blocked(self) -> None:
        """Note that all branches are blocked, and check whether they have cancelled the winner of a past race."""
        self.blocked_at = self.cursor
        for operation in self.just_cancelled:
            operation.was_cancelled = True
            if operation.kind == "wait" and operation.short_hash in self.signalled:
                raise RunStopped(_reversed_race(operation))
            if self.reversed_race is None and self._had_ended(operation):
                # Two operations that ended at the same time can look like a reversed race too. So the verdict reports
                # this failure only if records stay unclaimed.
                self.reversed_race = _reversed_race(operation)
                self.is_verdict_due = True
        self.just_cancelled.clear()

    def _had_ended(self, operation: LenientOperation) -> bool:
        """Whether earlier attempts have let the operation go on from this point to its end."""
        if operation.record_number <= self._journal.rewinds.last_at:  # no record since the run was last resumed
            return False
        end = self.recorded_end(operation.key)
        if end is None:
            return False
        stamp = Stamp.of(end)
        # The end counts only if it was written when the run had come at least as far as this replay.
        return stamp is not None and stamp.settled_until > self.cursor

    def recorded_end(self, key: str) -> JournalEntry | None:
        """Return the undelivered entry that ends an operation."""
        entries = self._journal.undelivered[key]
        return next((entry for entry in entries if entry.kind not in INTERIM), None)

    def was_acted_on(self, entry: JournalEntry) -> bool:
        """Whether earlier attempts have acted on this entry."""
        return entry.number <= self._journal.acted_until

    def _recorded_key(self, operation: Operation) -> str | None:
        """Return the key of the operation's record, or None. A dry run's guess overrides the journal."""
        assert isinstance(operation, LenientOperation)
        return self.guess_key(operation) or super()._recorded_key(operation)

    def was_in_progress(self, operation: LenientOperation) -> bool:
        """Whether an earlier attempt is known to have called this operation, which has no record."""
        return operation.short_hash in self.furthest_stamp.in_progress

    def may_adopt(self, operation: LenientOperation) -> bool:
        """Whether an equal record is ahead, which may be the operation's own if new code has changed the branches."""
        for key, record in self.unclaimed.items():
            if not key.startswith(operation.identity) or record.number <= self.cursor:
                continue
            if operation.is_earlier_round_of(record):
                continue
            if operation.kind != "timer":
                return True
            # A timer's identity does not tell it from other timers, so its duration or its line must match too.
            if operation.wait_ms == record.wait_ms or operation.has_line_of(record):
                return True
        return False

    def backdate(self, operation: LenientOperation) -> None:
        """Make the operation's entries count as if they came right after the cursor."""
        self.last_backdated_to = self.cursor + 1
        operation.backdated_to = self.last_backdated_to

    def is_backdated_here(self, operation: LenientOperation) -> bool:
        """Whether the operation is backdated to the point right after the cursor."""
        return operation.backdated_to > self.cursor

    def note_call(self, operation: LenientOperation) -> None:
        """Note that a step or a child is about to start. If it may replace a record, a new verdict is due."""
        if operation.record_number or operation.identity in self.harmless_identities:
            return
        if self._may_replace_record(operation):
            self.additions.append(operation)
            self.is_verdict_due = True

    def _may_replace_record(self, operation: LenientOperation) -> bool:
        if self.has_effects_ahead or self._reserved_names[operation.name]:
            return True
        # A call in an exception handler is suspect if a record of any kind lies ahead, because the replay may have
        # raised where the earlier attempt continued normally.
        return operation.is_handling_error and _last_number(self.unclaimed) > operation.previous_record

    def claim(self, operation: Operation, key: str) -> None:
        """Give the operation a key of the form IDENTITY.SUFFIX, and the record under that key if there is one."""
        assert isinstance(operation, LenientOperation)
        is_adopting = bool(operation.key)  # it gives up its own key for the record of another call
        if is_adopting:
            self._release_key(operation.key)

        is_in_order = key in self.unclaimed and not backdating_of(self.unclaimed[key])
        if is_in_order and operation.kind != "timer":
            operation.branch.last_record = self._journal.first_number_by_key[key]

        operation.has_entry = key in self._journal.first_number_by_key
        if operation.has_entry:
            self.in_progress.pop(operation, None)
        elif not (operation.is_blocking or operation.kind == "timer"):
            self.in_progress[operation] = None
        super().claim(operation, key)

    def _release_key(self, key: str) -> None:
        """Hand a key to the next equal operation, which may have run under that key before a crash."""
        self._used_keys.discard(key)
        identity, _, suffix = key.rpartition(".")
        self._last_suffixes[identity] = min(self._last_suffixes[identity], int(suffix) - 1)

    def _remove_unclaimed(self, key: str) -> None:
        """Remove a record from those that the replay should claim."""
        entry = self.unclaimed_effects.pop(key, None)
        if entry is not None and reserves_name(entry):
            self._reserved_names[entry.name] -= 1
        super()._remove_unclaimed(key)

    def note_delivery(self, operation: Operation, entry: JournalEntry, /) -> None:
        """Note that the operation receives an entry. That moves the replay on, unless the operation is inserted."""
        assert isinstance(operation, LenientOperation)
        # An entry that is delivered out of the journal's order does not move `cursor`.
        if backdating_of(entry) or entry is self.early_event:
            self.backdate(operation)
            if operation.has_effect and not entry.is_inserted:
                self._last_backdated_effect = entry.number
        else:
            self.cursor = max(self.cursor, entry.number)

        if entry.kind == Kind.SIGNAL and operation.short_hash not in self.signalled:
            self.newly_signalled.append(operation.short_hash)
        operation.has_entry = True
        self.in_progress.pop(operation, None)

        is_in_past = self.is_backdated_here(operation) and not self.is_past_all_records
        if entry.is_inserted or is_in_past:
            operation.is_inserted = True
        if not operation.is_inserted:
            self._advance(operation, entry)

        # A recorded operation ends the range of records that the additions before it may have replaced.
        if operation.record_number and not operation.is_inserted:
            while self._awaiting_next_record:
                self._awaiting_next_record.pop().next_record = operation.record_number
        elif self.unclaimed:
            self._awaiting_next_record.append(operation)

        is_interruption = entry.kind == Kind.RETRY and entry.state == CANCELLED
        if is_interruption:
            # The earlier code went on without this step's result. If new code runs the step, it counts as added.
            operation.record_number = 0
            operation.previous_record = self.last_record

    def _advance(self, operation: LenientOperation, entry: JournalEntry) -> None:
        """Move `last_record` of the replay and of the operation's branch past a delivered entry."""
        self.last_delivered = max(self.last_delivered, entry.number)
        is_from_this_attempt = entry.number > self._journal.loaded_until
        if operation.has_effect and is_from_this_attempt:
            operation.branch.last_record = max(operation.branch.last_record, entry.number)
        if operation.record_number:
            self.last_record = max(self.last_record, operation.record_number)
        elif operation.has_effect:
            self.last_record = max(self.last_record, entry.number)

    @property
    def has_effects_ahead(self) -> bool:
        """Whether earlier attempts have recorded a step or a child that the replay has not come to."""
        return _last_number(self.unclaimed_effects) > self.last_record

    @property
    def is_past_all_records(self) -> bool:
        """Whether no unclaimed record lies ahead of the replay."""
        return _last_number(self.unclaimed) <= self.last_record

    @property
    def added_identities(self) -> set[str]:
        """The identities of the steps and children without a record that were called before unclaimed records."""
        return {operation.identity for operation in self.additions if not operation.has_record}

    def is_behind(self, branch: LenientBranch, limit: float = inf) -> bool:
        """Whether earlier attempts have come further than this branch, before they wrote the entry `limit`."""
        for record in reversed(self.unclaimed.values()):
            if record.number < limit:
                return record.number > branch.last_record
        return False

    def next_unclaimed(self, after: int) -> float:
        """Return the number of the first unclaimed record after this entry, or infinity."""
        for record in self.unclaimed.values():
            if record.number > after:
                return record.number
        return inf


def reserves_name(entry: JournalEntry) -> bool:
    """Whether a replay that skips the record must not call a step of the same name.

    Such a call would be the recorded step with other arguments. The record of an older worker is exempt, because that
    worker may have left it unused itself.
    """
    return names_its_branch(entry) and not entry.is_inserted


def _last_number(records: dict[str, JournalEntry]) -> int:
    return next(reversed(records.values())).number if records else 0


def _reversed_race(operation: LenientOperation) -> Failure:
    call = f"the {operation.kind} {operation.name}".rstrip()
    return went_astray(operation.site.line, f"it cancels {call}, which had ended, so a race would get another winner")
