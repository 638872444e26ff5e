"""Keeps a sleep that is over from beginning anew when its duration, which identifies it, has changed."""

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal import Kind
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.insertions import Probe
from kvstore.tasks.workflows.lenient.replay import LenientOperation, LenientReplay, line_of, operation_of


def adopt_changed_sleep(replay: LenientReplay, deliveries: LenientDeliveries, probe: Probe) -> bool:
    """Give a sleep that the run has passed the record of the sleep which the code has lost in its place.

    The run has passed it if a recorded call follows, or if its branch had no calls left. Any other sleep may be a
    later one, which must last in full.
    """
    for want in deliveries.unmatched():
        sleep = operation_of(want)
        if not sleep.wait_ms:
            continue
        is_alone = all(other.operation.branch is sleep.branch for other in deliveries.wants)
        for record in _lost_sleeps(sleep, replay, probe):
            end = replay.recorded_end(record.key)
            if end is None:
                continue
            later = [entry for entry in replay.unclaimed.values() if entry.number > record.number]
            own = [entry for entry in later if entry.branch == sleep.branch.id]
            is_followed = any(entry.key not in probe.missed for entry in (later if is_alone else own))
            has_lost_work = any(probe.is_removed(entry) and entry.kind != Kind.SLEEP for entry in later)
            was_last = sleep.branch.depth > 0 and replay.had_passed(end) and not (own or has_lost_work)
            if is_followed or was_last:
                deliveries.adopt(want, record.key)
                return True
    return False


def _lost_sleeps(sleep: LenientOperation, replay: LenientReplay, probe: Probe) -> list[JournalEntry]:
    """Return the lost sleeps with which the branch's records go on, up to the next round of a loop."""
    lost: dict[tuple[str, object], JournalEntry] = {}
    for record in replay.unclaimed.values():
        if record.number <= replay.passed or (record.call and record.branch != sleep.branch.id):
            continue
        if record.kind != Kind.SLEEP or record.name != sleep.name or bool(record.data) != bool(sleep.line):
            break
        origin = record.key.rpartition(".")[0], line_of(record)
        if record.key not in probe.missed or origin in lost:
            break
        lost[origin] = record
    return list(lost.values())
