"""Stops a run that lenient code has left in a state from which this engine could only guess how to go on.

*Lenient* code is a worker of release 0.7 or older whose app has no `defaults`. Its entries have no stamps. It raised a
cancellation as an `Exception` in every asyncio task of the run, once the running steps had finished:

    1  STEP charge
    2  CANCEL
    3  CANCELLING     a task that was waiting to ship has ended here, without an entry
    4  STEP refund

This engine cancels only the function's own task, and at entry 2. A replay would thus revive the other task, which would
ship after the refund. Nothing in the journal would differ, so the comparison in differences.py cannot notice that.

Lenient code also let a deploy add a call to a run's past, and *backdated* its entries: it delivered them before older
ones. A replay in the journal's order could give a race another winner.
"""

from typing import Final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.stamps import has_stamp
from kvstore.tasks.workflows.journal.entries import FINGERPRINTED, Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.loop.branches import Branches

_MARK: Final = 2  # since release 0.4, an entry's `numbers` begin with this, and with the entry that it precedes or 0


def advice(run_id: str) -> str:
    """Tell the operator what to do with a run of lenient code that has gone astray.

    It is not enough to add a lenient worker. That lets a run succeed which was cancelled in its last step, even if this
    engine has begun to compensate.
    """
    return (
        "This run was recorded by kvstore 0.7 or older, in an app without defaults=. Workers of 0.7 can finish it, but "
        "may give newer runs a wrong result, so start them only as docs/reference/workflows.md#runs-of-older-releases "
        f"says. Then, if the run has stopped: kvctl task retry {run_id}"
    )


def follows_lenient_code(journal: Journal) -> bool:
    """Whether lenient code has written the newest entry that shows which code has written it."""
    for entry in reversed(journal.entries):
        if entry.number <= journal.continued.number:
            break
        if entry.kind == Kind.CANCELLING and entry.data:  # only lenient code names the steps that it skips
            return True
        if entry.kind in FINGERPRINTED:
            return not has_stamp(entry)
    return False


def has_passed(journal: Journal, last_delivered: int) -> bool:
    """Whether lenient code has handled this entry, as it has suspended the run since. It may have left no record."""
    suspended_after = journal.past.suspended_at
    was_resumed_since = suspended_after <= journal.rewinds.last_resume_number  # also true if it was never suspended
    return last_delivered <= suspended_after and not was_resumed_since and follows_lenient_code(journal)


def backdated_entry(journal: Journal) -> JournalEntry | None:
    """Return a backdated entry of a run that lenient code has left, if there is one. The order of patches is free."""
    if not follows_lenient_code(journal):
        return None
    for entry in journal.entries:
        is_marked = entry.kind in FINGERPRINTED and entry.numbers[:1] == [_MARK]
        if is_marked and entry.numbers[1] and entry.number > journal.continued.number:
            return entry
    return None


def is_cancellation_unrepeatable(journal: Journal, branches: Branches) -> bool:
    """Whether lenient code has acted on the run's cancellation, and a replay might act otherwise.

    The replay must have come to the CANCEL entry. Both ways to cancel agree if the function is the run's only task and
    was waiting. The records of its compensation then show whether the handlers still catch the cancellation.
    """
    if not follows_lenient_code(journal):
        return False
    cancel_number = journal.index.cancel_requests[0]
    cancelling_number = journal.index.cancelling_at
    later = [entry.number for entry in journal.entries if entry.number > cancel_number and entry.kind in FINGERPRINTED]
    if not later:
        return cancelling_number != 0  # compensation may have begun, but has left no record to compare with

    was_waiting = cancel_number < cancelling_number < later[0]
    return not (was_waiting and list(branches.live) == [branches.root])
