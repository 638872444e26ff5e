"""Takes a workflow run from a client's request to cancel it to the moment at which its function gets `Cancelled`.

    1  CANCEL         a client asks for the cancellation while `charge` is running
    2  STEP charge    the step still finishes, so that the function knows what it has to undo
    3  CANCELLING     the run has cancelled its children; every replay raises `Cancelled` at this point
    4  STEP refund    *cleanup*: a call in an `except` or `finally` block, or in the exit of a `with` block

An *operation* is a call of a step, a child, a sleep or a wait. While it is open, it has a *request* for an entry.
What follows entry 3 is the job of admission.py and unwinding.py.
"""

from collections.abc import Sequence
from enum import Enum, auto
from math import inf
from typing import Final, final

from kvstore.client.logs import Logger, log_once
from kvstore.tasks.workflows.engine.causes import Causes
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import Operation
from kvstore.tasks.workflows.errors import Cancelled
from kvstore.tasks.workflows.journal.journal import Journal
from kvstore.tasks.workflows.lenient.branches import LenientBranches
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay

log = Logger(__name__)

NAMES_MAX: Final = 10  # the maximum number of step names in a log line or a note


class Phase(Enum):
    NOT_REQUESTED = auto()
    DRAINING = auto()  # the running steps finish, and no further work starts
    CANCELLING_CHILDREN = auto()  # ends with the CANCELLING entry; a replay that finds this entry skips the phase
    RECORDED = auto()  # the CANCELLING entry waits until the entries before it have been delivered
    RAISED = auto()  # the open operations have raised `Cancelled`


@final
class Cancellation:
    """Once `is_drained` holds, the run calls `begin_cancelling_children`, and later `raise_in_operations`."""

    def __init__(
        self,
        journal: Journal,
        replay: LenientReplay,
        branches: LenientBranches,
        deliveries: LenientDeliveries,
        causes: Causes,
    ) -> None:
        self._journal = journal
        self._replay = replay
        self._branches = branches
        self._deliveries = deliveries
        self._causes = causes
        self._is_cancelling_children = False

    @property
    def phase(self) -> Phase:
        if self._branches.is_cancelled:
            return Phase.RAISED
        if not self._journal.index.cancel_requests:
            return Phase.NOT_REQUESTED
        if self._journal.index.cancelling_at:
            return Phase.RECORDED
        return Phase.CANCELLING_CHILDREN if self._is_cancelling_children else Phase.DRAINING

    @property
    def is_pending(self) -> bool:
        """Whether the cancellation is requested, but not yet raised."""
        return bool(self._journal.index.cancel_requests) and not self.is_raised

    @property
    def is_raised(self) -> bool:
        return self._branches.is_cancelled

    # Draining

    @property
    def events_blocked_from(self) -> float:
        """The number of the entry from which signals and the ends of children are held back, or infinity.

        They must not overtake the CANCEL entry, because a child may have ended through this very cancellation.
        """
        if not self.is_pending:
            return inf
        return self._journal.index.cancel_requests[0]

    @property
    def is_drained(self) -> bool:
        """Whether the cancellation is pending, and no open operation has to go first."""
        return self.is_pending and not any(map(self.must_wait_for, self._deliveries.requests))

    def must_wait_for(self, request: EntryRequest) -> bool:
        """Whether the operation may still start and finish before `Cancelled` is raised.

        An ordinary step may not start. If it is already running, the scheduler itself waits for its end.
        """
        operation = operation_of(request)
        if request.is_wait:
            return False  # a sleep or a wait could take for ever
        if request.is_interrupted:
            return True  # the journal has yet to record that the step was interrupted
        if operation.is_cleanup:
            return True  # the function may be undoing its work after a failure
        is_awaiting_retry = request.due_ms != 0
        return not is_awaiting_retry and self._is_in_past(operation)

    def _is_in_past(self, operation: LenientOperation) -> bool:
        """Whether a change of the workflow's code has put this call before calls that the run has completed.

        Suppose that `charge` has run, and the code now calls `audit` before it. If `audit` raised `Cancelled`, the
        replay would never reach `charge`, and so would not refund it.
        """
        cleanup_from = self._journal.index.cancelling_at or inf
        if self._replay.has_record_ahead_of(operation.branch, before=cleanup_from):
            return True
        # The replay may already have placed the call before older entries.
        return self._replay.position.is_backdated_here(operation)

    # Cancelling the children

    def begin_cancelling_children(self) -> str:
        """Enter that phase, log the steps that will not run, and return the note for the CANCELLING entry."""
        self._is_cancelling_children = True
        return self.report_skipped([request.operation for request in self._deliveries.requests])

    def report_skipped(self, operations: Sequence[Operation]) -> str:
        """Log the steps and children among the operations, and return a note for the timeline if there are any."""
        distinct = dict.fromkeys(operation.name for operation in operations if operation.has_effect)
        names = list(distinct)[:NAMES_MAX]
        if not names or self._journal.store.is_dry:
            return ""
        log.info("a cancellation has kept steps from running", task=self._journal.store.id, steps=names)
        return f"skipped: {', '.join(names)}"

    # Raising `Cancelled`

    def raise_in_operations(self) -> None:
        """Deliver the CANCELLING entry: each open operation raises `Cancelled`."""
        self._branches.is_cancelled = True
        self._replay.skip_to(self._journal.index.cancelling_at)
        for request in self._deliveries.requests:
            self._warn_of_interrupted_cleanup(operation_of(request))
            # Timers keep running, because a timeout may enclose the cleanup.
            if request.operation.kind != "timer" and not request.done():
                request.set_exception(self.error())
        self._deliveries.release_blocked_events()

    def _warn_of_interrupted_cleanup(self, operation: LenientOperation) -> None:
        store = self._journal.store
        if store.is_dry or operation.is_timeout or not operation.is_cleanup:
            return
        awaits_child = operation.kind == "result"  # a call of `Child.result`
        skips_work = awaits_child or operation.site.precedes_work  # unlike a backoff at the end of its block
        if skips_work:
            text = "a cancellation has interrupted compensation or cleanup"
            log_once(log, text, task=store.id, line=operation.site.line)

    def error(self) -> Exception:
        """Make a `Cancelled`. If it ends the run, resuming the run will ignore the CANCEL and CANCELLING entries."""
        numbers = [*self._journal.index.cancel_requests, self._journal.index.cancelling_at]
        return self._causes.blame(Cancelled(self._journal.store.id), numbers)
