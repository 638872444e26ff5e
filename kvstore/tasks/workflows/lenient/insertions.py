"""Makes what new code inserts into the past of a run take no time there.

An inserted operation gets a *place*: its entries count as if they came just before the entry with that number. Until
it has ended, no later entry is delivered, and nothing else starts. Its entries are stamped with the place, so later
replays have the same order.

An operation without a record need not be new, for a crash may have interrupted it. It is inserted if

- it does not wait, and a stamp or a suspension shows that earlier attempts have passed that point without it; or
- the replay is *stuck*: it would pass a record that it claims only later, as a dry run (the *probe*) has shown.
"""

from math import inf
from typing import Final, NamedTuple, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.deliveries import Want
from kvstore.tasks.workflows.journal import NOTE, Journal, Kind
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.replay import LenientOperation, LenientReplay, Stamp, operation_of, place_of

UNRECORDED_MAX: Final = 16  # with more operations in progress, a stamp gives no evidence


class Probe(NamedTuple):
    """What a dry run has found that took each operation without a record for an inserted one."""

    missed: frozenset[str] = frozenset()  # the keys of the records that it has not claimed
    reach: float = inf  # it cannot tell whether the function claims the records after this entry
    taken_at: int = 0  # the newest entry at that time


@final
class Insertions:
    def __init__(self, journal: Journal, replay: LenientReplay, deliveries: LenientDeliveries) -> None:
        self._journal = journal
        self._replay = replay
        self._deliveries = deliveries
        self.probe: Probe | None = None
        self.is_holding = False  # an inserted operation is in progress
        self._stamped_from = 0
        self._is_suspension_exact = False

    def expect_more(self) -> None:
        """Read the stamps. Workers that did not stamp their entries have left no evidence."""
        self.probe = None
        for entry in self._journal.unseen_records:
            if entry.kind == Kind.CANCELLING or entry.key == NOTE:
                continue
            stamp = Stamp.of(entry)
            self._is_suspension_exact = stamp is not None and not stamp.place
            if stamp is None:
                self._stamped_from = entry.number
            elif entry.number > self._journal.rewound and stamp.settled_until >= self._replay.stamp.settled_until:
                self._replay.stamp = stamp

    def is_new(self, operation: LenientOperation) -> bool:
        """Whether earlier attempts have certainly passed the current point without this unrecorded operation."""
        journal = self._journal
        point = self._replay.passed
        suspended = journal.suspended_at
        if not self._stamped_from <= operation.called_after == point or self._replay.was_in_progress(operation):
            return False
        if point < self._replay.stamp.settled_until:
            return True
        is_exact = self._is_suspension_exact and journal.rewound < suspended < min(journal.cancel_requests, default=inf)
        if not is_exact or operation.kind not in ("step", "patch"):
            return False
        if point == suspended:  # a run that waited for nothing has only been handed over
            return any(0 < want.operation.record <= suspended for want in self._deliveries.wants)
        return point < suspended and operation.kind == "step"  # others may lose a race and leave no entry

    def stamp(self, operation: LenientOperation) -> Stamp:
        replay = self._replay
        if replay.is_placed(operation):
            return Stamp(operation.place)
        if len(replay.unrecorded) > UNRECORDED_MAX:
            return Stamp()
        return Stamp(0, replay.blocked_at + 1, [call.short_call for call in replay.unrecorded if call is not operation])

    def seen_at_hand_over(self) -> int:
        """Return a `Suspension.seen` from which `is_new` does not conclude that the waiting steps are new."""
        point = next((call.called_after for call in self._replay.unrecorded), self._replay.passed)
        has_records = any(operation_of(want).is_matched for want in self._deliveries.wants)
        return max(point - 1, 0) if has_records else point

    def is_passing_record(self, before: float) -> bool:
        """Whether the delivery of this entry would pass a record that a new or inserted operation may lead to."""
        if not (self._deliveries.has_unmatched or self._replay.last_place > self._replay.passed):
            return False
        ahead = (record.number for record in self._replay.unclaimed.values() if record.number > self._replay.passed)
        return next(ahead, inf) < before

    @property
    def needs_probe(self) -> bool:
        """Steps are inserted even without a probe's evidence, so only a wait is worth another one."""
        if self.probe is None:
            return True
        has_grown = self.probe.taken_at < self._journal.seen and not self._journal.store.is_dry
        is_outdated = has_grown and self.probe.reach <= self._replay.passed
        return is_outdated and any(operation_of(want).may_wait for want in self._deliveries.unmatched())

    def missed_record(self, before: float) -> JournalEntry | None:
        """Return the record at which the replay is stuck, or may be if there is no probe yet."""
        probe = self.probe or Probe()
        for record in self._replay.unclaimed.values():
            if record.number >= before:
                break
            is_removed = record.key in probe.missed and record.number <= probe.reach
            is_in_order = record.call and not (record.is_inserted or place_of(record))
            if record.number > self._replay.passed and is_in_order and not is_removed:
                return record
        return None

    def holds(self, missed: JournalEntry | None) -> bool:
        """Return whether the replay must wait for an inserted operation. If it is stuck, find that operation."""
        self.is_holding = False
        if missed is None and self._replay.last_place <= self._replay.passed:
            return False
        waiting = [operation_of(want) for want in self._deliveries.wants]
        self.is_holding = any(self._replay.is_placed(call) and self._holds(call, missed) for call in waiting)
        if missed is not None and not any(self._replay.is_placed(call) and call.has_effect for call in waiting):
            for operation in self._suspects(missed):
                self._replay.give_place(operation)
                self.is_holding = True
        for operation in waiting if self.is_holding else ():  # an added timeout limits the added operation
            is_added = not operation.is_matched and operation.called_after == self._replay.passed
            if operation.is_timeout and is_added and not self._replay.may_adopt(operation):
                self._replay.give_place(operation)
        return self.is_holding

    def _holds(self, operation: LenientOperation, missed: JournalEntry | None) -> bool:
        if operation.is_timeout:
            return False
        # A wait may belong to an added branch that listens for ever, so it holds only a replay that is stuck.
        return not operation.may_wait or (missed is not None and self._may_block(operation, missed))

    def _suspects(self, missed: JournalEntry) -> list[LenientOperation]:
        """Return the operations that may keep the function from the record: those of its branch, or the latest."""
        suspects = [
            operation
            for operation in map(operation_of, self._deliveries.unmatched())
            if not (self._replay.was_in_progress(operation) or self._replay.may_adopt(operation))
            and self._holds(operation, missed)
        ]
        own = [operation for operation in suspects if operation.branch.id == missed.branch]
        latest = max([operation.called_after for operation in suspects], default=0)
        return own or [operation for operation in suspects if operation.called_after == latest]

    def _may_block(self, operation: LenientOperation, missed: JournalEntry) -> bool:
        """To hold a run for a wait needs more evidence, since the function may never come to the record."""
        is_certain = self.probe is not None and missed.key not in self.probe.missed
        is_likely = missed.branch == operation.branch.id and self._replay.is_early
        is_cancelled = any(number > self._replay.passed for number in self._journal.cancel_requests)
        return (is_certain or is_likely) and not is_cancelled

    def may_start(self, want: Want) -> bool:
        return not self.is_holding or self._replay.is_placed(operation_of(want))

    def adopt_changed_sleep(self) -> bool:
        """Give a sleep that the run has passed the record of the sleep which the code has lost in its place."""
        for want in self._deliveries.unmatched():
            sleep = operation_of(want)
            if not sleep.wait_ms:
                continue
            for record in self._lost_sleeps(sleep):
                is_over = self._journal.undelivered[record.key][-1].kind == Kind.TIMEOUT
                if is_over and self._leads_to_record(sleep, record.number):
                    self._deliveries.adopt(want, record.key)
                    return True
        return False

    def _leads_to_record(self, sleep: LenientOperation, after: int) -> bool:
        """Whether a recorded call follows the sleep. If none does, it may be a later sleep, which must last in full."""
        assert self.probe is not None
        is_alone = all(want.operation.branch is sleep.branch for want in self._deliveries.wants)
        return any(
            is_alone or record.branch == sleep.branch.id
            for record in self._replay.unclaimed.values()
            if record.number > after and record.key not in self.probe.missed
        )

    def _lost_sleeps(self, sleep: LenientOperation) -> list[JournalEntry]:
        """Return the lost sleeps with which the branch's records go on, up to the next round of a loop."""
        assert self.probe is not None
        lost: dict[tuple[str, bytes], JournalEntry] = {}
        for record in self._replay.unclaimed.values():
            if record.number <= self._replay.passed or (record.call and record.branch != sleep.branch.id):
                continue
            origin = record.key.rpartition(".")[0], record.data
            is_alike = (
                record.kind == Kind.SLEEP and record.name == sleep.name and bool(record.data) == bool(sleep.source)
            )
            if not is_alike or record.key not in self.probe.missed or origin in lost:
                break
            lost[origin] = record
        return list(lost.values())
