"""Checks rejected reads: `compacted` needs a requested compaction, and `future` an unseen revision.

tests.support.consistency.checkers.check_revisions checks the content of successful reads.
"""

from __future__ import annotations

from tests.jepsen.record import NEVER, Call


def check_reads(calls: list[Call], others: int = NEVER) -> list[str]:
    """others: when a fault began that compacts up to the newest revision (ns)."""
    complaints: list[str] = []
    compactions = [call for call in calls if call.f == "compact"]
    # Before that, faults were tried. A serializable read tells less: a member that has just been replaced begins at 1.
    first = min((call.revision for call in calls if call.ok and call.f != "stale"), default=0)
    newest = sorted((call.returned, call.revision) for call in calls if call.ok)
    for call in calls:
        if call.f != "at":
            continue
        until = call.returned if call.returned != NEVER else call.invoked
        asked_for = any(one.invoked <= until and one.asked > call.asked for one in compactions)
        if call.error == "compacted" and not asked_for and until < others and call.asked >= first:
            complaints.append(f"compacted by nobody: {call}")
        if call.error == "future" and any(
            revision >= call.asked for returned, revision in newest if returned < call.invoked
        ):
            complaints.append(f"of the future, though it had been told: {call}")
        if call.ok and call.revision < call.asked:
            complaints.append(f"a header older than what it tells: {call}")
    if not compactions:
        complaints.append("nothing was compacted")
    return complaints
