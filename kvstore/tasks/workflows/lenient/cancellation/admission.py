"""Decides which new calls a cancelled workflow run may still make. A *refused* call raises `Cancelled`.

A *branch*, which is an asyncio task of the run, may clean up, but may not go on with its work. So a call is refused
in two cases:

1. Its branch has not seen `Cancelled` yet, and the call is not cleanup.
2. Its branch has swallowed `Cancelled` and repeats earlier work, or the backoff between two rounds of a retry loop.
   To recognise that, the checks also remember each call that is work.

A call that already has a record in the journal is never refused, because an earlier attempt has admitted it.
"""

from collections.abc import Callable
from typing import Final, final

from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.lenient.cancellation.phases import Cancellation
from kvstore.tasks.workflows.lenient.cancellation.repetitions import Repetitions
from kvstore.tasks.workflows.lenient.operations import LenientOperation

REFUSALS_MAX: Final = 10_000  # a branch that catches `Cancelled` this often would never stop


@final
class Admission:
    def __init__(self, cancellation: Cancellation, stop: Callable[[Failure], BaseException]) -> None:
        """stop: fails the run, and returns the exception to raise in the calling branch."""
        self._cancellation = cancellation
        self._stop = stop
        self._repetitions = Repetitions()
        self.refused: list[LenientOperation] = []  # the run's timeline lists these as skipped

    def check(self, operation: LenientOperation) -> None:
        """Raise if the call is refused.

        asyncio's timers are exempt, since a timeout may enclose the cleanup. For `asyncio.sleep`, which may be a
        backoff, the run calls `check_repetition` instead.
        """
        if operation.kind == "timer" or operation.was_checked_after_cancel:
            return
        if self._cancellation.is_raised and _is_work_of_unaware_branch(operation):
            self._repetitions.note_work(operation)  # if the branch tries this call again, that is case 2
            self._add_to_refused(operation)
            raise self._cancellation.error()
        self.check_repetition(operation)

    def check_repetition(self, operation: LenientOperation) -> None:
        """Before a cancellation, remember the call if it is work. After one, raise in case 2."""
        if self._cancellation.is_raised:
            operation.was_checked_after_cancel = True  # the retries of an admitted step are no repetitions
            self._refuse_if_repeated(operation)
        elif not operation.is_handling_error:
            self._repetitions.note_work(operation)  # in case the run is cancelled later

    def _refuse_if_repeated(self, operation: LenientOperation) -> None:
        repetitions = self._repetitions
        repetitions.note_if_cleanup_sleep(operation)  # if the branch comes back to this sleep, it may be a backoff
        is_repeated = repetitions.repeats_work(operation) or repetitions.is_backoff(operation)
        if not is_repeated or operation.has_record:
            return

        repetitions.count_refusal(operation)
        self._add_to_refused(operation)
        if repetitions.refusals[operation.branch] > REFUSALS_MAX:
            problem = f"the run was cancelled, but its function keeps catching Cancelled at {operation.site.line}"
            raise self._stop(Failure(problem, is_final=True))
        # The retry loop gets `Cancelled` again, because an `except Exception` around it may have to clean up.
        raise self._cancellation.error()

    def _add_to_refused(self, operation: LenientOperation) -> None:
        self.refused.append(operation)
        operation.branch.has_seen_cancel = True


def _is_work_of_unaware_branch(operation: LenientOperation) -> bool:
    """Whether case 1 applies. Outside of exception handlers, only a step or a child can be cleanup."""
    if operation.branch.has_seen_cancel or operation.has_record:
        return False
    if operation.is_handling_error:
        return False
    is_cleanup_step = operation.has_effect and operation.site.is_cleanup  # such as a step in a `finally` block
    return not is_cleanup_step
