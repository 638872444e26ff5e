"""The branches (asyncio tasks) of a *lenient* run, whose code may change while the run is in progress.

Such a run is cancelled by raising `Cancelled` in each branch. So a branch tracks whether it has seen that exception.
`Cancelled` is an ordinary `Exception`, unlike the `CancelledError` with which asyncio interrupts a single task.

The modules in cancellation/ set the flags, in this order:

    phases.py         `is_cancelled`, when the waiting calls get the exception
    unwinding.py      `is_passing_cancel`, while child branches end with it
    repetitions.py    `has_resumed_work`, if a branch swallows it and goes on

A `Site` is a line of the user's code, with the calls that led there. It shows whether a call is cleanup, as in a
`finally` block.
"""

import asyncio
from collections.abc import Callable
from types import FrameType
from typing import Any, cast, final

from kvstore.tasks.workflows.errors import has_cancelled
from kvstore.tasks.workflows.lenient.sites import Site, site_of
from kvstore.tasks.workflows.loop.branches import Branch, Branches
from kvstore.tasks.workflows.loop.coroutine_proxy import calling_frames


@final
class LenientBranch(Branch):
    branches: "LenientBranches"
    depth = 0  # the number of its ancestors
    site = Site()  # where it was started; in a synchronous workflow, where its thread made the latest call
    reached_entry = 0  # how far it has come: the number of the journal entry at which its latest call began
    has_seen_cancel = False  # `Cancelled` has been raised in this branch
    has_resumed_work = False  # the branch has caught `Cancelled` and tried to continue its normal work
    # Such a parent may be a retry loop that starts a branch for each round, so it shares `has_resumed_work`.
    parent_if_started_after_cancel: "LenientBranch | None" = None

    def _inherit(self, parent: Branch) -> None:
        """Start with the parent's state. The constructor of `Branch` calls this."""
        assert isinstance(parent, LenientBranch)
        self.depth = parent.depth + 1
        self.site = parent.calling_site()
        self.reached_entry = parent.reached_entry
        self.has_seen_cancel = parent.has_seen_cancel
        self.has_resumed_work = parent.has_resumed_work
        if self.branches.is_cancelled:
            self.parent_if_started_after_cancel = parent

    def calling_site(self) -> Site:
        return site_of(calling_frames(), self.site)

    def site_recorder_for_thread(self) -> Callable[[], None]:
        """Return a callback that sets `site` from the stack of its caller.

        A synchronous workflow runs in a thread, so the branch's own stack does not show the user's code. That thread
        calls the callback before each step, sleep or wait.
        """
        start = self.site

        def note_site() -> None:
            self.site = site_of(calling_frames(), start)

        return note_site

    def line_of(self, frames: list[FrameType]) -> str:
        return site_of(frames, self.site).line

    @property
    def is_exiting(self) -> bool:
        """Whether the branch was started, or is blocked, in the exit of a context manager."""
        return self.site.is_exiting or super().is_exiting

    def result(self) -> Any:
        """Return the task's result. If that raises `Cancelled`, note that the calling branch has seen it too."""
        try:
            return super().result()
        except Exception as error:
            caller = _calling_branch()
            if caller is not None and has_cancelled(error):
                caller.has_seen_cancel = True
            raise

    def throw(self, error: Exception) -> None:
        """Raise an exception where the branch is blocked."""
        if self.awaited is None or self.awaited.done():
            self.proxy.to_throw = error  # the branch is about to resume, and gets the error then
        else:
            self.awaited.set_exception(error)

    def note_throw(self, error: BaseException) -> None:
        """Note whether the exception with which the branch resumes tells it of the cancellation."""
        # When a task of a `TaskGroup` ends with `Cancelled`, only a `CancelledError` is thrown into the parent. The
        # group catches that and raises the task's `Cancelled` inside the parent, where this hook cannot see it.
        is_from_group = self.branches.is_passing_cancel and isinstance(error, asyncio.CancelledError)
        if is_from_group or has_cancelled(error):
            self.has_seen_cancel = True


@final
class LenientBranches(Branches):
    branch_type = LenientBranch
    is_cancelled = False  # the run has begun to raise `Cancelled` in its branches
    is_passing_cancel = False  # true while child branches are propagating `Cancelled` to their parents

    def current(self) -> LenientBranch:
        return cast(LenientBranch, super().current())


def _calling_branch() -> LenientBranch | None:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # the caller is in a thread without an event loop
        return None
    return task if isinstance(task, LenientBranch) else None
