"""Distinguishes a call that new code has added to a run's past from a call that a crash has interrupted.

Neither has an entry in the journal. So each entry has a *stamp*, which lists the other calls that were in progress:

    1  STEP reserve
    2  STEP charge     settled_until=2, in_progress=[mail]

The function receives the entries one by one, which is their *delivery*. `settled_until=2` says that the stamp covers
all calls made before entry 2 was delivered, and `in_progress` lists those without an entry. So if a replay calls
`charge`, `mail` and `audit` after entry 1, then `mail` was interrupted, and `audit` is new.

A suspension is evidence too, because a run is suspended only when none of its steps is in progress.

Positions are entry numbers. The `cursor` is the newest delivered entry, and `called_after` is the cursor at a call.
"""

from typing import final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.deliveries import Deliveries
from kvstore.tasks.workflows.journal.entries import NOTE, Kind
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.records import Stamp
from kvstore.tasks.workflows.lenient.replay import LenientReplay


@final
class Evidence:
    """Draws conclusions from the stamps and the last suspension of earlier attempts."""

    def __init__(self, journal: Journal, replay: LenientReplay, deliveries: Deliveries) -> None:
        self._journal = journal
        self._position = replay.position
        self._unrecorded = replay.unrecorded  # the calls that have no entry
        self._deliveries = deliveries
        self._last_unstamped_number = 0  # version 0.3 and strict workflows write entries without a `Stamp`
        self._newest_stamp: Stamp | None = None  # that of the newest loaded entry, if it has one

    def read_new_stamps(self) -> None:
        """Read the stamps of the entries that the journal has newly loaded."""
        entries = [entry for entry in self._journal.past.newly_loaded if _belongs_to_call(entry)]
        for entry in entries:
            stamp = Stamp.of(entry)
            if stamp is None:
                self._last_unstamped_number = entry.number
            elif not self._was_resumed_since(entry.number):
                self._unrecorded.read_stamp(stamp)
        if entries:
            self._newest_stamp = Stamp.of(entries[-1])

    def is_new(self, operation: LenientOperation) -> bool:
        """Whether earlier attempts have certainly passed the current position without this unrecorded call."""
        cursor = self._position.cursor
        if cursor < self._last_unstamped_number:
            return False  # a later entry has no stamp, so the call may have been in progress then
        if operation.called_after != cursor:
            return False  # the replay has moved on since the call
        if self._unrecorded.was_in_progress(operation):
            return False  # a crash has interrupted it
        # The furthest stamp is the one with the highest `settled_until`, which need not be the newest.
        stamp_would_list_it = cursor < self._unrecorded.furthest_stamp.settled_until
        return stamp_would_list_it or self._was_suspended_without(operation)

    def _was_suspended_without(self, operation: LenientOperation) -> bool:
        """Whether the run's last suspension proves that the old code did not make this call.

        If the run was suspended after entry 5, that depends on the entry after which the call is made:

            6    No: the old code has not come this far.
            4    Only for a step, which always leaves an entry. Entry 5 may have cancelled another call without one.
            5    For a step or `patched`, if the run was waiting. A stopping worker also suspends runs that are not.
        """
        suspended_at = self._journal.past.suspended_at
        if operation.called_after > suspended_at or not self._is_suspension_evidence(suspended_at):
            return False
        if operation.called_after < suspended_at:
            return operation.kind == "step"
        return operation.kind in ("step", "patch") and self._deliveries.was_waiting_at(suspended_at)

    def _is_suspension_evidence(self, suspended_at: int) -> bool:
        if self._newest_stamp is None:
            return False  # an older or a strict worker has suspended the run, by other rules
        if self._newest_stamp.backdated_to:
            return False  # the newest entry is of a call added to the past, so the run may have waited back there
        if any(number <= suspended_at for number in self._journal.index.cancel_requests):
            return False  # a cancellation keeps steps from starting
        return not self._was_resumed_since(suspended_at)

    def _was_resumed_since(self, entry_number: int) -> bool:
        """Whether the run has failed and was resumed since that entry, which then proves nothing."""
        return entry_number <= self._journal.rewinds.last_resume_number


def _belongs_to_call(entry: JournalEntry) -> bool:
    return entry.kind != Kind.CANCELLING and entry.key != NOTE
