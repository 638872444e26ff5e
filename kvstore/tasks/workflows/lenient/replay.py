"""Tells whether a replay with changed code goes astray.

A step without a record is *early* if it is called before the replay has come to all records. Either new code has added
it, or it takes the place of a recorded step and would repeat its effect. The difference is whether the replay still
claims the records that come next. The entry of an early step is marked as *inserted*.

A branch that skips a record gets ahead of its time, and may win a race that it had lost. So such a replay also goes
astray if it cancels an operation that had ended, such as a timeout that had fired.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple, cast, final

from kvstore.pb.tasks_pb2 import CANCELLED, JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.deliveries import Want
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal import EFFECTS, LENIENT_STAMP, Journal, Kind, stamp_of
from kvstore.tasks.workflows.lenient.branches import LenientBranch
from kvstore.tasks.workflows.lenient.sites import Site
from kvstore.tasks.workflows.replay import Operation, Replay, describe, unknown_patch, went_astray


class Stamp(NamedTuple):
    """See stamps.py."""

    place: int = 0  # see insertions.py
    line: int = 0  # as in `LenientOperation`
    settled_until: int = 0  # each operation that was called before the delivery of this entry has a record,
    unrecorded: Sequence[int] = ()  # except for those with these `short_call`s
    signalled: Sequence[int] = ()  # the `short_call`s of waits that have got their signal, which no entry shows

    @staticmethod
    def of(entry: JournalEntry) -> "Stamp | None":
        numbers = stamp_of(entry, LENIENT_STAMP)
        if not numbers:
            return None
        place, line, settled_until, count, *calls = numbers
        return Stamp(place, line, settled_until, calls[:count], calls[count:])

    def numbers(self) -> list[int]:
        head = [LENIENT_STAMP, self.place, self.line, self.settled_until, len(self.unrecorded)]
        return [*head, *self.unrecorded, *self.signalled]


@dataclass(eq=False, slots=True)
class LenientOperation(Operation):
    branch: LenientBranch
    site: Site = field(init=False)
    handled: str = ""  # the exception that was being handled, if it is known
    wait_ms: int = 0  # of a sleep without a name
    line: int = 0  # the `Site.code_digest` of an `asyncio.sleep`
    is_checked: bool = False  # the run's cancellation has let it begin
    is_dropped: bool = False  # the function has cancelled it
    is_matched: bool = False  # its key is final
    is_inserted: bool = False  # new code has run it before operations that were recorded earlier
    place: int = 0  # see insertions.py
    # If it has no record: the replay's position at the call, and the first record delivered after its own entry.
    after: int = 0
    before: float = inf

    def __post_init__(self) -> None:
        self.site = self.branch.calling_site()

    @property
    def short_call(self) -> int:
        return self.call % 2**49  # seven bytes in an entry

    @property
    def is_timeout(self) -> bool:
        return self.kind == "timer" and not self.line

    @property
    def may_wait(self) -> bool:
        return self.kind in ("sleep", "timer", "wait", "result") and not self.is_timeout

    def has_line_of(self, record: JournalEntry) -> bool:
        if not self.line:
            return not record.data
        line = line_of(record)
        return line == (self.line if isinstance(line, int) else self.site.text_digest)

    def precedes(self, record: JournalEntry) -> bool:
        """Whether an equal record is that of a later round. A sleep has none of its own if its duration has changed."""
        return bool(self.wait_ms and record.call) and record.branch == self.branch.id


def place_of(entry: JournalEntry) -> int:
    numbers = stamp_of(entry, LENIENT_STAMP)
    return numbers[0] if numbers else 0


def line_of(entry: JournalEntry) -> int | bytes:
    stamp = Stamp.of(entry)
    return entry.data if stamp is None else stamp.line


def operation_of(want: Want) -> LenientOperation:
    return cast(LenientOperation, want.operation)


@final
class LenientReplay(Replay):
    def __init__(self, journal: Journal) -> None:
        super().__init__(journal)
        self.position = 0  # the newest record that the replay has passed
        self.passed = self.delivered  # the newest delivered entry that has no place
        self.blocked_at = -1  # `passed`, when all branches were last blocked
        self.last_place = 0
        self.stamp = Stamp()  # the one that tells most about the earlier attempts
        self.unrecorded: dict[LenientOperation, None] = {}  # the steps, children and values, in the order of the calls
        self.dropped: dict[LenientOperation, None] = {}  # cancelled since all branches were last blocked
        self.signalled: set[int] = set()  # those of all stamps
        self.newly_signalled: list[int] = []  # for the next stamp
        self.reversal: Failure | None = None  # a race has got another winner
        self._last_effect = 0  # the newest record of a step or a child that has a place, and no other one ahead of it
        self.promoted: JournalEntry | None = None  # a signal or a child's end that takes the place of its receiver
        self.is_unchecked = False  # a record or an addition has come since the last `verdict`
        self.guess: Callable[[LenientOperation], str | None] = lambda _: None  # see `dry.Guesses`
        self.harmless: set[str] = set()  # the identities of the added steps that a dry run has found to replace none
        self.effects: dict[str, JournalEntry] = {}  # the unclaimed records of steps and children
        self._names: dict[str, int] = defaultdict(int)  # those of `effects`
        self._additions: list[LenientOperation] = []  # steps and children without a record, before unclaimed records
        self._open: list[LenientOperation] = []  # the additions that have an entry, and no `before` yet

    def _expect(self, entry: JournalEntry) -> None:
        super()._expect(entry)
        self.is_unchecked = True
        if entry.kind in EFFECTS:
            self.effects[entry.key] = entry
            self._names[entry.name] += _is_binding(entry)

    def begin(self, operation: Operation) -> None:
        assert isinstance(operation, LenientOperation)
        super().begin(operation)
        operation.after = max(self.position, self._last_effect)
        operation.called_after = self.passed
        if operation.kind == "timer":  # one that is cancelled at once never wants an entry
            self.dropped[operation] = None

    def note_blocked(self) -> None:
        self.blocked_at = self.passed
        for operation in self.dropped:
            operation.is_dropped = True
            if operation.kind == "wait" and operation.short_call in self.signalled:
                raise RunStopped(_reversed(operation))
            if self.reversal is None and self._had_ended(operation):
                self.reversal = _reversed(operation)  # a tie may look alike, so it counts only if records stay unused
                self.is_unchecked = True
        self.dropped.clear()

    def _had_ended(self, operation: LenientOperation) -> bool:
        """Whether earlier attempts have let the operation go on from this point to its end."""
        if operation.record <= self._journal.rewound:
            return False
        end = self.recorded_end(operation.key)
        stamp = None if end is None else Stamp.of(end)
        return stamp is not None and stamp.settled_until > self.passed

    def recorded_end(self, key: str) -> JournalEntry | None:
        """Return the undelivered entry that ends an operation."""
        entries = self._journal.undelivered[key]
        return next((entry for entry in entries if entry.kind not in (Kind.SLEEP, Kind.WAIT, Kind.RETRY)), None)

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
            if key.startswith(operation.identity) and record.number > self.passed and not operation.precedes(record):
                is_equal = operation.wait_ms == record.wait_ms or operation.has_line_of(record)
                if operation.kind != "timer" or is_equal:
                    return True
        return False

    def give_place(self, operation: LenientOperation) -> None:
        operation.place = self.last_place = self.passed + 1

    def is_placed(self, operation: LenientOperation) -> bool:
        """Whether the operation is inserted at the replay's current point."""
        return operation.place > self.passed

    def note_call(self, operation: LenientOperation) -> None:
        """Note that a step or a child is about to be wanted."""
        is_early = self.is_early or (operation.is_handling and _last(self.unclaimed) > operation.after)
        if (
            not operation.record
            and (is_early or self._names[operation.name])
            and operation.identity not in self.harmless
        ):
            self._additions.append(operation)
            self.is_unchecked = True

    def claim(self, operation: Operation, key: str) -> None:
        assert isinstance(operation, LenientOperation)
        if operation.key:  # the next equal operation needs this key, under which it may have run before a crash
            self._taken.discard(operation.key)
            identity, _, count = operation.key.rpartition(".")
            self._counts[identity] = min(self._counts[identity], int(count) - 1)
        if key in self.unclaimed and operation.kind != "timer" and not place_of(self.unclaimed[key]):
            operation.branch.position = self._journal.first[key]
        operation.is_matched = key in self._journal.first
        if operation.is_matched:
            self.unrecorded.pop(operation, None)
        elif not (operation.may_wait or operation.kind == "timer"):
            self.unrecorded[operation] = None
        super().claim(operation, key)

    def _forget(self, key: str) -> None:
        if (entry := self.effects.pop(key, None)) is not None:
            self._names[entry.name] -= _is_binding(entry)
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
        operation.is_inserted |= entry.is_inserted or (self.is_placed(operation) and not self.is_exhausted)
        if not operation.is_inserted:
            self.delivered = max(self.delivered, entry.number)
            if operation.has_effect and entry.number > self._journal.loaded:
                operation.branch.position = max(operation.branch.position, entry.number)
            self.position = max(self.position, operation.record or (entry.number if operation.has_effect else 0))
        if operation.record and not operation.is_inserted:
            while self._open:
                self._open.pop().before = operation.record
        elif self.unclaimed:
            self._open.append(operation)
        if entry.kind == Kind.RETRY and entry.state == CANCELLED:
            # New code may go on with a step that earlier code has interrupted, and has done without.
            operation.record = 0
            operation.after = self.position

    @property
    def is_early(self) -> bool:
        """Whether earlier attempts have recorded a step or a child that the replay has not come to."""
        return _last(self.effects) > self.position

    @property
    def is_exhausted(self) -> bool:
        return _last(self.unclaimed) <= self.position

    @property
    def added(self) -> set[str]:
        """The identities of the steps and children without a record that were called before unclaimed records."""
        return {one.identity for one in self._additions if not one.record}

    def is_behind(self, branch: LenientBranch, limit: float = inf) -> bool:
        """Whether earlier attempts have come further than this branch, before they wrote the entry `limit`."""
        last = next((one.number for one in reversed(self.unclaimed.values()) if one.number < limit), 0)
        return last > branch.position

    def verdict(self, *, is_complete: bool) -> Failure | None:
        """Return why the attempt must not go on, or None.

        is_complete: the replay will claim no further records. Otherwise, only the records that are next count.
        """
        if not self.unclaimed:
            return None
        if self.reversal is not None:
            return self.reversal
        following = next((one.number for one in self.unclaimed.values() if one.number > self.position), inf)
        for patch in self._patches.values():
            if is_complete or patch.number <= following:
                return unknown_patch(patch)
        for operation in self._additions:
            expected = self.unclaimed if operation.is_handling and is_complete else self.effects
            for entry in () if operation.record else expected.values():
                # During a deploy, the older code does not come to the steps that the newer code has inserted.
                is_ahead = entry.number > operation.after
                is_displaced = is_complete and is_ahead and not entry.is_inserted and entry.number < operation.before
                is_same = entry.name == operation.name and entry.kind in EFFECTS
                is_repeated = is_same and (is_ahead or _is_binding(entry))
                if is_displaced or is_repeated:
                    return astray(operation, entry)
        return None


def _is_binding(entry: JournalEntry) -> bool:
    """Whether a replay that skips the record must not call its step. Older workers have left such records."""
    return bool(entry.call) and not entry.is_inserted


def _last(records: dict[str, JournalEntry]) -> int:
    return next(reversed(records.values())).number if records else 0


def _reversed(operation: LenientOperation) -> Failure:
    call = f"the {operation.kind} {operation.name}".rstrip()
    return went_astray(operation.site.line, f"it cancels {call}, which had ended, so a race would get another winner")


def astray(operation: LenientOperation, entry: JournalEntry) -> Failure:
    how = " with other arguments" if entry.name == operation.name else ""
    why = f" to handle {operation.handled:.200}" if operation.handled else ""
    call = f"it calls the {operation.kind} {operation.name}{why}"
    return went_astray(
        operation.site.line, f"{call}, but entry {entry.number} of the journal is {describe(entry)}{how}"
    )
