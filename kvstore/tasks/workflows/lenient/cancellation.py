"""The cancellation of a run.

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
from kvstore.tasks.workflows.deliveries import Want
from kvstore.tasks.workflows.errors import Cancelled, Causes, has_cancelled
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.branches import LenientBranch, LenientBranches
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.replay import LenientOperation, LenientReplay, operation_of
from kvstore.tasks.workflows.loop import RunLoop
from kvstore.tasks.workflows.replay import Operation

log = Logger(__name__)

REFUSALS_MAX: Final = 10_000  # a branch that catches `Cancelled` this often would never stop
NAMES_MAX: Final = 10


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
        self._work: set[tuple[int, str]] = set()  # the sites and names of the operations that were no compensation
        self.refused: list[LenientOperation] = []  # those that it has raised an exception in before they began
        self._refusals: Counter[LenientBranch] = Counter()
        # By branch and site: the branch's refusals when a handler first paused there after the cancellation.
        self._pauses: dict[tuple[int, int], int] = {}
        self._ending: dict[LenientBranch, asyncio.Future[None]] = {}  # the branches that have raised `Cancelled`
        self._has_begun = False

    @property
    def is_raised(self) -> bool:
        return self._branches.is_cancelled

    @property
    def is_beginning(self) -> bool:
        return self._has_begun and not self._journal.cancelling

    @property
    def is_requested(self) -> bool:
        return bool(self._journal.cancel_requests) and not self.is_raised

    @property
    def closed_from(self) -> float:
        """What arrives after a request must not overtake it: it may be the end of a child that was cancelled."""
        return self._journal.cancel_requests[0] if self.is_requested else inf

    def goes_first(self, want: Want) -> bool:
        """Cleanup and the compensation of a failure go first. So does what new code runs before recorded steps."""
        if want.is_wait:
            return False
        operation = operation_of(want)
        is_behind = self._replay.is_behind(operation.branch, self._journal.cancelling or inf)
        is_added = not want.due_ms and (is_behind or self._replay.is_placed(operation))
        return operation.is_handling or operation.site.is_cleanup or want.is_interrupted or is_added

    @property
    def may_begin(self) -> bool:
        return self.is_requested and not any(map(self.goes_first, self._deliveries.wants))

    def begin(self) -> str:
        """Return the note of the CANCELLING entry."""
        self._has_begun = True
        return self.report_skipped([want.operation for want in self._deliveries.wants])

    def report_skipped(self, operations: Sequence[Operation]) -> str:
        """Log the steps and children among the operations, and return a note for the timeline if there are any."""
        names = list({operation.name: None for operation in operations if operation.has_effect})[:NAMES_MAX]
        if not names or self._journal.store.is_dry:
            return ""
        log.warning("a cancellation has kept steps from running", task=self._journal.store.id, steps=names)
        return f"skipped: {', '.join(names)}"

    def raise_in_operations(self) -> None:
        self._branches.is_cancelled = True
        self._replay.delivered = max(self._replay.delivered, self._journal.cancelling)
        self._replay.passed = max(self._replay.passed, self._journal.cancelling)
        for want in self._deliveries.wants:
            self._warn_of_interruption(operation_of(want))
            if want.operation.kind != "timer" and not want.done():  # a timeout may enclose the compensation
                want.set_exception(self.error())
        for slot in list(self._journal.undelivered):
            self._deliveries.offer(slot)

    def _warn_of_interruption(self, operation: LenientOperation) -> None:
        """A pause that ends its block is the backoff of a retry loop, so to interrupt it skips nothing."""
        store = self._journal.store
        site = operation.site
        if store.is_dry or operation.is_timeout or not (operation.is_handling or site.is_cleanup):
            return
        if operation.kind == "result" or site.precedes_work:
            log_once(log, "a cancellation has interrupted compensation or cleanup", task=store.id, line=site.line)

    def error(self) -> Exception:
        numbers = [*self._journal.cancel_requests, self._journal.cancelling]
        return self._causes.add(Cancelled(self._journal.store.id), numbers)

    def check(self, operation: LenientOperation) -> None:
        """Raise if the operation is the first of its branch since the cancellation, or repeats its work."""
        branch = operation.branch
        if operation.kind != "timer" and not operation.is_checked:
            is_first = self.is_raised and not (operation.is_handling or operation.record or branch.has_seen_cancel)
            if is_first and not (operation.has_effect and operation.site.is_cleanup):
                self._work.add((operation.site.path, operation.name))
                self.refused.append(operation)
                branch.has_seen_cancel = True
                raise self.error()
            self.check_repetition(operation)

    def check_repetition(self, operation: LenientOperation) -> None:
        """A branch that has caught the exception may clean up after the `except` block, but not resume its loop.

        One that tries to is *persisting*. It can then only compensate and clean up, and not pause between its tries.
        It gets `Cancelled` again, because an `except Exception` around the loop may have to compensate.
        """
        operation.is_checked = self.is_raised
        if self.is_raised:
            if self._is_repetition(operation) and not operation.record:
                raise self._refuse(operation)
        elif not operation.is_handling:
            self._work.add((operation.site.path, operation.name))

    def _is_repetition(self, operation: LenientOperation) -> bool:
        branch = operation.branch
        if not (operation.is_handling or operation.site.is_cleanup):
            return branch.is_persisting or (operation.site.path, operation.name) in self._work
        if operation.kind not in ("sleep", "timer"):
            return False
        refusals = self._refusals[branch]
        return self._pauses.setdefault((branch.id, operation.site.path), refusals) != refusals

    def _refuse(self, operation: LenientOperation) -> BaseException:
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
        if not (self.is_raised and branch.depth and has_cancelled(error)):
            return None
        branch.has_seen_cancel = True
        future = self._ending[branch] = self._loop.create_future()
        return future

    def spread(self) -> bool:
        """Take step 4, and return whether it has woken a branch."""
        if not self.is_raised or self._deliveries.compensations:
            return False
        self._ending = {branch: future for branch, future in self._ending.items() if not future.done()}
        # A branch that awaits another one gets that one's exception.
        unaware = [
            one
            for one in cast(dict[LenientBranch, None], self._branches.live)
            if not (one.has_seen_cancel or isinstance(one.awaited, asyncio.Task))
        ]
        depth = max([one.depth for one in (*unaware, *self._ending)], default=-1)
        if reached := [one for one in unaware if one.depth == depth]:
            for branch in reached:  # one at a time, since the first may release a lock that the next one waits for
                if not (branch.has_seen_cancel or branch.done() or isinstance(branch.awaited, asyncio.Task)):
                    branch.throw(self.error())
                    self._loop.run_ready()
                    if self._loop.host_calls:
                        break
        else:
            for branch in [one for one in self._ending if one.depth == depth]:
                self._ending.pop(branch).set_result(None)
            self._branches.is_passing_cancel = True
            self._loop.run_ready()
            self._branches.is_passing_cancel = False
        return depth >= 0
