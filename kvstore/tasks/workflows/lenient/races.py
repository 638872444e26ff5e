"""Detects a replay in which changed code gives a past race another winner.

    async with asyncio.timeout(60):
        await step(prepare)
        await step(charge)    # the timeout fired here

If new code drops `charge`, the replay leaves the block in time and cancels the timer, although the journal shows that
it fired. So the sign of a *reversed race* is that the function cancels an operation which had ended.

An *operation* is one call of a step, a child, a sleep or a wait. An entry is *delivered* when its operation gets it.
"""

from typing import final

from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.engine.replay import went_astray
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.records import Stamp
from kvstore.tasks.workflows.lenient.unrecorded import Unrecorded


@final
class Races:
    def __init__(self, journal: Journal, unrecorded: Unrecorded) -> None:
        self._journal = journal
        self._unrecorded = unrecorded  # knows which waits had got their signal in earlier attempts
        self._cancelled: dict[LenientOperation, None] = {}  # an ordered set of the operations for the next `check`
        # The first race that seems reversed. Unchanged code also cancels an ended operation if both sides of a race
        # ended at once. So the run fails with this only if the replay also skips a recorded call.
        self.suspected_reversal: Failure | None = None

    def note_cancelled(self, operation: LenientOperation) -> None:
        self._cancelled[operation] = None

    def note_waiting(self, operation: LenientOperation) -> None:
        """Take back `note_cancelled`. A new timer counts as cancelled until it begins to wait."""
        self._cancelled.pop(operation, None)

    def check(self, cursor: int) -> bool:
        """Mark and examine the newly cancelled operations. Returns whether that has set `suspected_reversal`.

        Raises `RunStopped` if a race is certainly reversed. `cursor` is the number of the newest delivered entry.
        """
        has_new_suspicion = False
        for operation in self._cancelled:
            operation.was_cancelled = True
            # A wait that has received its signal has certainly won. Other ends may have been written but never
            # received.
            if operation.kind == "wait" and self._unrecorded.was_signalled(operation):
                raise RunStopped(_reversed_race(operation))
            if self.suspected_reversal is None and self._had_ended(operation, cursor):
                self.suspected_reversal = _reversed_race(operation)
                has_new_suspicion = True
        self._cancelled.clear()
        return has_new_suspicion

    def _had_ended(self, operation: LenientOperation, cursor: int) -> bool:
        """Whether an earlier attempt let the operation end, where this replay cancels it.

        Suppose that the replay cancels a timer after entry 2. If its TIMEOUT entry has `settled_until=3`, the old
        code had fully reacted to entry 2, and had left the timer running.
        """
        is_recorded_since_resume = operation.record_number > self._journal.rewinds.last_resume_number
        if not is_recorded_since_resume:  # a run that was resumed after a failure may take another path
            return False
        end = self._journal.recorded_end(operation.key)
        if end is None:
            return False
        stamp = Stamp.of(end)  # tells how far the run had come when it wrote the entry
        return stamp is not None and stamp.settled_until > cursor


def _reversed_race(operation: LenientOperation) -> Failure:
    call = f"the {operation.kind} {operation.name}".rstrip()
    return went_astray(operation.site.line, f"it cancels {call}, which had ended, so a race would get another winner")
