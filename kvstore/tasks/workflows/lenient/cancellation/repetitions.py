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
from typing import NamedTuple, final

from kvstore.tasks.workflows.lenient.branches import LenientBranch
from kvstore.tasks.workflows.lenient.operations import LenientOperation


class _Work(NamedTuple):
    stack_hash: int  # identifies the calling line, and the calls that have led there
    name: str


class _Sleep(NamedTuple):
    stack_hash: int
    branch_id: int


@final
class Repetitions:
    """Recognises the calls after a cancellation that repeat earlier work or a backoff."""

    def __init__(self) -> None:
        self.refusals: Counter[LenientBranch] = Counter()
        self._work: set[_Work] = set()
        self._refusals_at_first_sleep: dict[_Sleep, int] = {}

    def note_work(self, operation: LenientOperation) -> None:
        self._work.add(_Work(operation.site.stack_hash, operation.name))

    def repeats_work(self, operation: LenientOperation) -> bool:
        if operation.is_cleanup:
            return False
        return operation.branch.has_resumed_work or _Work(operation.site.stack_hash, operation.name) in self._work

    def note_if_cleanup_sleep(self, operation: LenientOperation) -> None:
        sleep = _as_cleanup_sleep(operation)
        if sleep is not None:
            self._refusals_at_first_sleep.setdefault(sleep, self.refusals[operation.branch])

    def is_backoff(self, operation: LenientOperation) -> bool:
        """Whether the branch has come back to a sleep in a handler, and was refused in between.

        In the example, the first `sleep(60)` might be a part of the cleanup, and is allowed. Then `charge` is refused.
        So the second `sleep(60)` finds one more refusal than the first, which shows that it belongs to a retry loop.
        """
        sleep = _as_cleanup_sleep(operation)
        if sleep is None or sleep not in self._refusals_at_first_sleep:
            return False
        return self.refusals[operation.branch] > self._refusals_at_first_sleep[sleep]

    def count_refusal(self, operation: LenientOperation) -> None:
        """Note that the operation's branch has resumed its work. A branch that never got `Cancelled` is not to blame.

        The retry loop may be in a parent that starts a new branch for each round. So the refusal also counts for a
        parent that has started the branch after the cancellation, and so on upwards.
        """
        branch: LenientBranch | None = operation.branch
        while branch is not None and branch.has_seen_cancel:
            self.refusals[branch] += 1
            branch.has_resumed_work = True
            branch = branch.parent_if_started_after_cancel


def _as_cleanup_sleep(operation: LenientOperation) -> _Sleep | None:
    is_sleep = operation.kind in ("sleep", "timer")  # `workflows.sleep` or `asyncio.sleep`
    if is_sleep and operation.is_cleanup:
        return _Sleep(operation.site.stack_hash, operation.branch.id)
    return None
