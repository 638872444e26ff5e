"""The cancellation of a run, whose asyncio tasks are its *branches*. It has four phases.

1. No further step starts. The running steps finish, so that the function knows what it has to compensate. So does the
   compensation of an earlier failure.
2. The children are cancelled, and a CANCELLING entry fixes the moment for later replays.
3. Each operation that is waiting raises `Cancelled`. So does the next operation of each other branch.
4. Whenever no branch is compensating, the cancellation moves outwards by one level. The innermost branches that have
   not seen `Cancelled` get it, whatever they wait for. Once all have seen it, they propagate it to their parents.

Only in phase 4 does a branch end with `Cancelled`. Earlier, a `TaskGroup` would interrupt its siblings' compensation.
"""

import asyncio
from collections.abc import Callable, Sequence
from math import inf
from typing import Final, cast, final

from kvstore.client.logs import Logger, log_once
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.causes import Causes
from kvstore.tasks.workflows.deliveries import EntryRequest
from kvstore.tasks.workflows.errors import Cancelled, has_cancelled
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.branches import LenientBranch, LenientBranches
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.repetitions import Repetitions
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.loop import RunLoop
from kvstore.tasks.workflows.replay import Operation

log = Logger(__name__)

REFUSALS_MAX: Final = 10_000  # a branch that catches `Cancelled` this often would never stop
NAMES_MAX: Final = 10  # the maximum number of step names in a log line or a note


@final
class Cancellation:
    def __init__(
        self,
        journal: Journal,
        replay: LenientReplay,
        loop: RunLoop,
        deliveries: LenientDeliveries,
        causes: Causes,
        stop: Callable[[Failure], BaseException],
    ) -> None:
        self._journal = journal
        self._replay = replay
        self._loop = loop
        self._deliveries = deliveries
        self._causes = causes
        self._stop = stop
        self._branches = cast(LenientBranches, loop.branches)
        self._repetitions = Repetitions()  # detects branches that catch `Cancelled` and retry their work
        self.refused: list[LenientOperation] = []  # the operations that got `Cancelled` before they began
        self._delayed_ends: dict[LenientBranch, asyncio.Future[None]] = {}  # the branches that have raised `Cancelled`
        self._has_begun = False

    @property
    def is_raised(self) -> bool:
        """Whether phase 3 has been carried out."""
        return self._branches.is_cancelled

    @property
    def is_beginning(self) -> bool:
        """Whether phase 2 is in progress."""
        return self._has_begun and not self._journal.cancelling_at

    @property
    def is_requested(self) -> bool:
        """Whether the journal has a CANCEL entry, and phase 3 is still to come."""
        return bool(self._journal.cancel_requests) and not self.is_raised

    @property
    def events_blocked_from(self) -> float:
        """The number of the entry from which signals and the ends of children are held back, or infinity.

        They must not overtake the CANCEL entry, because a child may have ended through this very cancellation.
        """
        if not self.is_requested:
            return inf
        return self._journal.cancel_requests[0]

    def must_wait_for(self, request: EntryRequest) -> bool:
        """Whether the cancellation waits for this operation.

        It waits for cleanup, for the compensation of a failure, and for what new code runs before recorded steps.
        """
        if request.is_wait:
            return False
        operation = operation_of(request)
        if request.is_interrupted or operation.is_cleanup:
            return True
        is_awaiting_retry = request.due_ms != 0
        if is_awaiting_retry:
            return False
        limit = self._journal.cancelling_at or inf  # the records after a CANCELLING entry are compensation
        return self._replay.is_behind(operation.branch, limit) or self._replay.is_backdated_here(operation)

    @property
    def may_begin(self) -> bool:
        return self.is_requested and not any(map(self.must_wait_for, self._deliveries.requests))

    def begin(self) -> str:
        """Mark phase 2 as begun, log the steps that will not run, and return the note of the CANCELLING entry."""
        self._has_begun = True
        return self.report_skipped([request.operation for request in self._deliveries.requests])

    def report_skipped(self, operations: Sequence[Operation]) -> str:
        """Log the steps and children among the operations, and return a note for the timeline if there are any."""
        distinct = dict.fromkeys(operation.name for operation in operations if operation.has_effect)
        names = list(distinct)[:NAMES_MAX]
        if not names or self._journal.store.is_dry:
            return ""
        log.info("a cancellation has kept steps from running", task=self._journal.store.id, steps=names)
        return f"skipped: {', '.join(names)}"

    def raise_in_operations(self) -> None:
        """Carry out phase 3."""
        self._branches.is_cancelled = True
        self._replay.last_delivered = max(self._replay.last_delivered, self._journal.cancelling_at)
        self._replay.cursor = max(self._replay.cursor, self._journal.cancelling_at)
        for request in self._deliveries.requests:
            self._warn_of_interrupted_cleanup(operation_of(request))
            # Timers keep running, because a timeout may enclose the compensation.
            if request.operation.kind != "timer" and not request.done():
                request.set_exception(self.error())
        # Release the entries that `events_blocked_from` has held back.
        for slot in list(self._journal.undelivered):
            self._deliveries.offer(slot)

    def _warn_of_interrupted_cleanup(self, operation: LenientOperation) -> None:
        store = self._journal.store
        if store.is_dry or operation.is_timeout or not operation.is_cleanup:
            return
        # Interrupting a wait at the end of its block, such as the backoff of a retry loop, skips no work.
        awaits_child = operation.kind == "result"
        if awaits_child or operation.site.precedes_work:
            text = "a cancellation has interrupted compensation or cleanup"
            log_once(log, text, task=store.id, line=operation.site.line)

    def error(self) -> Exception:
        """Make a `Cancelled`, and note the entries that cause it, which the run forgets if it is resumed."""
        numbers = [*self._journal.cancel_requests, self._journal.cancelling_at]
        return self._causes.add(Cancelled(self._journal.store.id), numbers)

    def admit(self, operation: LenientOperation) -> None:
        """Raise if the operation is the first of its branch since the cancellation, or repeats its work."""
        if operation.kind == "timer" or operation.is_admitted:
            return
        if self.is_raised and _must_learn_of_cancellation(operation):
            self._repetitions.note_work(operation)
            self.refused.append(operation)
            operation.branch.has_seen_cancel = True
            raise self.error()
        self.admit_unless_repeated(operation)

    def admit_unless_repeated(self, operation: LenientOperation) -> None:
        """Before the cancellation, remember the operation as work. After it, raise if the operation repeats work.

        A retry loop that has swallowed `Cancelled` gets the same exception again, because an `except Exception` around
        the loop may have to compensate.
        """
        operation.is_admitted = self.is_raised
        if self.is_raised:
            if self._repetitions.observe(operation) and not operation.has_record:
                raise self._refuse(operation)
        elif not operation.is_handling_error:
            self._repetitions.note_work(operation)

    def _refuse(self, operation: LenientOperation) -> BaseException:
        """Count the refusal of a repeated operation, and return the exception to raise in its branch."""
        self.refused.append(operation)
        self._repetitions.note_refusal(operation)
        operation.branch.has_seen_cancel = True
        if self._repetitions.refusals[operation.branch] > REFUSALS_MAX:
            problem = f"the run was cancelled, but its function keeps catching Cancelled at {operation.site.line}"
            return self._stop(Failure(problem, is_final=True))
        return self.error()

    def delay_end(self, branch: LenientBranch, error: Exception) -> asyncio.Future[None] | None:
        """Return a future that keeps a branch from ending with `Cancelled` before phase 4, or None if it may end."""
        if not self.is_raised or branch.depth == 0:  # the function's own branch has no siblings to wait for
            return None
        if not has_cancelled(error):
            return None
        branch.has_seen_cancel = True
        future = self._loop.create_future()
        self._delayed_ends[branch] = future
        return future

    def spread(self) -> bool:
        """Carry out phase 4, and return whether it has woken a branch."""
        if not self.is_raised or self._deliveries.compensations:
            return False
        self._delayed_ends = {branch: future for branch, future in self._delayed_ends.items() if not future.done()}
        live = cast(dict[LenientBranch, None], self._branches.live)
        unaware = [branch for branch in live if _is_unaware(branch)]
        depths = [branch.depth for branch in (*unaware, *self._delayed_ends)]
        depth = max(depths, default=0)  # of the innermost branches

        innermost = [branch for branch in unaware if branch.depth == depth]
        if innermost:
            self._raise_in(innermost)
        else:
            self._pass_to_parents([branch for branch in self._delayed_ends if branch.depth == depth])
        return bool(depths)

    def _raise_in(self, branches: list[LenientBranch]) -> None:
        for branch in branches:  # one at a time, since the first may release a lock that the next one waits for
            if branch.done() or not _is_unaware(branch):
                continue
            branch.throw(self.error())
            self._loop.run_ready()
            if self._loop.host_calls:  # the branch goes on outside the run's loop, and must get its turn first
                return

    def _pass_to_parents(self, branches: list[LenientBranch]) -> None:
        for branch in branches:
            self._delayed_ends.pop(branch).set_result(None)
        self._branches.is_passing_cancel = True
        self._loop.run_ready()
        self._branches.is_passing_cancel = False


def _must_learn_of_cancellation(operation: LenientOperation) -> bool:
    """Whether the operation is new work in a branch that the cancellation has not reached."""
    if operation.branch.has_seen_cancel:
        return False
    if operation.is_handling_error or operation.has_record:
        return False
    return not (operation.has_effect and operation.site.is_cleanup)


def _is_unaware(branch: LenientBranch) -> bool:
    """Whether `Cancelled` has yet to be raised in the branch. A branch that awaits a task gets it from that task."""
    return not branch.has_seen_cancel and not isinstance(branch.awaited, asyncio.Task)
