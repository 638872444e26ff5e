"""Makes what new code inserts into the past of a run take no time there.

An *operation* is a call such as a step or a sleep. In a replay it *claims* its *record*, the first journal entry that
an earlier attempt wrote for it. `replay.passed` is the number of the newest entry that the replay has delivered.

An inserted operation gets a *place*: its entries count as if they came just before the entry with that number. Until
it has ended, it *holds* the replay: no later entry is delivered, and nothing else starts. Its entries are stamped with
the place, so later replays have the same order.

An operation is inserted if the stamps show that it is new (stamps.py), or if the replay is *stuck* behind it: it
would pass a record that it claims only later, as a dry run (the *probe*) has shown.
"""

from math import inf
from typing import NamedTuple, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.deliveries import Want
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of, place_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay


class Probe(NamedTuple):
    """The result of a dry run that has treated each operation without a record as inserted."""

    missed: frozenset[str] = frozenset()  # the keys of the records that it has not claimed
    reach: float = inf  # it cannot tell whether the function claims the records after this entry
    taken_at: int = 0  # the newest entry at that time

    def is_removed(self, record: JournalEntry) -> bool:
        """Whether the code certainly no longer makes the record's call."""
        return record.key in self.missed and record.number <= self.reach


@final
class Insertions:
    def __init__(self, journal: Journal, replay: LenientReplay, deliveries: LenientDeliveries) -> None:
        self._journal = journal
        self._replay = replay
        self._deliveries = deliveries
        self.probe: Probe | None = None
        self._is_holding = False

    def is_passing_record(self, before: float) -> bool:
        """Whether an unclaimed record precedes the entry `before`, and a new or inserted operation may lead to it."""
        if not self._deliveries.has_unmatched and not self._has_insertion_here:
            return False
        return self._replay.next_unclaimed(self._replay.passed) < before

    @property
    def _has_insertion_here(self) -> bool:
        return self._replay.last_place > self._replay.passed

    def _waiting(self) -> list[LenientOperation]:
        return [operation_of(want) for want in self._deliveries.wants]

    def is_outdated(self, probe: Probe) -> bool:
        """Whether a new probe could tell more than this one."""
        if self._journal.store.is_dry or probe.taken_at >= self._journal.seen:
            return False
        if probe.reach > self._replay.passed:
            return False
        # Steps are inserted even without a probe's evidence, so only a wait is worth another probe.
        return any(operation_of(want).may_wait for want in self._deliveries.unmatched())

    def _is_reachable(self, record: JournalEntry) -> bool:
        """Whether the function is known to claim this record once the added operations have ended."""
        return self.probe is not None and record.key not in self.probe.missed

    def ended_behind_wait(self) -> JournalEntry | None:
        """Return the record of a call that has ended, but from which an added wait keeps the function."""
        place = self._place_of_added_wait()
        for record in self._replay.unclaimed.values():
            is_behind = record.number >= place or self._is_reachable(record)
            if is_behind and self._replay.recorded_end(record.key) is not None:
                return record
        return None

    def _place_of_added_wait(self) -> float:
        """Return the first entry that lies behind an added wait, or infinity."""
        waits = [operation for operation in self._waiting() if operation.may_wait]
        place = min([wait.place for wait in waits if wait.place], default=inf)
        if self.probe is None:
            return place

        # A probe does not get past a wait that has begun, nor past a new one whose result the function uses.
        has_new_wait = any(wait.is_inserted and not wait.record for wait in waits)
        if has_new_wait:
            return min(place, self.probe.reach + 1)
        return place

    def missed_record(self, before: float) -> JournalEntry | None:
        """Return the record at which the replay is stuck, or may be if there is no probe yet."""
        probe = self.probe or Probe()  # an empty probe takes no record for removed
        for record in self._replay.unclaimed.values():
            if record.number >= before:
                break
            if record.number <= self._replay.passed:
                continue
            if _is_in_order(record) and not probe.is_removed(record):
                return record
        return None

    def update_hold(self, missed: JournalEntry | None) -> bool:
        """Decide whether the replay waits for an inserted operation. Return that, and remember it for `may_start`.

        missed: the record at which the replay is stuck, or None. The operations that block it are inserted first.
        """
        replay = self._replay
        self._is_holding = False
        if missed is None and not self._has_insertion_here:
            return False

        if missed is not None:
            self._insert_suspects(missed)
        self._is_holding = any(self._may_hold(operation, missed) for operation in self._placed())
        if self._is_holding:
            for operation in self._waiting():
                if self._is_added_timeout(operation):  # it limits the added operation
                    replay.give_place(operation)
        return self._is_holding

    def may_start(self, want: Want) -> bool:
        return not self._is_holding or self._replay.is_placed(operation_of(want))

    def _placed(self) -> list[LenientOperation]:
        """Return the waiting operations that are inserted at the replay's current point."""
        return [operation for operation in self._waiting() if self._replay.is_placed(operation)]

    def _insert_suspects(self, missed: JournalEntry) -> None:
        if any(operation.has_effect for operation in self._placed()):
            return  # the function may come to the record when that step has ended
        for operation in self._suspects(missed):
            self._replay.give_place(operation)

    def _suspects(self, missed: JournalEntry) -> list[LenientOperation]:
        """Return the operations that may keep the function from the record: those of its branch, or the latest."""
        suspects = []
        for operation in map(operation_of, self._deliveries.unmatched()):
            if self._replay.was_in_progress(operation) or self._replay.may_adopt(operation):
                continue  # the old code has made this call too
            if self._may_hold(operation, missed):
                suspects.append(operation)

        in_same_branch = [operation for operation in suspects if operation.branch.id == missed.branch]
        if in_same_branch:
            return in_same_branch
        latest = max([operation.called_after for operation in suspects], default=0)
        return [operation for operation in suspects if operation.called_after == latest]

    def _may_hold(self, operation: LenientOperation, missed: JournalEntry | None) -> bool:
        """Whether the replay may wait for this operation. It always may for a step, and never for a timeout."""
        if not operation.may_wait:
            return not operation.is_timeout

        # A wait may belong to an added branch that listens for ever, so it holds only a replay that is stuck.
        if missed is None:
            return False
        is_cancellation_ahead = any(number > self._replay.passed for number in self._journal.cancel_requests)
        if is_cancellation_ahead:
            return False
        if self._is_reachable(missed):
            return True
        return missed.branch == operation.branch.id and self._replay.is_early

    def _is_added_timeout(self, operation: LenientOperation) -> bool:
        """Whether new code has started this timeout at the replay's current point."""
        if not operation.is_timeout or operation.is_matched:
            return False
        return operation.called_after == self._replay.passed and not self._replay.may_adopt(operation)


def _is_in_order(record: JournalEntry) -> bool:
    """Whether the record's position in the journal shows when its operation was called."""
    if not record.call:  # a worker that knew no branches has written it
        return False
    return not record.is_inserted and not place_of(record)
