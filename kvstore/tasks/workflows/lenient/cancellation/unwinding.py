"""Carries `Cancelled` through the *branches* (asyncio tasks) of a cancelled run, from the innermost to the root.

    async with asyncio.TaskGroup() as group:
        group.create_task(book_flight())    # gets `Cancelled`, and has nothing to undo
        group.create_task(book_hotel())     # gets `Cancelled`, and runs a step to refund the room

If the first branch ended at once, the group would interrupt the refund. So the end of a branch that raises `Cancelled`
is delayed. Whenever no branch is undoing its work, the run calls `advance`, which deals with the innermost level:

1. Its *unaware* branches, which have not seen `Cancelled`, get it, whatever they wait for.
2. If there are none, its delayed branches end, which passes the exception to their parents.
"""

import asyncio
from collections.abc import Iterable
from typing import cast, final

from kvstore.tasks.workflows.errors import has_cancelled
from kvstore.tasks.workflows.lenient.branches import LenientBranch, LenientBranches
from kvstore.tasks.workflows.lenient.cancellation.phases import Cancellation
from kvstore.tasks.workflows.loop.event_loop import RunLoop


@final
class Unwinding:
    def __init__(self, cancellation: Cancellation, loop: RunLoop) -> None:
        self._cancellation = cancellation
        self._loop = loop
        self._branches = cast(LenientBranches, loop.branches)
        self._delayed_ends: dict[LenientBranch, asyncio.Future[None]] = {}  # a branch ends when its future is done

    def delay_end(self, branch: LenientBranch, error: Exception) -> asyncio.Future[None] | None:
        """Return the future for which a branch must wait before it ends with this error, or None if it may end."""
        if not self._cancellation.is_raised or branch.depth == 0:  # the root has no siblings to wait for
            return None
        if not has_cancelled(error):
            return None
        branch.has_seen_cancel = True
        future = self._loop.create_future()
        self._delayed_ends[branch] = future
        return future

    def advance(self) -> bool:
        """Wake the innermost branches that are unaware or delayed. Returns whether there were any."""
        if not self._cancellation.is_raised:
            return False
        self._delayed_ends = {branch: future for branch, future in self._delayed_ends.items() if not future.done()}
        live = cast(Iterable[LenientBranch], self._branches.live)
        unaware = [branch for branch in live if _is_unaware(branch)]
        remaining = [*unaware, *self._delayed_ends]
        innermost_depth = max([branch.depth for branch in remaining], default=0)

        innermost_unaware = [branch for branch in unaware if branch.depth == innermost_depth]
        if innermost_unaware:
            self._raise_in(innermost_unaware)
        else:
            self._pass_to_parents([branch for branch in self._delayed_ends if branch.depth == innermost_depth])
        return len(remaining) > 0

    def _raise_in(self, branches: list[LenientBranch]) -> None:
        for branch in branches:  # one at a time, since the first may release a lock that the next one waits for
            if branch.done() or not _is_unaware(branch):
                continue
            branch.throw(self._cancellation.error())
            self._loop.run_ready()
            if self._loop.host_calls:  # the branch goes on outside the run's loop, and must get its turn first
                return

    def _pass_to_parents(self, branches: list[LenientBranch]) -> None:
        for branch in branches:
            self._delayed_ends.pop(branch).set_result(None)
        # While this flag is set, a parent that its `TaskGroup` interrupts counts as having seen `Cancelled`.
        self._branches.is_passing_cancel = True
        self._loop.run_ready()
        self._branches.is_passing_cancel = False


def _is_unaware(branch: LenientBranch) -> bool:
    """Whether `Cancelled` has yet to be raised in the branch. A branch that awaits a task gets it from that task."""
    return not branch.has_seen_cancel and not isinstance(branch.awaited, asyncio.Task)
