"""Checks that reads at a past revision are rejected only for a reason.

The error `compacted` is valid only if a compaction was requested. The error `future` is valid only if no client had
seen the revision yet. tests.support.consistency.checkers.check_revisions checks the content of successful reads.
"""

from __future__ import annotations

from tests.jepsen.record import NEVER, Call


def check_reads(calls: list[Call], others: int = NEVER) -> list[str]:
    """Return the violations. `others` is the time (ns) at which a fault began compacting up to the newest revision."""
    complaints: list[str] = []
    compactions = [call for call in calls if call.f == "compact"]
    # `first` is the lowest revision that a client saw. The faults' self-tests may have compacted anything before it.
    # Serializable reads are ignored, because a member that was just replaced starts at revision 1.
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
