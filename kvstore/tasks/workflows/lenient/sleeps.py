"""Keeps a sleep that is over from beginning anew when new code has changed its duration.

A replay finds the journal record of an unnamed sleep by its duration. Suppose that a run has come as far as `remind`:

    old code                 new code
    await sleep(60)          await sleep(90)
    await step(remind)       await step(remind)

`sleep(90)` finds no record, and the record of `sleep(60)` is *orphaned*: no call claims it. If the new sleep adopts
the orphan, it ends at once. But new code may also have deleted the old sleep, and `sleep(90)` may be a later one that
must last in full. So a sleep adopts an orphan only if there is evidence that the run had already gone past it.

The evidence comes from the `probe`, a dry run of the new code. `replay.unclaimed` has the records that the real replay
has not claimed so far, and `probe.has_claimed` tells which of them it is going to claim.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.replay import identity_of
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.forecast import ProbeResult
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.records import has_branch_id, is_from_asyncio_sleep, line_digest_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay


@dataclass(slots=True)
class ChangedSleeps:
    journal: Journal
    replay: LenientReplay
    deliveries: LenientDeliveries  # has the requests of the waiting calls
    probe: ProbeResult

    def adopt_one(self) -> bool:
        """Let at most one waiting sleep adopt an orphaned record. Returns whether a sleep has done so."""
        for request in self.deliveries.adoption.candidates():
            sleep = operation_of(request)
            if not sleep.is_unnamed_sleep:
                continue
            for orphan in self._next_orphans(sleep):
                if self._had_gone_past(sleep, orphan):
                    self.deliveries.adopt(request, orphan.key)
                    return True
        return False

    def _next_orphans(self, sleep: LenientOperation) -> list[JournalEntry]:
        """Return the orphans that come next in the sleep's branch (asyncio task), with no other record in between."""
        orphans = []
        seen_calls = set()
        for record in self._records_ahead(sleep.branch.id):
            if not _is_same_sleep_function(sleep, record) or self.probe.has_claimed(record):
                break
            call = (identity_of(record), line_digest_of(record))
            if call in seen_calls:  # this record belongs to the next round of a loop
                break
            seen_calls.add(call)
            orphans.append(record)
        return orphans

    def _records_ahead(self, branch_id: int) -> Iterator[JournalEntry]:
        """Yield the branch's unclaimed records after the last delivered entry. Old records may belong to any branch."""
        for record in self._unclaimed_after(self.replay.position.cursor):
            if record.branch == branch_id or not has_branch_id(record):
                yield record

    def _unclaimed_after(self, number: int) -> Iterator[JournalEntry]:
        return (record for record in self.replay.unclaimed.values() if record.number > number)

    def _had_gone_past(self, sleep: LenientOperation, orphan: JournalEntry) -> bool:
        """Whether the orphaned sleep had ended, and the run had gone past the point at which the new sleep stands."""
        wake_up = self.journal.recorded_end(orphan.key)
        if wake_up is None:
            return False

        later_records = list(self._unclaimed_after(orphan.number))
        if self._leads_to_recorded_call(sleep, later_records):
            return True
        had_woken_up = wake_up.number <= self.journal.past.acted_until
        return had_woken_up and self._ends_parallel_branch(sleep, later_records)

    def _leads_to_recorded_call(self, sleep: LenientOperation, later_records: list[JournalEntry]) -> bool:
        """Whether the new code makes a recorded call after the sleep, like `remind` in the example."""
        claimed = [record for record in later_records if self.probe.has_claimed(record)]
        is_only_branch = all(request.operation.branch is sleep.branch for request in self.deliveries.requests)
        if is_only_branch:  # every further call of the run comes after the sleep
            return bool(claimed)
        return any(record.branch == sleep.branch.id for record in claimed)

    def _ends_parallel_branch(self, sleep: LenientOperation, later_records: list[JournalEntry]) -> bool:
        """Whether no call can follow the sleep, as in `gather(sleep(60), work())`, and later work is unchanged."""
        is_root = sleep.branch.depth == 0
        if is_root or any(record.branch == sleep.branch.id for record in later_records):
            return False
        later_work = [record for record in later_records if record.kind != Kind.SLEEP]
        return not any(self.probe.is_call_deleted(record) for record in later_work)


def _is_same_sleep_function(sleep: LenientOperation, record: JournalEntry) -> bool:
    """Whether the call and the record both come from `asyncio.sleep`, or both from `workflows.sleep`."""
    if record.kind != Kind.SLEEP or record.name != sleep.name:
        return False
    return is_from_asyncio_sleep(record) == sleep.is_asyncio_sleep
