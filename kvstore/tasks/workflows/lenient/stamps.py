"""Tells a call that new code has added to the past from one that a crash has interrupted. Neither has a record.

Suppose that a replay calls `gather(step(a), step(b))`, and the journal has a record only for `a`. Either the worker
crashed while `b` was running, or the old code never called `b`. To tell which, each entry has a *stamp*: how far the
run had come, and which calls were in progress. If the stamp of `a` does not list `b`, then `b` is new.

A suspension is evidence too, because a run is suspended only when none of its steps is in progress.

Progress is measured in the numbers of journal entries. The `cursor` is the newest delivered entry, and an
operation's `called_after` is the cursor at its call. Evidence from before a failed run was last resumed
(`rewinds.last_at`) does not count.
"""

from math import inf
from typing import Final, final

from kvstore.tasks.workflows.deliveries import Deliveries
from kvstore.tasks.workflows.entries import NOTE, Kind
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.records import Stamp
from kvstore.tasks.workflows.lenient.replay import LenientReplay

IN_PROGRESS_MAX: Final = 16  # with more operations in progress, a stamp gives no evidence
SIGNALLED_MAX: Final = 16  # the maximum number of signalled waits in a stamp; the others go into the next stamp


@final
class Stamps:
    def __init__(self, journal: Journal, replay: LenientReplay, deliveries: Deliveries) -> None:
        self._journal = journal
        self._replay = replay
        self._deliveries = deliveries
        # The number of the newest entry without such a stamp. Version 0.3 and strict workflows write those entries.
        self._last_unstamped = 0
        # The last suspension counts as evidence only if the newest record has a stamp and is not backdated.
        self._is_suspension_evidence = False

    def read(self) -> None:
        """Read the stamps of earlier attempts, and store their evidence in the replay."""
        for entry in self._journal.past.newly_loaded:
            if entry.kind == Kind.CANCELLING or entry.key == NOTE:
                continue
            stamp = Stamp.of(entry)
            self._is_suspension_evidence = stamp is not None and not stamp.backdated_to
            if stamp is None:
                self._last_unstamped = entry.number
            elif entry.number > self._journal.rewinds.last_at:
                self._replay.unrecorded.read_stamp(stamp)

    def make(self, operation: LenientOperation, *, is_late: bool) -> Stamp:
        """Return the stamp for an entry of the operation. A full stamp takes waits out of `newly_signalled`.

        is_late: the operation ends although it was cancelled, and must not look like the winner of its race.
        """
        replay = self._replay
        if replay.position.is_backdated_here(operation):  # it is inserted into the past, and so shows no progress
            return Stamp(backdated_to=operation.backdated_to, line_digest=operation.line_digest)
        if is_late or len(replay.unrecorded.in_progress) > IN_PROGRESS_MAX:
            return Stamp(line_digest=operation.line_digest)

        others = [call.short_hash for call in replay.unrecorded.in_progress if call is not operation]
        signalled = replay.unrecorded.newly_signalled[:SIGNALLED_MAX]
        del replay.unrecorded.newly_signalled[:SIGNALLED_MAX]
        return Stamp(
            line_digest=operation.line_digest,
            settled_until=replay.position.blocked_at + 1,
            in_progress=others,
            signalled=signalled,
        )

    def is_new(self, operation: LenientOperation) -> bool:
        """Whether earlier attempts have certainly passed the current point without this unrecorded operation."""
        cursor = self._replay.position.cursor
        if cursor < self._last_unstamped or operation.called_after != cursor:
            return False
        if self._replay.unrecorded.was_in_progress(operation):
            return False
        return cursor < self._replay.unrecorded.furthest_stamp.settled_until or self._was_suspended_without(operation)

    def _was_suspended_without(self, operation: LenientOperation) -> bool:
        """Whether the run's last suspension would have waited for the operation, had it been called."""
        if not self._is_suspension_evidence:
            return False
        suspended_at = self._journal.past.suspended_at
        cancelled_at = min(self._journal.index.cancel_requests, default=inf)
        is_before_resume = suspended_at <= self._journal.rewinds.last_at
        if is_before_resume or suspended_at >= cancelled_at:
            return False

        if operation.called_after < suspended_at:
            return operation.kind == "step"  # other operations may lose a race without leaving a record
        if operation.called_after == suspended_at:
            return operation.kind in ("step", "patch") and self._deliveries.was_waiting_at(suspended_at)
        return False

    def seen_at_hand_over(self) -> int:
        """Return the `Suspension.seen` for a stopping worker, which leaves steps that it has not started.

        This entry number is no later than the calls of those steps, so that `is_new` on the next worker does not
        mistake them for added steps.
        """
        in_progress = self._replay.unrecorded.in_progress
        first_call_at = next((call.called_after for call in in_progress), self._replay.position.cursor)
        has_records = any(operation_of(request).has_entry for request in self._deliveries.requests)
        # With a recorded operation waiting, a suspension at that very entry would look like an ordinary wait.
        return max(first_call_at - 1, 0) if has_records else first_call_at
