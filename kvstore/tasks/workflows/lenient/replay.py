"""Matches the calls of a *lenient* run, whose code may have changed since the run began, with its journal.

A run goes on by replaying its function from the top. Each call of a step, child, sleep or wait is an *operation*. It
*claims* its *record*, the first entry that an earlier attempt wrote for it. Steps and children are *effects*.

    journal            new code
    1  STEP reserve    await step(reserve)    claims record 1
                       await step(audit)      has no record, and is *inserted*: it runs while record 2 is unclaimed
    2  STEP ship       await step(ship)       claims record 2

`audit` might be `ship` under a new name, so a *verdict* (verdicts.py) must allow it before it runs. Its entry may be
*backdated*, which means that it is delivered before entry 2 although it is newer.

Until the verdict, such an effect is a suspect *addition*. Positions are entry numbers. When `audit` is called:

    position.cursor         1    the newest entry delivered in its turn; the operation keeps it as `called_after`
    position.last_record    1    the record of the newest replayed call; higher records lie *ahead*
    position.last_call      1    the same, or a backdated effect's entry; kept as `previous_record_number`
    branch.reached_entry    1    like `last_record`, but for one *branch*, an asyncio task of the run
    past.loaded_until       2    the last entry of earlier attempts
"""

from collections.abc import Callable
from math import inf
from typing import final

from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.workflows.engine.replay import Replay
from kvstore.tasks.workflows.journal.entries import EFFECTS, Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.lenient.additions import Additions, UnclaimedEffects
from kvstore.tasks.workflows.lenient.branches import LenientBranch
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.position import Position
from kvstore.tasks.workflows.lenient.races import Races
from kvstore.tasks.workflows.lenient.records import backdating_of
from kvstore.tasks.workflows.lenient.unrecorded import Unrecorded


@final
class LenientReplay(Replay[LenientOperation]):
    """The run reports each operation to `begin`, to `note_effect_start` if it is an effect, and to `note_delivery`."""

    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)
        self.position = Position(start=self.last_delivered)  # how far the replay has come
        self.unrecorded = Unrecorded()  # the calls of which the journal shows nothing yet
        # A trial replay sets this hook to give an operation the record of another call.
        self.guess_key: Callable[[LenientOperation], str | None] = lambda _: None

        # The evidence for the verdict
        self.additions = Additions()
        self.unclaimed_effects = UnclaimedEffects()
        self.races = Races(journal, self.unrecorded)
        self.is_verdict_due = False  # true if there is new evidence since the last verdict

    # The unclaimed records, which `self.unclaimed` holds by key, in the journal's order

    def _add_unclaimed(self, entry: JournalEntry) -> None:
        super()._add_unclaimed(entry)
        self.is_verdict_due = True
        if entry.kind in EFFECTS:
            self.unclaimed_effects.add(entry)

    def _remove_unclaimed(self, key: str) -> None:
        self.unclaimed_effects.discard(key)
        super()._remove_unclaimed(key)

    @property
    def has_effects_ahead(self) -> bool:
        """Whether earlier attempts have recorded a step or a child that the replay has not come to."""
        return _last_number(self.unclaimed_effects.records) > self.position.last_record

    @property
    def is_past_all_records(self) -> bool:
        """Whether no unclaimed record lies ahead of the replay."""
        return _last_number(self.unclaimed) <= self.position.last_record

    def has_record_ahead_of(self, branch: LenientBranch, before: float = inf) -> bool:
        """Whether an unclaimed record lies between the last call of this asyncio task and the entry `before`."""
        for record in reversed(self.unclaimed.values()):
            if record.number < before:  # the last record before that entry decides
                return record.number > branch.reached_entry
        return False

    def next_unclaimed(self, after: int) -> float:
        """Return the number of the first unclaimed record after this entry, or infinity."""
        for record in self.unclaimed.values():
            if record.number > after:
                return record.number
        return inf

    # Calls

    def begin(self, operation: LenientOperation) -> None:
        """Let a new operation claim its key, and note the position of the call."""
        super().begin(operation)
        operation.previous_record_number = self.position.last_call
        operation.called_after = self.position.cursor
        # A timer that is cancelled at once is never heard of again. So each timer counts as cancelled until it begins
        # to wait, at which point deliveries.py calls `races.note_waiting`.
        if operation.kind == "timer":
            self.races.note_cancelled(operation)

    def _recorded_key(self, operation: LenientOperation) -> str | None:
        return self.guess_key(operation) or super()._recorded_key(operation)

    def claim(self, operation: LenientOperation, key: str) -> None:
        """Give the operation a key of the form IDENTITY.SUFFIX, and the record under that key if there is one."""
        self._move_branch_to_record(operation, key)
        # Unlike `has_record`, this also counts an entry that the current attempt has written.
        operation.has_entry = key in self._journal.index.first_number_by_key
        self.unrecorded.note_call(operation)
        super().claim(operation, key)

    def _move_branch_to_record(self, operation: LenientOperation, key: str) -> None:
        """Note that the calling asyncio task has come as far as the record under this key."""
        record = self.unclaimed.get(key)
        if record is None or backdating_of(record):
            return
        if operation.kind == "timer":  # a timer runs beside its caller, and may be recorded later
            return
        operation.branch.reached_entry = self._journal.index.first_number_by_key[key]

    def change_key(self, operation: LenientOperation, key: str) -> None:
        """Let the operation claim another key, and free its old key for the next call with the same identity.

        That call may have begun under the old key before a crash, and must keep its idempotency key.
        """
        self._release_key(operation.key)
        self.claim(operation, key)

    def _release_key(self, key: str) -> None:
        """Make `allocate_key`, which counts the suffixes upwards, come to this key again."""
        self._used_keys.discard(key)
        identity, _, suffix = key.rpartition(".")
        self._last_suffixes[identity] = min(self._last_suffixes[identity], int(suffix) - 1)

    def note_effect_start(self, operation: LenientOperation) -> None:
        """Note that a step or a child is about to start. If it may replace a record, a new verdict is due."""
        if operation.has_record or operation.identity in self.additions.harmless_identities:
            return  # it is not new, or an earlier verdict has allowed it
        if self._may_replace_record(operation):
            self.additions.operations.append(operation)
            self.is_verdict_due = True

    def _may_replace_record(self, operation: LenientOperation) -> bool:
        """Whether the new effect may be a recorded one: one that lies ahead, or a skipped one of the same name."""
        if self.has_effects_ahead or self.unclaimed_effects.is_name_reserved(operation.name):
            return True
        # A call in an exception handler is suspect if a record of any kind lies ahead, because the replay may have
        # raised where the earlier attempt continued normally.
        return operation.is_handling_error and _last_number(self.unclaimed) > operation.previous_record_number

    def note_blocked(self) -> None:
        """Note that all branches are blocked, and check whether they have cancelled a call that had once ended."""
        self.position.blocked_at = self.position.cursor
        if self.races.check(self.position.cursor):
            self.is_verdict_due = True

    # Deliveries

    def note_delivery(self, operation: LenientOperation, entry: JournalEntry, /) -> None:
        """Note that the operation receives an entry, and move the positions past it unless it is inserted."""
        operation.has_entry = True
        self.position.move_past_entry(operation, entry)
        self.unrecorded.note_delivery(operation, entry)

        # An inserted call has a newer entry than the records that follow it, so it must not move the replay past them.
        if entry.is_inserted or self._is_backdated_before_records(operation):
            operation.is_inserted = True
        if not operation.is_inserted:
            self._move_past_call(operation, entry)
        self._locate_additions(operation)

        is_interruption = entry.kind == Kind.RETRY and entry.state == CANCELLED
        if is_interruption:
            self._treat_as_new(operation)

    def skip_to(self, number: int) -> None:
        """Move past an entry that no operation receives."""
        self.last_delivered = max(self.last_delivered, number)
        self.position.cursor = max(self.position.cursor, number)

    def _is_backdated_before_records(self, operation: LenientOperation) -> bool:
        return self.position.is_backdated_here(operation) and not self.is_past_all_records

    def _move_past_call(self, operation: LenientOperation, entry: JournalEntry) -> None:
        """Move the replay, and the asyncio task that called the operation, past that call."""
        super().note_delivery(operation, entry)
        self.position.move_past_call(operation, entry)
        is_from_this_attempt = entry.number > self._journal.past.loaded_until
        if operation.has_effect and is_from_this_attempt:
            operation.branch.reached_entry = max(operation.branch.reached_entry, entry.number)

    def _locate_additions(self, operation: LenientOperation) -> None:
        """Track between which records the new calls lie."""
        if operation.has_record and not operation.is_inserted:
            self.additions.note_record(operation.record_number)
        elif self.unclaimed:
            self.additions.note_new_call(operation)

    def _treat_as_new(self, step: LenientOperation) -> None:
        """Take away the record of a step that the old code interrupted. If new code runs it, that is an addition."""
        step.record_number = 0
        step.previous_record_number = self.position.last_record


def _last_number(records: dict[str, JournalEntry]) -> int:
    return next(reversed(records.values())).number if records else 0
