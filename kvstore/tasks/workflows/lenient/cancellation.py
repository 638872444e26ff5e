"""The cancellation of a run, whose asyncio tasks are its *branches*. It has four steps.

1. No further step starts. The running steps finish, so that the function knows what it has to compensate. So does the
   compensation of an earlier failure.
2. The children are cancelled, and a CANCELLING entry fixes the moment for later replays.
3. Each operation that is waiting raises `Cancelled`. So does the next operation of each other branch.
4. Whenever no branch is compensating, the cancellation moves outwards. It is raised in the innermost branches that it
   has not reached, whatever they wait for. Or else the innermost branches that have raised it pass it to their parents.

Only in step 4 does a branch end with `Cancelled`. Earlier, a `TaskGroup` would interrupt its siblings' compensation.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from math import inf
from typing import Final, cast, final

from kvstore.client.logs import Logger, log_once
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.causes import Causes
from kvstore.tasks.workflows.deliveries import Want
from kvstore.tasks.workflows.errors import Cancelled, has_cancelled
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.branches import LenientBranch, LenientBranches
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.loop import RunLoop
from kvstore.tasks.workflows.replay import Operation

log = Logger(__name__)

REFUSALS_MAX: Final = 10_000  # a branch that catches `Cancelled` this often would never stop
NAMES_MAX: Final = 10  # in a log line or a note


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
        self._work: set[tuple[int, str]] = set()  # the call sites and names of the operations outside of handlers
        self.refused: list[LenientOperation] = []  # the operations that got `Cancelled` before they began
        self._refusals: Counter[LenientBranch] = Counter()
        # By branch and site: the branch's refusals when a handler first paused there after the cancellation.
        self._pauses: dict[tuple[int, int], int] = {}
        self._ending: dict[LenientBranch, asyncio.Future[None]] = {}  # the branches that have raised `Cancelled`
        self._has_begun = False

    @property
    def is_raised(self) -> bool:
        """Whether step 3 has been taken."""
        return self._branches.is_cancelled

    @property
    def is_beginning(self) -> bool:
        """Whether step 2 is in progress."""
        return self._has_begun and not self._journal.cancelling

    @property
    def is_requested(self) -> bool:
        """Whether the journal has a request to cancel, and step 3 has not been taken yet."""
        return bool(self._journal.cancel_requests) and not self.is_raised

    @property
    def closed_from(self) -> float:
        """The number of the entry from which signals and the ends of children are held back, or infinity.

        They must not overtake the request, because a child may have ended through this very cancellation.
        """
        if not self.is_requested:
            return inf
        return self._journal.cancel_requests[0]

    def goes_first(self, want: Want) -> bool:
        """Whether the cancellation waits for this operation.

        It waits for cleanup, for the compensation of a failure, and for what new code runs before recorded steps.
        """
        if want.is_wait:
            return False
        operation = operation_of(want)
        if want.is_interrupted or _is_cleanup(operation):
            return True
        if want.due_ms:  # a step that waits for its retry
            return False
        limit = self._journal.cancelling or inf  # the records after a CANCELLING entry are compensation
        return self._replay.is_behind(operation.branch, limit) or self._replay.is_placed(operation)

    @property
    def may_begin(self) -> bool:
        return self.is_requested and not any(map(self.goes_first, self._deliveries.wants))

    def begin(self) -> str:
        """Mark step 2 as begun, log the steps that will not run, and return the note of the CANCELLING entry."""
        self._has_begun = True
        return self.report_skipped([want.operation for want in self._deliveries.wants])

    def report_skipped(self, operations: Sequence[Operation]) -> str:
        """Log the steps and children among the operations, and return a note for the timeline if there are any."""
        distinct = dict.fromkeys(operation.name for operation in operations if operation.has_effect)
        names = list(distinct)[:NAMES_MAX]
        if not names or self._journal.store.is_dry:
            return ""
        log.info("a cancellation has kept steps from running", task=self._journal.store.id, steps=names)
        return f"skipped: {', '.join(names)}"

    def raise_in_operations(self) -> None:
        """Take step 3."""
        self._branches.is_cancelled = True
        self._replay.delivered = max(self._replay.delivered, self._journal.cancelling)
        self._replay.passed = max(self._replay.passed, self._journal.cancelling)
        for want in self._deliveries.wants:
            self._warn_of_interrupted_cleanup(operation_of(want))
            if want.operation.kind != "timer" and not want.done():  # a timeout may enclose the compensation
                want.set_exception(self.error())
        # Release the entries that `closed_from` has held back.
        for slot in list(self._journal.undelivered):
            self._deliveries.offer(slot)

    def _warn_of_interrupted_cleanup(self, operation: LenientOperation) -> None:
        store = self._journal.store
        if store.is_dry or operation.is_timeout or not _is_cleanup(operation):
            return
        # Nothing is lost with a pause that ends its block, such as the backoff of a retry loop.
        awaits_child = operation.kind == "result"
        if awaits_child or operation.site.precedes_work:
            text = "a cancellation has interrupted compensation or cleanup"
            log_once(log, text, task=store.id, line=operation.site.line)

    def error(self) -> Exception:
        """Make a `Cancelled`, and note the entries that cause it, which the run forgets if it is resumed."""
        numbers = [*self._journal.cancel_requests, self._journal.cancelling]
        return self._causes.add(Cancelled(self._journal.store.id), numbers)

    def check(self, operation: LenientOperation) -> None:
        """Raise if the operation is the first of its branch since the cancellation, or repeats its work."""
        if operation.kind == "timer" or operation.is_checked:
            return
        if self.is_raised and _must_learn_of_cancellation(operation):
            self._work.add((operation.site.path, operation.name))
            self.refused.append(operation)
            operation.branch.has_seen_cancel = True
            raise self.error()
        self.check_repetition(operation)

    def check_repetition(self, operation: LenientOperation) -> None:
        """Before the cancellation, remember the operation as work. After it, raise if the operation repeats work.

        A branch that has caught the exception may clean up after the `except` block, but not resume its loop. One that
        tries to is *persisting*. It can then only compensate and clean up, and not pause between its tries. It gets
        `Cancelled` again, because an `except Exception` around the loop may have to compensate.
        """
        operation.is_checked = self.is_raised
        if self.is_raised:
            if self._is_repetition(operation) and not operation.record:
                raise self._refuse(operation)
        elif not operation.is_handling:
            self._work.add((operation.site.path, operation.name))

    def _is_repetition(self, operation: LenientOperation) -> bool:
        """Whether a cancelled branch is resuming its work. Also remembers the first pause at each line of a handler."""
        branch = operation.branch
        if not _is_cleanup(operation):
            return branch.is_persisting or (operation.site.path, operation.name) in self._work
        if operation.kind not in ("sleep", "timer"):
            return False

        # If the branch was refused since it first paused here, this pause is the backoff of a retry loop.
        refusals = self._refusals[branch]
        refusals_at_first_pause = self._pauses.setdefault((branch.id, operation.site.path), refusals)
        return refusals != refusals_at_first_pause

    def _refuse(self, operation: LenientOperation) -> BaseException:
        """Mark the operation's branch as persisting, and return the exception to raise in it."""
        self.refused.append(operation)
        branch: LenientBranch | None = operation.branch
        while branch is not None and branch.has_seen_cancel:
            self._refusals[branch] += 1
            branch.is_persisting = True
            branch = branch.late_parent  # the loop may be in a parent, which starts a task for each round
        operation.branch.has_seen_cancel = True
        if self._refusals[operation.branch] > REFUSALS_MAX:
            problem = f"the run was cancelled, but its function keeps catching Cancelled at {operation.site.line}"
            return self._stop(Failure(problem, is_final=True))
        return self.error()

    def delay_end(self, branch: LenientBranch, error: Exception) -> asyncio.Future[None] | None:
        """Return a future that keeps a branch from ending with `Cancelled` before step 4, or None if it may end."""
        if not self.is_raised or branch.depth == 0:  # the function's own branch has no siblings to wait for
            return None
        if not has_cancelled(error):
            return None
        branch.has_seen_cancel = True
        future = self._loop.create_future()
        self._ending[branch] = future
        return future

    def spread(self) -> bool:
        """Take step 4, and return whether it has woken a branch."""
        if not self.is_raised or self._deliveries.compensations:
            return False
        self._ending = {branch: future for branch, future in self._ending.items() if not future.done()}
        live = cast(dict[LenientBranch, None], self._branches.live)
        unaware = [branch for branch in live if _is_unaware(branch)]
        depths = [branch.depth for branch in (*unaware, *self._ending)]
        depth = max(depths, default=0)

        innermost = [branch for branch in unaware if branch.depth == depth]
        if innermost:
            self._raise_in(innermost)
        else:
            self._pass_to_parents([branch for branch in self._ending if branch.depth == depth])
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
            self._ending.pop(branch).set_result(None)
        self._branches.is_passing_cancel = True
        self._loop.run_ready()
        self._branches.is_passing_cancel = False


def _is_cleanup(operation: LenientOperation) -> bool:
    return operation.is_handling or operation.site.is_cleanup


def _must_learn_of_cancellation(operation: LenientOperation) -> bool:
    """Whether the operation is new work in a branch that the cancellation has not reached."""
    if operation.branch.has_seen_cancel:
        return False
    if operation.is_handling or operation.record:
        return False
    return not (operation.has_effect and operation.site.is_cleanup)


def _is_unaware(branch: LenientBranch) -> bool:
    """Whether `Cancelled` has yet to be raised in the branch. A branch that awaits another one gets it from there."""
    return not branch.has_seen_cancel and not isinstance(branch.awaited, asyncio.Task)
