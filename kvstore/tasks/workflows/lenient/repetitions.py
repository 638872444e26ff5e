"""Detects a branch (an asyncio task of the run) that has caught `Cancelled` and goes back to its work.

`Cancelled` is an `Exception`, so an ordinary retry loop swallows it:

    while True:
        try:
            return await step(charge)    # work: an operation outside of exception handlers
        except Exception:
            await step(release)          # cleanup, which is allowed
            await sleep(60)              # a backoff

After a cancellation, the branch may clean up, even after its `except` block. But when it comes to `charge` again, it
has *resumed its work*, and that call is *refused*: it raises `Cancelled` again. From then on, the branch may only
clean up. Its backoff is refused too, which takes the exception out of the loop.
"""

from collections import Counter
from typing import final

from kvstore.tasks.workflows.lenient.branches import LenientBranch
from kvstore.tasks.workflows.lenient.operations import LenientOperation


@final
class Repetitions:
    def __init__(self) -> None:
        """Detects *repetitions*: calls after a cancellation that repeat earlier work or a backoff."""
        self.refusals: Counter[LenientBranch] = Counter()
        self._work: set[tuple[int, str]] = set()  # the call site and the name of each operation that counts as work
        # By the branch's id and the call site: how often the branch had been refused when it first slept there.
        self._refusals_at_first_sleep: dict[tuple[int, int], int] = {}

    def note_work(self, operation: LenientOperation) -> None:
        self._work.add((operation.site.path, operation.name))

    def observe(self, operation: LenientOperation) -> bool:
        """Note a call after the cancellation, and return whether it repeats work or a backoff."""
        branch = operation.branch
        if not operation.is_cleanup:
            return branch.has_resumed_work or (operation.site.path, operation.name) in self._work
        if operation.kind not in ("sleep", "timer"):
            return False

        # A sleep in a handler is a backoff if a call of the branch has been refused since its first sleep at this site.
        refusals_now = self.refusals[branch]
        refusals_at_first = self._refusals_at_first_sleep.setdefault((branch.id, operation.site.path), refusals_now)
        return refusals_now != refusals_at_first

    def note_refusal(self, operation: LenientOperation) -> None:
        """Note that the operation's branch has resumed its work, if it knew of the cancellation.

        The loop may be in a parent that starts a task for each round. So this also counts for the ancestors that
        have started the branch after the cancellation.
        """
        branch: LenientBranch | None = operation.branch
        while branch is not None and branch.has_seen_cancel:
            self.refusals[branch] += 1
            branch.has_resumed_work = True
            branch = branch.late_parent
