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

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.entries import Kind
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.forecast import Probe
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.records import is_from_asyncio_sleep, line_of, names_its_branch
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.replay import identity_of


def adopt_changed_sleep(journal: Journal, replay: LenientReplay, deliveries: LenientDeliveries, probe: Probe) -> bool:
    """Let at most one waiting sleep adopt an orphaned record. Returns whether a sleep has done so."""
    for request in deliveries.adoption.candidates():
        sleep = operation_of(request)
        if not sleep.is_unnamed_sleep:
            continue

        is_only_branch = all(other.operation.branch is sleep.branch for other in deliveries.requests)
        for orphan in _next_orphans(sleep, replay, probe):
            if _had_gone_past(sleep, orphan, journal, replay, probe, is_only_branch=is_only_branch):
                deliveries.adopt(request, orphan.key)
                return True
    return False


def _had_gone_past(
    sleep: LenientOperation,
    orphan: JournalEntry,
    journal: Journal,
    replay: LenientReplay,
    probe: Probe,
    *,
    is_only_branch: bool,
) -> bool:
    """Whether the orphaned sleep had ended, and the run had gone past the point at which the new sleep stands.

    is_only_branch: no other branch (asyncio task) is waiting, so every further call of the run comes after the sleep.
    """
    wake_up = journal.recorded_end(orphan.key)
    if wake_up is None:
        return False

    later_in_run = [record for record in replay.unclaimed.values() if record.number > orphan.number]
    later_in_branch = [record for record in later_in_run if record.branch == sleep.branch.id]

    # The usual evidence: after the sleep, the new code makes a call that is already recorded, like `remind` above.
    after_sleep = later_in_run if is_only_branch else later_in_branch
    if any(probe.has_claimed(record) for record in after_sleep):
        return True

    # No call can follow the last sleep of a parallel branch, as in `gather(sleep(60), work())`. There it is enough
    # that the branch had woken up, provided that the new code has deleted no later call other than sleeps.
    was_last_of_parallel_branch = sleep.branch.depth > 0 and not later_in_branch
    if not was_last_of_parallel_branch:
        return False
    if any(probe.is_call_deleted(record) for record in later_in_run if record.kind != Kind.SLEEP):
        return False
    return wake_up.number <= journal.past.acted_until


def _next_orphans(sleep: LenientOperation, replay: LenientReplay, probe: Probe) -> list[JournalEntry]:
    """Return the orphaned sleeps that come next in the sleep's branch, with no other record between them."""
    orphans = []
    seen_calls = set()
    for record in _records_ahead(sleep.branch.id, replay):
        if not _is_same_sleep_function(sleep, record) or probe.has_claimed(record):
            break
        call = (identity_of(record), line_of(record))
        if call in seen_calls:  # this record belongs to the next round of a loop
            break
        seen_calls.add(call)
        orphans.append(record)
    return orphans


def _records_ahead(branch_id: int, replay: LenientReplay) -> Iterator[JournalEntry]:
    """Yield the branch's unclaimed records after the last delivered entry. Old records may belong to any branch."""
    for record in replay.unclaimed.values():
        is_of_other_branch = names_its_branch(record) and record.branch != branch_id
        if record.number > replay.position.cursor and not is_of_other_branch:
            yield record


def _is_same_sleep_function(sleep: LenientOperation, record: JournalEntry) -> bool:
    """Whether the call and the record both come from `asyncio.sleep`, or both from `workflows.sleep`."""
    if record.kind != Kind.SLEEP or record.name != sleep.name:
        return False
    return is_from_asyncio_sleep(record) == sleep.is_asyncio_sleep
