"""Makes what new code inserts into the past of a run take no time there.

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
from kvstore.tasks.workflows.lenient.replay import LenientOperation, LenientReplay, operation_of, place_of


class Probe(NamedTuple):
    """What a dry run has found that took each operation without a record for an inserted one."""

    missed: frozenset[str] = frozenset()  # the keys of the records that it has not claimed
    reach: float = inf  # it cannot tell whether the function claims the records after this entry
    taken_at: int = 0  # the newest entry at that time

    def is_removed(self, record: JournalEntry) -> bool:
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
        """Whether the delivery of this entry would pass a record that a new or inserted operation may lead to."""
        if not (self._deliveries.has_unmatched or self._replay.last_place > self._replay.passed):
            return False
        ahead = (record.number for record in self._replay.unclaimed.values() if record.number > self._replay.passed)
        return next(ahead, inf) < before

    def is_outdated(self, probe: Probe) -> bool:
        """Steps are inserted even without a probe's evidence, so only a wait is worth another probe."""
        has_grown = probe.taken_at < self._journal.seen and not self._journal.store.is_dry
        if not has_grown or probe.reach > self._replay.passed:
            return False
        return any(operation_of(want).may_wait for want in self._deliveries.unmatched())

    def _is_reachable(self, record: JournalEntry) -> bool:
        """Whether the function is known to claim this record once the added operations have ended."""
        return self.probe is not None and record.key not in self.probe.missed

    def ended_behind_wait(self) -> JournalEntry | None:
        """Return the record of a call that has ended, but from which an added wait keeps the function."""
        waits = [call for call in map(operation_of, self._deliveries.wants) if call.may_wait]
        # A probe does not get past a wait that has begun, nor past a new one whose result the function uses.
        place = min([call.place for call in waits if call.place], default=inf)
        if self.probe is not None and any(call.is_inserted and not call.record for call in waits):
            place = min(place, self.probe.reach + 1)
        for record in self._replay.unclaimed.values():
            is_behind = record.number >= place or self._is_reachable(record)
            if is_behind and self._replay.recorded_end(record.key) is not None:
                return record
        return None

    def missed_record(self, before: float) -> JournalEntry | None:
        """Return the record at which the replay is stuck, or may be if there is no probe yet."""
        probe = self.probe or Probe()
        for record in self._replay.unclaimed.values():
            if record.number >= before:
                break
            is_in_order = record.call and not (record.is_inserted or place_of(record))
            if record.number > self._replay.passed and is_in_order and not probe.is_removed(record):
                return record
        return None

    def holds(self, missed: JournalEntry | None) -> bool:
        """Return whether the replay must wait for an inserted operation. If it is stuck, find that operation."""
        replay = self._replay
        self._is_holding = False
        if missed is None and replay.last_place <= replay.passed:
            return False

        waiting = [operation_of(want) for want in self._deliveries.wants]
        has_placed_effect = any(replay.is_placed(call) and call.has_effect for call in waiting)
        if missed is not None and not has_placed_effect:
            for operation in self._suspects(missed):
                replay.give_place(operation)

        self._is_holding = any(replay.is_placed(call) and self._may_hold(call, missed) for call in waiting)
        if self._is_holding:
            for timeout in filter(self._is_added_timeout, waiting):  # it limits the added operation
                replay.give_place(timeout)
        return self._is_holding

    def may_start(self, want: Want) -> bool:
        return not self._is_holding or self._replay.is_placed(operation_of(want))

    def _suspects(self, missed: JournalEntry) -> list[LenientOperation]:
        """Return the operations that may keep the function from the record: those of its branch, or the latest."""
        suspects = []
        for operation in map(operation_of, self._deliveries.unmatched()):
            is_old = self._replay.was_in_progress(operation) or self._replay.may_adopt(operation)
            if not is_old and self._may_hold(operation, missed):
                suspects.append(operation)
        own = [operation for operation in suspects if operation.branch.id == missed.branch]
        latest = max([operation.called_after for operation in suspects], default=0)
        return own or [operation for operation in suspects if operation.called_after == latest]

    def _may_hold(self, operation: LenientOperation, missed: JournalEntry | None) -> bool:
        if not operation.may_wait:
            return not operation.is_timeout
        # A wait may belong to an added branch that listens for ever, so it holds only a replay that is stuck.
        is_cancelled = any(number > self._replay.passed for number in self._journal.cancel_requests)
        if missed is None or is_cancelled:
            return False
        is_own = missed.branch == operation.branch.id
        return self._is_reachable(missed) or (is_own and self._replay.is_early)

    def _is_added_timeout(self, operation: LenientOperation) -> bool:
        if not operation.is_timeout or operation.is_matched:
            return False
        return operation.called_after == self._replay.passed and not self._replay.may_adopt(operation)
