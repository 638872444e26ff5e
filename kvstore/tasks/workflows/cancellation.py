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
from collections import defaultdict
from collections.abc import Callable
from math import inf
from typing import Final, final

from kvstore.client.logs import Logger, log_once
from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.actions import ACTIONS_MAX
from kvstore.tasks.workflows.branches import Branch
from kvstore.tasks.workflows.deliveries import Deliveries, Want
from kvstore.tasks.workflows.errors import Cancelled, Causes, has_cancelled
from kvstore.tasks.workflows.journal import Journal, Kind
from kvstore.tasks.workflows.loop import RunLoop
from kvstore.tasks.workflows.replay import Operation, Replay

log = Logger(__name__)

_PAUSES: Final = ("sleep", "timer")
REFUSALS_MAX: Final = 10_000  # a branch that catches `Cancelled` this often would never stop


@final
class Cancellation:
    def __init__(
        self,
        journal: Journal,
        replay: Replay,
        loop: RunLoop,
        deliveries: Deliveries,
        causes: Causes,
        stop: Callable[[Failure], BaseException],
    ) -> None:
        self._journal, self._replay, self._loop = journal, replay, loop
        self._deliveries, self._causes, self._stop = deliveries, causes, stop
        self._work: set[tuple[int, str]] = set()  # the sites and names of the operations that were no compensation
        self._refusals: dict[Branch, int] = defaultdict(int)
        # By branch and site: the branch's refusals when a handler first paused there after the cancellation.
        self._pauses: dict[tuple[int, int], int] = {}
        self._ending: dict[Branch, asyncio.Future[None]] = {}  # the branches that have raised `Cancelled`
        self._has_begun = False

    @property
    def is_raised(self) -> bool:
        return self._loop.branches.is_cancelled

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
        is_added = not want.due_ms and self._replay.is_behind(want.operation.branch, self._journal.cancelling or inf)
        return want.operation.is_handling or want.operation.site.is_cleanup or want.is_interrupted or is_added

    @property
    def may_begin(self) -> bool:
        return self.is_requested and not any(map(self.goes_first, self._deliveries.wants))

    async def begin(self) -> None:
        journal, slots, self._has_begun = self._journal, asyncio.Semaphore(ACTIONS_MAX), True

        async def cancel(id_: str) -> None:
            async with slots:
                await journal.store.cancel_child(id_)

        await asyncio.gather(*map(cancel, journal.children.values()))
        await journal.write(JournalEntry(kind=Kind.CANCELLING, key="cancelling"))

    def raise_in_operations(self) -> None:
        self._loop.branches.is_cancelled = True
        self._replay.delivered = max(self._replay.delivered, self._journal.cancelling)
        for want in self._deliveries.wants:
            self._warn_of_interruption(want.operation)
            if want.operation.kind != "timer" and not want.done():  # a timeout may enclose the compensation
                want.set_exception(self.error())
        for slot in list(self._journal.undelivered):
            self._deliveries.offer(slot)

    def _warn_of_interruption(self, operation: Operation) -> None:
        """A pause that ends its block is the backoff of a retry loop, so to interrupt it skips nothing."""
        store, site, is_timeout = (
            self._journal.store,
            operation.site,
            operation.kind == "timer" and not operation.source,
        )
        if store.is_dry or is_timeout or not (operation.is_handling or site.is_cleanup):
            return
        if operation.kind == "result" or site.precedes_work:
            log_once(log, "a cancellation has interrupted compensation or cleanup", task=store.id, line=site.line)

    def error(self) -> Exception:
        numbers = [*self._journal.cancel_requests, self._journal.cancelling]
        return self._causes.add(Cancelled(self._journal.store.id), numbers)

    def check(self, want: Want) -> None:
        """Raise `Cancelled` if the operation is the first of its branch since the cancellation, or repeats its work."""
        operation, branch = want.operation, want.operation.branch
        if operation.kind != "timer" and not operation.is_checked:
            is_first = self.is_raised and not (operation.is_handling or operation.record or branch.has_seen_cancel)
            if is_first and not (operation.has_effect and operation.site.is_cleanup):
                self._work.add((operation.site.path, operation.name))
                branch.has_seen_cancel = True
                raise self.error()
            self.check_repetition(operation)
        want.is_compensation = self.is_raised and (operation.is_handling or not want.is_wait)

    def check_repetition(self, operation: Operation) -> None:
        """A branch that has caught the exception may clean up after the `except` block, but not resume its loop.

        One that tries to is *persisting*. It can then only compensate and clean up, and not pause between its tries.
        """
        branch, work = operation.branch, (operation.site.path, operation.name)
        operation.is_checked = self.is_raised
        if not self.is_raised:
            self._work.update(() if operation.is_handling else [work])
            return
        if not (operation.is_handling or operation.site.is_cleanup):
            is_refused = branch.is_persisting or work in self._work
        else:
            count, pause = self._refusals[branch], (branch.id, operation.site.path)
            is_refused = operation.kind in _PAUSES and self._pauses.setdefault(pause, count) != count
        if is_refused and not operation.record:
            persisting: Branch | None = branch
            while persisting is not None and persisting.has_seen_cancel:
                self._refusals[persisting] += 1
                persisting.is_persisting, persisting = True, persisting.late_parent
            branch.has_seen_cancel = True
            if self._refusals[branch] > REFUSALS_MAX:
                problem = f"the run was cancelled, but its function keeps catching Cancelled at {operation.site.line}"
                raise self._stop(Failure(problem, is_final=True))
            raise self.error()

    def delay_end(self, branch: Branch, error: Exception) -> "asyncio.Future[None] | None":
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
            for one in self._loop.branches.live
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
            self._loop.branches.is_passing_cancel = True
            self._loop.run_ready()
            self._loop.branches.is_passing_cancel = False
        return depth >= 0
