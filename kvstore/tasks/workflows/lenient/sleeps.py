"""Keeps a sleep that is over from beginning anew when its duration, which identifies it, has changed.

If new code turns `sleep(60)` into `sleep(90)`, the call no longer finds its record in the journal. That record is
*lost*: a dry run of the new code, the *probe*, has not claimed it. The new sleep may then *adopt* the lost record.
"""

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal import Kind
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.insertions import Probe
from kvstore.tasks.workflows.lenient.operations import LenientOperation, line_of, operation_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.replay import identity_of


def adopt_changed_sleep(replay: LenientReplay, deliveries: LenientDeliveries, probe: Probe) -> bool:
    """Let one waiting sleep adopt a lost record, if the run had passed that sleep. Returns whether one has.

    Any other sleep may be a later one, which must last in full.
    """
    for want in deliveries.unmatched():
        sleep = operation_of(want)
        if not sleep.wait_ms:  # only a sleep without a name has this
            continue
        is_alone = all(other.operation.branch is sleep.branch for other in deliveries.wants)
        for record in _lost_sleeps(sleep, replay, probe):
            if _has_passed(sleep, record, replay, probe, is_alone=is_alone):
                deliveries.adopt(want, record.key)
                return True
    return False


def _has_passed(
    sleep: LenientOperation, record: JournalEntry, replay: LenientReplay, probe: Probe, *, is_alone: bool
) -> bool:
    """Whether the recorded sleep is over, and either a recorded call follows or its branch had no calls left.

    is_alone: no other branch is waiting, so the sleep leads to the calls of all branches.
    """
    end = replay.recorded_end(record.key)
    if end is None:
        return False

    later = [entry for entry in replay.unclaimed.values() if entry.number > record.number]
    later_in_branch = [entry for entry in later if entry.branch == sleep.branch.id]
    following = later if is_alone else later_in_branch
    leads_to_recorded_call = any(entry.key not in probe.missed for entry in following)
    if leads_to_recorded_call:
        return True

    has_lost_work = any(probe.is_removed(entry) for entry in later if entry.kind != Kind.SLEEP)
    if later_in_branch or has_lost_work:
        return False
    is_parallel_branch = sleep.branch.depth > 0
    return is_parallel_branch and replay.had_passed(end)


def _lost_sleeps(sleep: LenientOperation, replay: LenientReplay, probe: Probe) -> list[JournalEntry]:
    """Return the lost sleeps with which the branch's records go on, up to the next round of a loop."""
    lost: dict[tuple[str, object], JournalEntry] = {}
    for record in replay.unclaimed.values():
        # A record without a `call` comes from an older worker, which did not record branches.
        is_of_other_branch = record.call and record.branch != sleep.branch.id
        if record.number <= replay.passed or is_of_other_branch:
            continue
        if not _is_same_kind(sleep, record):
            break
        origin = (identity_of(record), line_of(record))  # it repeats in the next round of a loop
        if record.key not in probe.missed or origin in lost:
            break
        lost[origin] = record
    return list(lost.values())


def _is_same_kind(sleep: LenientOperation, record: JournalEntry) -> bool:
    if record.kind != Kind.SLEEP or record.name != sleep.name:
        return False
    was_asyncio_sleep = bool(record.data)
    is_asyncio_sleep = bool(sleep.line)
    return was_asyncio_sleep == is_asyncio_sleep
