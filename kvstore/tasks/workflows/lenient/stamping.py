"""Records how far a run has come, so that a later replay can tell which calls new code has added to its past.

A step gets its journal entry only when it ends. So each entry has a *stamp*, which lists the other calls in progress:

    await step(reserve)                       # entry 1
    await gather(step(charge), step(mail))    # entry 2, for `charge`: settled_until=2, in_progress=[mail]

So of the calls (*operations*) made before the function received entry 2, only `mail` had no entry. That is *evidence*
for evidence.py: any further call that a replay makes there is new.

All positions are entry numbers. While `charge` runs, three of them are 1: `cursor`, the newest received entry;
`blocked_at`, the cursor when the function last blocked; and `called_after`, the cursor when `charge` was called.
"""

from typing import Final, final

from kvstore.tasks.workflows.engine.deliveries import Deliveries
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.records import Stamp
from kvstore.tasks.workflows.lenient.replay import LenientReplay

IN_PROGRESS_MAX: Final = 16  # with more operations in progress, a stamp gives no evidence
SIGNALLED_MAX: Final = 16  # a stamp also lists up to this many waits that have got their signal


@final
class Stamper:
    def __init__(self, replay: LenientReplay, deliveries: Deliveries) -> None:
        self._position = replay.position  # its `cursor` is the number of the newest delivered entry
        self._unrecorded = replay.unrecorded  # the calls that have no entry
        self._deliveries = deliveries

    def make(self, operation: LenientOperation, *, is_late: bool) -> Stamp:
        """Return the stamp for an entry of the operation.

        is_late: the operation ends although it was cancelled, as by a timeout, and must not seem to have been in time.
        """
        # The digest lets a replay recognise an `asyncio.sleep` by its line of code, so every stamp has it.
        without_evidence = Stamp(line_digest=operation.line_digest)
        # A call that new code has added to the past is *backdated*: its stamp names the older entry that it
        # precedes.
        if self._position.is_backdated_here(operation):
            return without_evidence._replace(backdated_to=operation.backdated_to)
        if is_late or len(self._unrecorded.in_progress) > IN_PROGRESS_MAX:
            return without_evidence
        return self._progress_stamp(operation)

    def _progress_stamp(self, operation: LenientOperation) -> Stamp:
        # When the run was last blocked, it had made all the calls that precede the next entry.
        next_number = self._position.blocked_at + 1
        others = [call.short_hash for call in self._unrecorded.in_progress if call is not operation]
        signalled = self._unrecorded.take_newly_signalled(SIGNALLED_MAX)
        return Stamp(
            line_digest=operation.line_digest, settled_until=next_number, in_progress=others, signalled=signalled
        )

    def handover_position(self) -> int:
        """Return the entry number at which a stopping worker suspends a run whose next steps it has not started.

        If the steps were called after entry 5, this is 5. But if a recorded call, such as a sleep, is waiting too,
        the next worker would conclude that the run had only slept at 5, and that the steps are new code. Then this
        is 4.
        """
        # Nothing runs at a suspension, so the calls that are still in progress have not started.
        first_unstarted = next(iter(self._unrecorded.in_progress), None)
        number = self._position.cursor if first_unstarted is None else first_unstarted.called_after
        is_recorded_call_waiting = any(operation_of(request).has_entry for request in self._deliveries.requests)
        if is_recorded_call_waiting:
            return max(number - 1, 0)
        return number
